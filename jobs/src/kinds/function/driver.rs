//! The state machine.

use super::job::{EVALUATE, FunctionJob, Point};
use super::report;
use super::search::Population;
use crate::calls::encode;
use crate::command::{JobCommand, JobOption};
use crate::driver::{Demand, Driver, DriverAction, DriverError, DriverEvent, ItemRule};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError, json};
use crate::step::{Demands, Step, call, error, result};
use evoring_protocol::work::Progress;
use evoring_protocol::{DemandId, ItemIndex};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

const STAGE: &str = "search";

/// `evoring function`.
const COMMAND: JobCommand = JobCommand {
    name: "function",
    about: "Search for the best point of a test function: a cluster's first job",
    arguments: &[JobOption {
        name: "function",
        help: "sphere, rastrigin or onemax",
        default: Some("rastrigin"),
    }],
    options: &[
        JobOption {
            name: "dimensions",
            help: "Numbers or bits of a point",
            default: Some("10"),
        },
        JobOption {
            name: "population-size",
            help: "Points that are kept",
            default: Some("50"),
        },
        JobOption {
            name: "generations",
            help: "Rounds after the first",
            default: Some("300"),
        },
        JobOption {
            name: "delay-ms",
            help: "Time that each evaluation takes at least",
            default: Some("0"),
        },
        JobOption {
            name: "asynchronous",
            help: "true: do not wait for the slowest of a generation",
            default: Some("false"),
        },
        JobOption {
            name: "seed",
            help: "Another seed is another search",
            default: Some("1"),
        },
    ],
    job_file,
};

fn job_file(values: &[String]) -> String {
    let [
        function,
        dimensions,
        population,
        generations,
        milliseconds,
        asynchronous,
        seed,
    ] = values
    else {
        return String::new();
    };
    format!(
        "name = \"{function}\"\nkind = \"evolve.function\"\nseed = {seed}\n\n[function]\nname = \"{function}\"\ndimensions = {dimensions}\ndelay_ms = {milliseconds}\n\n[search]\npopulation_size = {population}\ngenerations = {generations}\nasynchronous = {asynchronous}\n"
    )
}

/// The driver: one map for each generation, or one open map for all.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FunctionDriver {
    job: FunctionJob,
    demands: Demands,
    population: Population,
    /// Candidates that are evaluated now, with the member that each challenges, in the order of items;
    /// of an open map those without a result.
    candidates: BTreeMap<ItemIndex, (usize, Point)>,
    /// Results so far.
    evaluated: u64,
    /// Best and mean value after each generation.
    history: Vec<(f64, f64)>,
    is_over: bool,
}

impl FunctionDriver {
    /// A driver before its first event.
    pub fn new(job: FunctionJob) -> Self {
        Self {
            job,
            demands: Demands::default(),
            population: Population::default(),
            candidates: BTreeMap::new(),
            evaluated: 0,
            history: Vec::new(),
            is_over: false,
        }
    }

    /// Makes candidates for these items, which challenge the members in turn; gives the items.
    fn ask(&mut self, indices: Range<u32>) -> Vec<Vec<u8>> {
        let mut items = Vec::new();
        for index in indices {
            let place = (index % self.job.population_size) as usize;
            let candidate = self.population.candidate(&self.job, place);
            items.push(encode(&candidate));
            self.candidates.insert(ItemIndex(index), (place, candidate));
        }
        items
    }

    /// Enters a result.
    fn tell(&mut self, index: ItemIndex, bytes: &[u8]) -> Result<(), DriverError> {
        let value: f64 = result("evaluation", bytes)?;
        let candidate = self.candidates.remove(&index);
        let (place, point) =
            candidate.ok_or_else(|| error(format!("item {index} was not asked")))?;
        if !value.is_finite() {
            return Err(error(format!(
                "item {index}: expected a finite value, got {value}"
            )));
        }
        self.population.enter(&self.job, place, point, value);
        self.evaluated += 1;
        if self
            .evaluated
            .is_multiple_of(self.job.population_size.into())
        {
            let best = self.population.best().map_or(0.0, |(_, value)| *value);
            self.history.push((best, self.population.mean()));
        }
        Ok(())
    }

    fn run(&mut self) -> Vec<DriverAction> {
        let items = self.ask(0..self.job.population_size);
        let what = Demand::Map {
            items,
            call: call(EVALUATE, &self.job.call, Vec::new()),
            // Points hardly ever come again, and how long they take is part of what is asked.
            rule: ItemRule::Each,
            open: self.job.asynchronous,
        };
        let mut step = Step {
            actions: Vec::new(),
            demands: &mut self.demands,
        };
        let title = match self.job.asynchronous {
            true => format!("{} evaluations", self.job.evaluations()),
            false => format!(
                "generation {} of {}",
                self.history.len(),
                self.job.generations
            ),
        };
        step.run(STAGE, title, what);
        step.actions
    }

    fn progress(&self) -> Option<DriverAction> {
        let &(best, mean) = self.history.last()?;
        let diversity = self.population.diversity(self.job.dimensions);
        let values = [("best", best), ("mean", mean), ("diversity", diversity)];
        let progress = Progress {
            done: self.history.len() as u64,
            total: u64::from(self.job.generations) + 1,
            values: values
                .map(|(name, value)| (name.to_owned(), value))
                .to_vec(),
        };
        let title = "generation".to_owned();
        Some(DriverAction::Progress { title, progress })
    }

    /// All results of a generation.
    fn on_generation(
        &mut self,
        demand: DemandId,
        results: &[Vec<u8>],
    ) -> Result<Vec<DriverAction>, DriverError> {
        self.demands.close(demand)?;
        for (result, index) in results.iter().zip(0u32..) {
            self.tell(ItemIndex(index), result)?;
        }
        let mut actions = Vec::from_iter(self.progress());
        actions.extend(match self.evaluated < self.job.evaluations() {
            true => self.run(),
            false => self.finish(),
        });
        Ok(actions)
    }

    /// Some results of the open map: as many new candidates are tried.
    fn on_results(
        &mut self,
        demand: DemandId,
        results: &[(ItemIndex, Vec<u8>)],
    ) -> Result<Vec<DriverAction>, DriverError> {
        let rounds = self.history.len();
        for (index, result) in results {
            self.tell(*index, result)?;
        }
        let mut actions = Vec::new();
        if self.history.len() > rounds {
            actions.extend(self.progress());
        }
        let asked = self.evaluated + self.candidates.len() as u64;
        let end = self.job.evaluations().min(asked + results.len() as u64);
        if self.evaluated >= self.job.evaluations() {
            self.demands.close(demand)?;
            actions.push(DriverAction::Close { demand });
            actions.extend(self.finish());
        } else if asked < end {
            let items = self.ask(asked as u32..end as u32);
            actions.push(DriverAction::Extend { demand, items });
        }
        Ok(actions)
    }

    fn finish(&mut self) -> Vec<DriverAction> {
        self.is_over = true;
        let (point, best) = match self.population.best() {
            Some((point, value)) => (Some(point), *value),
            None => (None, f64::NAN),
        };
        let metrics = vec![
            ("best".to_owned(), best),
            ("evaluations".to_owned(), self.evaluated as f64),
        ];
        let file = report::ResultFile::new(&self.job, &metrics, point, &self.history);
        vec![
            DriverAction::Store {
                name: "result.json".to_owned(),
                bytes: json(&file),
            },
            DriverAction::StageFinished(STAGE.to_owned()),
            DriverAction::Finish { metrics },
        ]
    }
}

impl Kind for FunctionDriver {
    const NAME: &'static str = "evolve.function";
    const VERSION: u16 = 1;
    const COMMAND: Option<JobCommand> = Some(COMMAND);

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        FunctionJob::read(file).map(Self::new)
    }

    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
        report::report(title, files)
    }
}

impl Driver for FunctionDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        match event {
            _ if self.is_over => Ok(Vec::new()),
            DriverEvent::Start => {
                let mut actions = vec![DriverAction::StageStarted(STAGE.to_owned())];
                actions.extend(self.run());
                Ok(actions)
            }
            DriverEvent::MapFinished {
                demand, results, ..
            } => self.on_generation(*demand, results),
            DriverEvent::Results { demand, results } => self.on_results(*demand, results),
            DriverEvent::Retracted { .. } => {
                self.population.recompute(self.job.call.function);
                Ok(Vec::new())
            }
            DriverEvent::DemandFailed { demand, error } => {
                self.is_over = true;
                Ok(vec![self.demands.fail(*demand, error)?])
            }
            DriverEvent::GangFinished { .. } | DriverEvent::Told(_) => {
                Err(error(format!("unexpected {event:?}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job_file::parse;
    use crate::kinds::function::Function;

    /// Runs a job whose open items are answered one after the other, from the back.
    fn run(options: [&str; 7]) -> (Vec<(String, f64)>, usize) {
        let text = job_file(&options.map(str::to_owned));
        let mut driver = parse("job.toml", &text).unwrap().driver;
        let (mut events, mut steps) = (vec![DriverEvent::Start], 0);
        let (mut open, mut next) = (BTreeMap::new(), 0);
        let function = Function::NAMES.iter().find(|(name, _)| *name == options[0]);
        let function = function.unwrap().1;
        let value = |item: &Vec<u8>| {
            let point: Point = crate::calls::decode(item).unwrap();
            encode(&function.value(&point).unwrap())
        };
        loop {
            steps += 1;
            let event = events.pop().unwrap();
            for action in driver.on(&event).unwrap() {
                match action {
                    DriverAction::Run {
                        demand,
                        what:
                            Demand::Map {
                                items, open: false, ..
                            },
                        ..
                    } => {
                        let results = items.iter().map(value).collect();
                        let (evaluated, cache_hits) = (items.len() as u32, 0);
                        events.push(DriverEvent::MapFinished {
                            demand,
                            results,
                            evaluated,
                            cache_hits,
                        });
                    }
                    DriverAction::Run {
                        what: Demand::Map { items, .. },
                        ..
                    }
                    | DriverAction::Extend { items, .. } => {
                        for item in items {
                            open.insert(ItemIndex(next), item);
                            next += 1;
                        }
                    }
                    DriverAction::Finish { metrics } => return (metrics, steps),
                    _ => {}
                }
            }
            if events.is_empty() {
                let (index, item) = open.pop_last().unwrap();
                let results = vec![(index, value(&item))];
                events.push(DriverEvent::Results {
                    demand: DemandId(1),
                    results,
                });
            }
        }
    }

    /// Claim: the search comes close to the best point of each function, with and without generations,
    /// and makes exactly the evaluations that the job names.
    #[test]
    fn finds_the_best_points() {
        for function in ["sphere", "rastrigin", "onemax"] {
            for asynchronous in ["false", "true"] {
                let options = [function, "5", "30", "300", "0", asynchronous, "3"];
                let (metrics, _) = run(options);
                assert!(
                    metrics[0].1 < 1e-3,
                    "{function} {asynchronous}: {metrics:?}"
                );
                assert_eq!(metrics[1].1, 30.0 * 301.0);
            }
        }
    }
}
