//! Driver of `evolve.function`.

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

/// The `evoring function` subcommand.
const COMMAND: JobCommand = JobCommand {
    name: "function",
    about: "Minimize a test function (a quick check of a new cluster)",
    arguments: &[JobOption {
        name: "function",
        help: "sphere, rastrigin or onemax",
        default: Some("rastrigin"),
    }],
    options: &[
        JobOption {
            name: "dimensions",
            help: "Number of dimensions (bits for onemax)",
            default: Some("10"),
        },
        JobOption {
            name: "population-size",
            help: "Number of individuals in the population",
            default: Some("50"),
        },
        JobOption {
            name: "generations",
            help: "Number of generations after the initial population",
            default: Some("300"),
        },
        JobOption {
            name: "delay-ms",
            help: "Minimum duration of each evaluation, in milliseconds",
            default: Some("0"),
        },
        JobOption {
            name: "asynchronous",
            help: "If true, do not wait for a whole generation to finish",
            default: Some("false"),
        },
        JobOption {
            name: "seed",
            help: "Random seed",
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

/// Driver of `evolve.function`. It evaluates candidates one generation at a time, or as a
/// continuous stream if asynchronous.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FunctionDriver {
    job: FunctionJob,
    demands: Demands,
    population: Population,
    /// Points being evaluated, by item index, each with the population member it may replace.
    candidates: BTreeMap<ItemIndex, (usize, Point)>,
    /// Number of completed evaluations.
    evaluated: u64,
    /// Best and mean objective value after each generation.
    history: Vec<(f64, f64)>,
    is_over: bool,
}

impl FunctionDriver {
    /// Creates a driver that has not started yet.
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

    /// Generates and serializes a candidate point per item index, each challenging the next
    /// population member in turn.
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

    /// Records a candidate's objective value and offers the candidate to the population.
    fn record_result(&mut self, index: ItemIndex, bytes: &[u8]) -> Result<(), DriverError> {
        let value: f64 = result("evaluation", bytes)?;
        let candidate = self.candidates.remove(&index);
        let (place, point) =
            candidate.ok_or_else(|| error(format!("unexpected result for item {index}")))?;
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
            // No caching: points rarely repeat, and the evaluation time is part of the benchmark.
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

    /// Records a generation's objective values, then starts the next generation or finishes.
    fn on_generation(
        &mut self,
        demand: DemandId,
        results: &[Vec<u8>],
    ) -> Result<Vec<DriverAction>, DriverError> {
        self.demands.close(demand)?;
        for (result, index) in results.iter().zip(0u32..) {
            self.record_result(ItemIndex(index), result)?;
        }
        let mut actions = Vec::from_iter(self.progress());
        actions.extend(match self.evaluated < self.job.evaluations() {
            true => self.run(),
            false => self.finish(),
        });
        Ok(actions)
    }

    /// Records an asynchronous search's objective values and submits a new candidate for each.
    fn on_results(
        &mut self,
        demand: DemandId,
        results: &[(ItemIndex, Vec<u8>)],
    ) -> Result<Vec<DriverAction>, DriverError> {
        let rounds = self.history.len();
        for (index, result) in results {
            self.record_result(*index, result)?;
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
            DriverEvent::GangFinished { .. } | DriverEvent::ClientMessage(_) => {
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

    /// Runs an `evolve.function` job locally; asynchronous evaluations complete newest first.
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

    /// Generational and asynchronous search approach each function's optimum and use exactly the
    /// evaluation budget.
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
