//! The `evolve.prune` job kind, which scores candidates with or without brief fine-tuning.

use super::driver::PruneDriver;
use super::trained::{self, TrainedDriver};
use super::{job_file, report};
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError};
use serde::{Deserialize, Serialize};

/// Driver of an `evolve.prune` job. The `search.fitness` key selects the variant.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PruneKind {
    /// Pruning search that scores candidate networks without fine-tuning them.
    OneShot(Box<PruneDriver>),
    /// Pruning search that briefly fine-tunes each candidate network before scoring it.
    Trained(Box<TrainedDriver>),
}

impl PruneKind {
    /// Returns the pruning driver if the job scores candidates without fine-tuning them.
    pub fn one_shot(&self) -> Option<&PruneDriver> {
        match self {
            Self::OneShot(driver) => Some(driver),
            Self::Trained(_) => None,
        }
    }
}

impl Kind for PruneKind {
    const NAME: &'static str = "evolve.prune";
    const VERSION: u16 = 2;

    fn read(file: &mut Section<'_>, name: &str) -> Option<Self> {
        let full = job_file::base_settings(file);
        let mut search = file.section("search");
        if search.choice("fitness", false, &[("one-shot", false), ("trained", true)]) {
            let job = trained::read(file, search, full)?;
            return Some(Self::Trained(Box::new(TrainedDriver::new(job))));
        }
        let (job, left_out) = job_file::read(file, search, full, name)?;
        Some(Self::OneShot(Box::new(PruneDriver::new(job, left_out))))
    }

    fn slots(&self) -> u32 {
        match self {
            Self::OneShot(driver) => {
                driver.job().train.ranks[0].max(driver.job().finetune.ranks[0])
            }
            Self::Trained(driver) => driver.job().ranks[0],
        }
    }

    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
        match trained::report(title, files)? {
            Some(report) => Ok(report),
            None => report::report(title, files),
        }
    }
}

impl Driver for PruneKind {
    fn stages(&self) -> Vec<String> {
        match self {
            Self::OneShot(driver) => driver.stages(),
            Self::Trained(driver) => driver.stages(),
        }
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        match self {
            Self::OneShot(driver) => driver.on(event),
            Self::Trained(driver) => driver.on(event),
        }
    }
}
