//! Tests on histories with known verdicts: handwritten, taken from Porcupine, enumerated and
//! simulated.

mod enumerated;
mod jobs;
mod labels;
mod limits;
mod porcupine;
mod register;
mod registers;
mod simulated;

use super::{History, Model, Verdict, check};
use register::{Register, RegisterInput, RegisterOutput};

/// Step limit, far above what any test history needs.
const STEPS: u64 = 1_000_000;

/// Key used by single-key histories.
const KEY: u64 = 1;

type HistoryOf<M> = History<u64, <M as Model>::Input, <M as Model>::Output>;

/// Builds a history on [`KEY`] with one client per operation, from (input, output, call time,
/// response time) tuples. An operation without an output is indeterminate.
fn history<M: Model>(
    operations: impl IntoIterator<Item = (M::Input, Option<M::Output>, u64, u64)>,
) -> HistoryOf<M> {
    let mut history = History::new();
    for (client, (input, output, called, answered)) in operations.into_iter().enumerate() {
        let handle = history.invoke(client as u64, KEY, input, called);
        match output {
            Some(output) => history.complete(handle, output, answered),
            None => history.unknown(handle),
        }
    }
    history
}

/// Asserts that the history is not linearizable, with the operations of `clients` as the longest
/// prefix and those of `stuck_clients` rejected next.
#[track_caller]
fn refused(verdict: &Verdict<u64>, clients: &[u64], stuck_clients: &[u64]) {
    let Verdict::NotLinearizable { prefix, stuck, .. } = verdict else {
        panic!("expected a non-linearizable history, got: {verdict}");
    };
    let names = |lines: &[String]| -> Vec<u64> { lines.iter().map(|line| client(line)).collect() };
    assert_eq!(names(prefix), clients, "unexpected prefix: {verdict}");
    assert_eq!(
        names(stuck),
        stuck_clients,
        "unexpected stuck operations: {verdict}"
    );
}

/// Parses the client number from a line such as `client 3 [10, 20]: …`.
fn client(line: &str) -> u64 {
    let number = line
        .split(' ')
        .nth(1)
        .expect("line should have a client number");
    number.parse().expect("client number should be an integer")
}
