//! `evolve.command`: single- or multi-objective genetic search with a user program as the fitness
//! function.

mod early;
mod genome;
mod report;
mod selection;

use super::call::{INTERMEDIATE_VALUES, ProgramResult, ProgramResultKind, Start, Text};
use super::job_file::ProgramSection;
use super::map::FIRST_FAILURES;
use super::result_writer::ResultWriter;
use crate::calls::encode;
use crate::driver::{
    Driver, DriverAction, DriverError, DriverEvent, ResultStatus, UncheckedResult,
};
use crate::job_file::{InputKind, Section};
use crate::kind::Kind;
use crate::kinds::program::Item;
use crate::random::{Purpose, Stream};
use crate::report::{Files, Report, ReportError};
use crate::step::{Demands, Step, error};
use early::EarlyStop;
use evoring_protocol::limits::MAP_ITEMS;
use evoring_protocol::work::Progress;
use evoring_protocol::{DemandId, ItemIndex};
use genome::{Genome, Space};
use selection::{Member, Tournaments, survive};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const STAGE: &str = "search";
/// Maximum number of objectives: as many numbers as always fit in an inline result.
const MAX_OBJECTIVES: usize = 6;
/// Crossover probability; other offspring are mutated copies of one parent.
const CROSSOVER: f64 = 0.9;
/// Maximum attempts to generate an offspring that is not a duplicate.
const DRAWS: u64 = 10;

/// Parsed `[search]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Settings {
    population_size: u32,
    evaluations: u32,
    /// Whether a new genome is submitted as soon as a result arrives (steady state).
    asynchronous: bool,
    /// Whether each objective is maximized.
    maximize: Vec<bool>,
    seed: u64,
}

impl Settings {
    /// Parses a program's objective values, negating maximized ones so that lower is always better.
    fn values(&self, text: &[u8]) -> Result<Vec<f64>, String> {
        let wrong = || {
            let expected = match self.maximize.len() {
                1 => "a number".to_owned(),
                several => format!("a list of {several} numbers"),
            };
            format!("expected {expected}, got {}", String::from_utf8_lossy(text))
        };
        let value: serde_json::Value = serde_json::from_slice(text).map_err(|_| wrong())?;
        let values = match &value {
            serde_json::Value::Array(values) => &values[..],
            single => std::slice::from_ref(single),
        };
        let values = values.iter().map(serde_json::Value::as_f64);
        let values = values.collect::<Option<Vec<f64>>>().ok_or_else(wrong)?;
        if values.len() != self.maximize.len() {
            return Err(wrong());
        }
        let signed = values.iter().zip(&self.maximize);
        Ok(signed
            .map(|(value, is_max)| if *is_max { -value } else { *value })
            .collect())
    }
}

/// Driver of `evolve.command`: breeds candidates and has workers score them with a user program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SearchDriver {
    program: ProgramSection,
    space: Space,
    settings: Settings,
    demands: Demands,
    /// Warm-start or re-queued candidates, which are evaluated before new ones are bred.
    start: Vec<Genome>,
    population: Vec<Member>,
    tournaments: Tournaments,
    /// Evaluated offspring awaiting selection, with their intermediate values. Ordered by
    /// submission, so a generation does not depend on the order in which results arrive.
    children: BTreeMap<ItemIndex, (Member, Vec<f32>)>,
    /// Early-stopping state, if enabled.
    early_stop: Option<EarlyStop>,
    /// Candidates that workers are evaluating, by item index.
    open: BTreeMap<ItemIndex, Genome>,
    /// Unused second offspring of the last crossover.
    sibling: Option<Genome>,
    made: u64,
    submitted: u32,
    failed: u32,
    stopped_early: u32,
    first_failure: String,
    /// Evaluation count and the best and mean of the first objective, recorded every
    /// `population_size` evaluations.
    history: Vec<(u32, f64, f64)>,
    pieces: ResultWriter,
    is_over: bool,
}

impl SearchDriver {
    fn evaluated(&self) -> u32 {
        self.submitted - self.open.len() as u32
    }

    /// Returns the next candidate to evaluate: a queued one, or else a newly bred one.
    fn next_genome(&mut self) -> Genome {
        if let Some(genome) = self.start.pop() {
            return genome;
        }
        let mut last = Genome::new();
        for _ in 0..DRAWS {
            let mut stream = Stream::new(self.settings.seed, Purpose::Breeding, self.made, 0);
            self.made += 1;
            last = self.draw(&mut stream);
            let is_known = self.population.iter().any(|member| member.genome == last)
                || self.open.values().any(|genome| *genome == last);
            if !is_known {
                break;
            }
        }
        last
    }

    fn draw(&mut self, stream: &mut Stream) -> Genome {
        if self.submitted < self.settings.population_size || self.population.is_empty() {
            return self.space.random(stream);
        }
        if let Some(sibling) = self.sibling.take() {
            return sibling;
        }
        let parents = [(); 2].map(|()| {
            let winner = self.tournaments.winner(&self.population, stream);
            &winner.genome
        });
        if stream.uniform() >= CROSSOVER {
            let mut child = parents[0].clone();
            self.space.mutate(&mut child, stream);
            return child;
        }
        let [mut child, mut sibling] = self.space.cross(parents, stream);
        self.space.mutate(&mut child, stream);
        self.space.mutate(&mut sibling, stream);
        self.sibling = Some(sibling);
        child
    }

    /// Breeds up to `count` candidates within the evaluation budget; returns them as work items.
    fn ask(&mut self, count: u32) -> Vec<Vec<u8>> {
        let count = count.min(self.settings.evaluations - self.submitted);
        // Intermediate values are always accepted; without thresholds they never stop an item.
        let watch = self.early_stop.as_ref().map(EarlyStop::watch);
        let watch = watch.unwrap_or_default();
        let ask = |_| {
            let genome = self.next_genome();
            let text = self.space.json(&genome).to_string().into_bytes();
            self.open.insert(ItemIndex(self.submitted), genome);
            self.submitted += 1;
            let watch = watch.clone();
            encode(&Item::Watched { text, watch })
        };
        (0..count).map(ask).collect()
    }

    fn start(&mut self) -> Vec<DriverAction> {
        let items = self.ask(self.settings.population_size);
        let what = self.program.open_map(items, None);
        let mut step = Step {
            actions: Vec::new(),
            demands: &mut self.demands,
        };
        step.start_stage(STAGE);
        let title = format!("{} evaluations", self.settings.evaluations);
        step.run(STAGE, title, what);
        step.actions
    }

    /// Logs a candidate's result and, if it has valid objective values, queues it for selection.
    fn record_result(
        &mut self,
        index: ItemIndex,
        bytes: &[u8],
    ) -> Result<Option<DriverAction>, DriverError> {
        let genome = self.open.remove(&index);
        let genome = genome.ok_or_else(|| error(format!("unexpected result for item {index}")))?;
        let mut said = ProgramResult::read(bytes)?;
        if said.kind == ProgramResultKind::Value {
            let values = match &said.text {
                Text::Inline(text) => self.settings.values(text),
                Text::Stored { .. } => Err("expected numbers, got an oversized result".to_owned()),
            };
            match values {
                Ok(values) => {
                    let member = Member {
                        genome: genome.clone(),
                        values,
                        front: 0,
                        crowding: 0.0,
                    };
                    let intermediate = std::mem::take(&mut said.intermediate);
                    self.children.insert(index, (member, intermediate));
                }
                Err(message) => said = ProgramResult::failed(&message),
            }
        }
        self.stopped_early += u32::from(said.kind == ProgramResultKind::StoppedEarly);
        if !matches!(
            said.kind,
            ProgramResultKind::Value | ProgramResultKind::StoppedEarly
        ) {
            self.failed += 1;
            if self.first_failure.is_empty() {
                self.first_failure = said.failure().unwrap_or_default();
            }
        }
        let more = format!("\"genome\":{},", self.space.json(&genome));
        Ok(self.pieces.add(i64::from(index.0) + 1, &more, &said))
    }

    fn on_results(
        &mut self,
        demand: DemandId,
        results: &[(ItemIndex, Vec<u8>)],
    ) -> Result<Vec<DriverAction>, DriverError> {
        let mut actions = Vec::new();
        let rounds = self.evaluated() / self.settings.population_size;
        for (index, bytes) in results {
            actions.extend(self.record_result(*index, bytes)?);
        }
        let is_complete = self.open.is_empty();
        if self.settings.asynchronous || is_complete {
            let mut members = std::mem::take(&mut self.population);
            for (member, intermediate) in std::mem::take(&mut self.children).into_values() {
                if let Some(early_stop) = &mut self.early_stop {
                    early_stop.add(&intermediate);
                }
                members.push(member);
            }
            self.population = survive(members, self.settings.population_size as usize);
        }
        if self.evaluated() / self.settings.population_size > rounds {
            actions.extend(self.progress());
        }
        let evaluated = self.evaluated();
        // Checking mid-generation would depend on the order in which results arrive.
        let is_known = self.settings.asynchronous || is_complete;
        let never_succeeds = is_known && self.failed == evaluated && evaluated >= FIRST_FAILURES;
        let is_last = evaluated == self.settings.evaluations;
        if never_succeeds || is_last {
            self.demands.close(demand)?;
            self.is_over = true;
            actions.push(DriverAction::Close { demand });
            actions.extend(self.finish());
            return Ok(actions);
        }
        let wanted = match self.settings.asynchronous {
            true => results.len() as u32,
            false if is_complete => self.settings.population_size,
            false => 0,
        };
        let items = self.ask(wanted);
        if !items.is_empty() {
            actions.push(DriverAction::Extend { demand, items });
        }
        Ok(actions)
    }

    /// Re-evaluates the whole population, beyond the `evaluations` budget, after a worker's results
    /// were invalidated. Members do not record their worker, and a falsely good value would
    /// otherwise survive to the end.
    fn retract(&mut self, demand: DemandId, results: &[UncheckedResult]) -> Vec<DriverAction> {
        let lines = results.iter().map(|result| i64::from(result.index.0) + 1);
        let mut actions: Vec<_> = lines.filter_map(|item| self.pieces.retract(item)).collect();
        let mut members = std::mem::take(&mut self.population);
        let children = std::mem::take(&mut self.children).into_values();
        members.extend(children.map(|(member, _)| member));
        let evaluations = self.settings.evaluations + members.len() as u32;
        self.settings.evaluations = evaluations.min(MAP_ITEMS as u32);
        self.start
            .extend(members.into_iter().rev().map(|member| member.genome));
        self.tournaments = Tournaments::default();
        self.history.clear();
        if let Some(early_stop) = &mut self.early_stop {
            early_stop.clear();
        }
        // Near the end of the budget fewer items are in flight and each result submits only one
        // more, so refill here.
        if self.settings.asynchronous {
            let items = self.ask(self.settings.population_size - self.open.len() as u32);
            actions.extend((!items.is_empty()).then_some(DriverAction::Extend { demand, items }));
        }
        actions
    }

    /// Reports the best and mean of the first objective, with its original sign, and the population
    /// diversity.
    fn progress(&mut self) -> Option<DriverAction> {
        let sign = if self.settings.maximize[0] { -1.0 } else { 1.0 };
        let values = self.population.iter().map(|member| member.values[0]);
        let best = values.clone().min_by(f64::total_cmp)? * sign;
        let mean = sign * values.sum::<f64>() / self.population.len() as f64;
        self.history.push((self.evaluated(), best, mean));
        let genomes = self.population.iter().map(|member| &member.genome);
        let diversity = self.space.diversity(genomes);
        let values = [("best", best), ("mean", mean), ("diversity", diversity)];
        let progress = Progress {
            done: self.evaluated().into(),
            total: self.settings.evaluations.into(),
            values: values
                .map(|(name, value)| (name.to_owned(), value))
                .to_vec(),
        };
        let title = "evaluation".to_owned();
        Some(DriverAction::Progress { title, progress })
    }

    fn finish(&mut self) -> Vec<DriverAction> {
        if self.population.is_empty() {
            let error = format!(
                "no evaluation succeeded after {} failures; first error: {}",
                self.failed, self.first_failure
            );
            return vec![DriverAction::Fail { error }];
        }
        let file = report::ResultFile::new(self);
        let metrics = file.metrics();
        let mut actions = Vec::from_iter(self.pieces.flush());
        actions.push(DriverAction::Store {
            name: "result.json".to_owned(),
            // Compact JSON: pretty-printing would put each value of a large genome on its own line.
            bytes: serde_json::to_vec(&file).unwrap_or_default(),
        });
        actions.push(DriverAction::StageFinished(STAGE.to_owned()));
        actions.push(DriverAction::Finish { metrics });
        actions
    }
}

impl Kind for SearchDriver {
    const NAME: &'static str = "evolve.command";
    const VERSION: u16 = 1;
    const USES_GPUS: bool = true;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let seed = file.integer("seed", 1, 0..=i64::MAX as u64);
        let program = ProgramSection::read(file, &[("each", Start::Each), ("once", Start::Once)]);
        let space = Space::read(file);
        let mut section = file.section("search");
        let population_size = section.count("population_size", 100, 2..=1_000);
        let settings = Settings {
            population_size,
            evaluations: section.count("evaluations", 10_000, 1..=MAP_ITEMS as u32),
            asynchronous: section.boolean("asynchronous", false),
            maximize: directions(&mut section),
            seed,
        };
        let early_stop = early_stop(&mut section, &settings.maximize);
        let start = space
            .as_ref()
            .and_then(|space| start(&mut section, space, &settings));
        section.finish();
        Some(Self {
            program: program?,
            space: space?,
            settings,
            demands: Demands::default(),
            start: start?,
            population: Vec::new(),
            tournaments: Tournaments::default(),
            children: BTreeMap::new(),
            early_stop,
            open: BTreeMap::new(),
            sibling: None,
            made: 0,
            submitted: 0,
            failed: 0,
            stopped_early: 0,
            first_failure: String::new(),
            history: Vec::new(),
            pieces: ResultWriter::default(),
            is_over: false,
        })
    }

    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
        report::report(title, files)
    }
}

/// Parses `search.directions` into one flag per objective: whether it is maximized.
fn directions(section: &mut Section<'_>) -> Vec<bool> {
    let Some(field) = section.field("directions") else {
        return vec![false];
    };
    let goal = |value: &toml_edit::Value| match value.as_str()? {
        "minimize" => Some(false),
        "maximize" => Some(true),
        _ => None,
    };
    let goals = field.value.as_array();
    let goals = goals.and_then(|goals| goals.iter().map(goal).collect::<Option<Vec<bool>>>());
    goals
        .filter(|goals| (1..=MAX_OBJECTIVES).contains(&goals.len()))
        .unwrap_or_else(|| {
            let expected = format!(
                "\"minimize\" or \"maximize\" for each of 1 to {MAX_OBJECTIVES} values, as [\"minimize\", \"maximize\"]"
            );
            section.invalid("directions", field, &expected);
            vec![false]
        })
}

/// Parses `early_stop`, the first step at which an evaluation may be stopped.
fn early_stop(section: &mut Section<'_>, goals: &[bool]) -> Option<EarlyStop> {
    let from = section.optional_count("early_stop", 1..=INTERMEDIATE_VALUES as u32)?;
    if goals.len() > 1 {
        section.missing(
            "early_stop",
            "a single objective with early stopping",
            "several",
        );
    }
    Some(EarlyStop::new(goals[0], from))
}

/// Parses `warm_start`: initial genomes as JSON Lines. Keeps the best ones if the lines have
/// values, and returns them in reverse evaluation order.
fn start(section: &mut Section<'_>, space: &Space, settings: &Settings) -> Option<Vec<Genome>> {
    let Some(field) = section.field("warm_start") else {
        return Some(Vec::new());
    };
    let member = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        let genome = space.parse(line.get("genome").unwrap_or(&line))?;
        let value = line.get("value").map(serde_json::Value::to_string);
        // Genomes without values rank last.
        let values = value.and_then(|value| settings.values(value.as_bytes()).ok());
        Some(Member {
            genome,
            values: values.unwrap_or_else(|| vec![f64::MAX; settings.maximize.len()]),
            front: 0,
            crowding: 0.0,
        })
    };
    let text = field.value.as_str().unwrap_or_default();
    if !text.starts_with('{') {
        section.declare_input("warm_start", field, InputKind::Inline);
    }
    let lines = text.lines();
    let Some(members) = lines.map(member).collect::<Option<Vec<Member>>>() else {
        let expected = "a file with a genome of this job on each line, as in results.jsonl";
        section.invalid("warm_start", field, expected);
        return None;
    };
    let best = survive(members, settings.population_size as usize);
    Some(best.into_iter().rev().map(|member| member.genome).collect())
}

impl Driver for SearchDriver {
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
mod tests;
