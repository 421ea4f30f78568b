//! `train.command`: runs a user program on each rank of a gang.

use super::call::{TRAIN, TrainCall, TrainResult};
use super::job_file::ProgramSection;
use crate::driver::{Call, Demand, Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::{Section, training};
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError};
use crate::step::{Sequence, call, only_result};
use evoring_protocol::Digest;
use evoring_protocol::limits::GANG_RANKS;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

const STAGE: &str = "train";

/// Driver of `train.command`, which runs a single gang.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainDriver {
    call: TrainCall,
    folder: Option<Digest>,
    ranks: [u32; 2],
    gang: Sequence,
}

impl TrainDriver {
    fn ranks(&self) -> RangeInclusive<u32> {
        self.ranks[0]..=self.ranks[1]
    }
}

impl Kind for TrainDriver {
    const NAME: &'static str = "train.command";
    const VERSION: u16 = 1;
    const USES_GPUS: bool = true;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let section = ProgramSection::read(file, &[]);
        let mut train = file.section("train");
        let ranks = training::ranks(&mut train, GANG_RANKS, [1, 2]);
        train.finish();
        let section = section?;
        Some(Self {
            call: TrainCall {
                program: section.program,
                has_folder: section.folder.is_some(),
                max_ranks: ranks[1],
            },
            folder: section.folder,
            ranks,
            gang: Sequence::default(),
        })
    }

    fn slots(&self) -> u32 {
        self.ranks[0]
    }

    fn report(_: &str, _: &dyn Files) -> Result<Report, ReportError> {
        Ok(Report::default())
    }
}

impl Driver for TrainDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let (argument, ranks, folder) = (&self.call, self.ranks(), self.folder);
        self.gang.on(event, |answer, step| {
            let Some(answer) = answer else {
                step.start_stage(STAGE);
                let what = Demand::Gang {
                    ranks,
                    call: Call {
                        runs_user_code: true,
                        ..call(TRAIN, argument, folder.into_iter().collect())
                    },
                };
                step.run(STAGE, "the program".to_owned(), what);
                return Ok(None);
            };
            let result: TrainResult = only_result(STAGE, answer)?;
            if let Some(files) = result.files {
                let line = format!("{{\"item\":0,\"value\":null,\"files\":\"{files}\"}}\n");
                step.store("results/000.jsonl", line.into_bytes());
            }
            step.finish_stage(STAGE);
            Ok(Some(Vec::new()))
        })
    }
}
