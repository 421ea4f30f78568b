//! Validation of scores returned by workers.

use crate::calls::Score;
use crate::driver::DriverError;
use crate::step::{error, results};

/// Decodes `count` scores and checks that each covers exactly `images` images.
pub(crate) fn scores(
    what: &str,
    bytes: &[Vec<u8>],
    count: usize,
    images: u32,
) -> Result<Vec<Score>, DriverError> {
    let scores: Vec<Score> = results(what, bytes, count)?;
    match scores
        .iter()
        .find(|score| score.total != images || score.correct > score.total)
    {
        Some(Score { correct, total }) => Err(error(format!(
            "{what}: expected a score out of {images} images, got {correct} of {total}"
        ))),
        None => Ok(scores),
    }
}
