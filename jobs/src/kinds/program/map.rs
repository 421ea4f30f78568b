//! `map.command`: runs a user program in parallel on each of many inputs.

use super::call::{ProgramResult, ProgramResultKind, Start};
use super::items::Items;
use super::job_file::ProgramSection;
use super::result_writer::ResultWriter;
use crate::driver::{
    Driver, DriverAction, DriverError, DriverEvent, ResultStatus, UncheckedResult,
};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError, Table, json, read_json, thousands};
use crate::step::{Demands, Step, error};
use evoring_protocol::work::Progress;
use evoring_protocol::{DemandId, ItemIndex};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const STAGE: &str = "run";
/// Maximum number of items in flight: enough to keep all slots busy, few enough to keep Raft
/// snapshots small.
const MAX_IN_FLIGHT: u32 = 1 << 16;
/// The job fails once this many items have failed without any success.
pub(super) const FIRST_FAILURES: u32 = 20;

/// Driver of `map.command`, which streams work items to a user program and stores the results.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MapDriver {
    program: ProgramSection,
    items: Items,
    demands: Demands,
    /// Number of work items handed to the scheduler so far.
    submitted: u32,
    /// Number of completed items, including failures.
    completed: u32,
    failed: u32,
    /// Error message of the first failed item.
    first_failure: String,
    pieces: ResultWriter,
    is_over: bool,
}

/// Contents of `result.json`.
#[derive(Debug, Serialize, Deserialize)]
struct ResultFile {
    format: String,
    metrics: BTreeMap<String, f64>,
    command: Vec<String>,
    /// Error message of the first failed item.
    first_failure: Option<String>,
}

impl MapDriver {
    fn start(&mut self) -> Vec<DriverAction> {
        self.submitted = self.items.count().min(MAX_IN_FLIGHT);
        let items = self.items.range(0..self.submitted);
        let what = self.program.open_map(items, self.items.input());
        let mut step = Step {
            actions: Vec::new(),
            demands: &mut self.demands,
        };
        step.start_stage(STAGE);
        let count = thousands(self.items.count().into());
        step.run(STAGE, format!("{count} items"), what);
        step.actions
    }

    /// Counts a finished item and appends its result to the job's JSON Lines output.
    fn record(
        &mut self,
        index: ItemIndex,
        bytes: &[u8],
    ) -> Result<Option<DriverAction>, DriverError> {
        let said = ProgramResult::read(bytes)?;
        self.completed += 1;
        self.failed += u32::from(said.kind != ProgramResultKind::Value);
        if self.first_failure.is_empty() {
            self.first_failure = said.failure().unwrap_or_default();
        }
        Ok(self.pieces.add(self.items.name(index.0), "", &said))
    }

    fn on_results(
        &mut self,
        demand: DemandId,
        results: &[(ItemIndex, Vec<u8>)],
    ) -> Result<Vec<DriverAction>, DriverError> {
        let mut actions = Vec::new();
        let total = self.items.count();
        let hundredth = |answered: u32| u64::from(answered) * 100 / u64::from(total);
        let before = hundredth(self.completed);
        for (index, bytes) in results {
            actions.extend(self.record(*index, bytes)?);
        }
        if hundredth(self.completed) > before {
            let progress = Progress {
                done: self.completed.into(),
                total: total.into(),
                values: vec![("failed".to_owned(), self.failed.into())],
            };
            let title = "item".to_owned();
            actions.push(DriverAction::Progress { title, progress });
        }
        let never_succeeds =
            self.failed == self.completed && self.failed >= FIRST_FAILURES.min(total);
        if never_succeeds || self.completed == total {
            self.demands.close(demand)?;
            self.is_over = true;
            actions.push(DriverAction::Close { demand });
        }
        if never_succeeds {
            let error = format!(
                "no item succeeded after {} failures; first error: {}",
                self.failed, self.first_failure
            );
            actions.push(DriverAction::Fail { error });
        } else if self.completed == total {
            actions.extend(self.finish());
        } else if self.submitted < total && self.submitted - self.completed < MAX_IN_FLIGHT / 2 {
            let end = total.min(self.completed + MAX_IN_FLIGHT);
            let items = self.items.range(self.submitted..end);
            self.submitted = end;
            actions.push(DriverAction::Extend { demand, items });
        }
        Ok(actions)
    }

    /// Reruns the items whose results were invalidated, and marks those results in the output.
    fn retract(&mut self, demand: DemandId, results: &[UncheckedResult]) -> Vec<DriverAction> {
        let (mut actions, mut items) = (Vec::new(), Vec::new());
        for &UncheckedResult { index, is_failure } in results {
            self.completed -= 1;
            self.failed = self.failed.saturating_sub(is_failure.into());
            actions.extend(self.pieces.retract(self.items.name(index.0)));
            items.push((index, self.items.item(index.0)));
        }
        if self.failed == 0 {
            self.first_failure.clear();
        }
        actions.push(DriverAction::Repeat { demand, items });
        actions
    }

    fn finish(&mut self) -> Vec<DriverAction> {
        let metrics = vec![
            ("items".to_owned(), f64::from(self.completed)),
            ("failed".to_owned(), f64::from(self.failed)),
        ];
        let file = ResultFile {
            format: "map.command/1".to_owned(),
            metrics: metrics.iter().cloned().collect(),
            command: self.program.program.command.clone(),
            first_failure: (self.failed > 0).then(|| self.first_failure.clone()),
        };
        let mut actions = Vec::from_iter(self.pieces.flush());
        actions.push(DriverAction::Store {
            name: "result.json".to_owned(),
            bytes: json(&file),
        });
        actions.push(DriverAction::StageFinished(STAGE.to_owned()));
        actions.push(DriverAction::Finish { metrics });
        actions
    }
}

impl Kind for MapDriver {
    const NAME: &'static str = "map.command";
    const VERSION: u16 = 1;
    const USES_GPUS: bool = true;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let starts = [("each", Start::Each), ("once", Start::Once)];
        let program = ProgramSection::read(file, &starts);
        let items = Items::read(file);
        Some(Self {
            program: program?,
            items: items?,
            demands: Demands::default(),
            submitted: 0,
            completed: 0,
            failed: 0,
            first_failure: String::new(),
            pieces: ResultWriter::default(),
            is_over: false,
        })
    }

    fn report(_: &str, files: &dyn Files) -> Result<Report, ReportError> {
        let Some(result) = read_json::<ResultFile>(files, "result.json")? else {
            return Ok(Report::default());
        };
        let number = |name: &str| {
            let value = result.metrics.get(name).copied().unwrap_or_default();
            thousands(value as u64)
        };
        let mut note = "all results are in results.jsonl, in item order\n".to_owned();
        if let Some(failure) = &result.first_failure {
            let last = failure.lines().last().unwrap_or_default();
            let shown: String = last.chars().take(60).collect();
            note += &format!("the first failure: {shown}\n");
        }
        let table = Table {
            columns: vec![("items", true), ("failed", true)],
            rows: vec![vec![number("items"), number("failed")]],
            note,
        };
        Ok(Report {
            tables: vec![table],
            figures: Vec::new(),
        })
    }
}

impl Driver for MapDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn sanitize_result(&self, result: Vec<u8>) -> Vec<u8> {
        ProgramResult::well_formed(result)
    }

    fn result_status(&self, result: &[u8]) -> ResultStatus {
        ProgramResult::status_of(result)
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        match event {
            _ if self.is_over => Ok(Vec::new()),
            DriverEvent::Start => Ok(self.start()),
            DriverEvent::Results { demand, results } => self.on_results(*demand, results),
            DriverEvent::Retracted { demand, results } => Ok(self.retract(*demand, results)),
            DriverEvent::DemandFailed { demand, error } => {
                self.is_over = true;
                Ok(vec![self.demands.fail(*demand, error)?])
            }
            other => Err(error(format!("unexpected {other:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::encode;
    use crate::driver::{Demand, ProgramOutcome};
    use crate::job_file::parse;
    use crate::kinds::program::Text;

    const JOB: &str = "name = \"x\"\nkind = \"map.command\"\n[program]\ncommand = [\"score\"]\n[items]\narray = \"1-200000\"\n";

    /// Runs a `map.command` job on fake results; returns the driver's actions except submissions.
    fn run(answer: impl Fn(u32) -> ProgramOutcome) -> Vec<DriverAction> {
        let mut driver = parse("job.toml", JOB).unwrap().driver;
        let (mut waiting, mut said, mut given) = (Vec::new(), Vec::new(), 0);
        let mut actions = driver.on(&DriverEvent::Start).unwrap();
        loop {
            for action in actions {
                match action {
                    DriverAction::Run {
                        what: Demand::Map { items, .. },
                        ..
                    }
                    | DriverAction::Extend { items, .. } => {
                        let end = given + items.len() as u32;
                        waiting.extend(given..end);
                        given = end;
                        assert!(waiting.len() <= MAX_IN_FLIGHT as usize);
                    }
                    other => said.push(other),
                }
            }
            let is_over = |action: &DriverAction| {
                matches!(
                    action,
                    DriverAction::Finish { .. } | DriverAction::Fail { .. }
                )
            };
            if said.last().is_some_and(is_over) {
                return said;
            }
            let batch = waiting.split_off(waiting.len().saturating_sub(5_000));
            let results = batch.into_iter();
            let results = results.map(|index| (ItemIndex(index), encode(&answer(index))));
            let event = DriverEvent::Results {
                demand: DemandId(1),
                results: results.collect(),
            };
            actions = driver.on(&event).unwrap();
        }
    }

    fn value(text: String) -> ProgramOutcome {
        ProgramOutcome::Completed(encode(&ProgramResult {
            kind: ProgramResultKind::Value,
            text: Text::Inline(text.into_bytes()),
            files: None,
            intermediate: Vec::new(),
        }))
    }

    /// `map.command` writes one result line per item, failed or not, and bounds items in flight.
    #[test]
    fn every_item_has_its_line() {
        let said = run(|index| match index % 100 {
            7 => ProgramOutcome::Failed("it \"broke\"\nhere".to_owned()),
            _ => value(format!("{}", 2 * index)),
        });
        let mut seen = vec![false; 200_000];
        for action in &said {
            let DriverAction::Store { name, bytes } = action else {
                continue;
            };
            if !name.starts_with("results/") {
                continue;
            }
            for line in String::from_utf8(bytes.clone()).unwrap().lines() {
                let line: serde_json::Value = serde_json::from_str(line).unwrap();
                let item = line["item"].as_u64().unwrap();
                let index = item as usize - 1;
                assert!(!std::mem::replace(&mut seen[index], true));
                match index % 100 {
                    7 => assert_eq!(line["error"], "it \"broke\"\nhere"),
                    _ => assert_eq!(line["value"], 2 * index),
                }
            }
        }
        assert!(seen.iter().all(|seen| *seen));
        let Some(DriverAction::Finish { metrics }) = said.last() else {
            panic!("{:?}", said.last());
        };
        assert_eq!(metrics[1], ("failed".to_owned(), 2_000.0));
    }

    /// A program that always fails aborts the job early with its error message.
    #[test]
    fn a_program_that_never_succeeds_ends_the_job() {
        let said = run(|_| ProgramOutcome::Failed("no such file".to_owned()));
        let Some(DriverAction::Fail { error }) = said.last() else {
            panic!("{:?}", said.last());
        };
        assert!(error.contains("no such file"), "{error}");
    }
}
