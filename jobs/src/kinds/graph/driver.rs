//! Driver of `graph.lsp`.

use super::job::{DISTILL, DistillCall, DistillItem, DistillResult, METHODS};
use super::report::{self, Scores};
use crate::calls::encode;
use crate::driver::{Demand, Driver, DriverAction, DriverError, DriverEvent, ItemRule};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError, json};
use crate::step::{Sequence, call, error, results};
use serde::{Deserialize, Serialize};

const STAGE: &str = "distill";

/// Driver of a `graph.lsp` job, which runs one map item per seed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GraphDriver {
    call: DistillCall,
    /// Random seed of the first distillation run; later runs count up from it.
    first_seed: u64,
    seeds: u32,
    map: Sequence,
}

impl Kind for GraphDriver {
    const NAME: &'static str = "graph.lsp";
    const VERSION: u16 = 1;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let first_seed = file.integer("seed", 1, 0..=i64::MAX as u64);
        let (call, seeds) = super::job_file::read(file)?;
        let map = Sequence::default();
        Some(Self {
            call,
            first_seed,
            seeds,
            map,
        })
    }

    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
        report::report(title, files)
    }
}

impl GraphDriver {
    /// Returns the distillation kernel's argument.
    pub fn call(&self) -> &DistillCall {
        &self.call
    }
}

/// Requests one distillation run per seed. Only the first saves its models and plot data.
fn map(job: &DistillCall, seeds: &[u64]) -> Demand {
    let item = |seed: &u64| DistillItem {
        seed: *seed,
        save_artifacts: *seed == seeds[0],
    };
    Demand::Map {
        items: seeds.iter().map(|seed| encode(&item(seed))).collect(),
        call: call(DISTILL, job, Vec::new()),
        // Bypass the result cache: the data files may have changed since an earlier job.
        rule: ItemRule::Each,
        open: false,
    }
}

/// Rejects distillation results that lack scores or were computed on differing datasets.
fn check(job: &DistillCall, seeds: &[u64], results: &[DistillResult]) -> Result<(), DriverError> {
    for (seed, result) in seeds.iter().zip(results) {
        let is_whole = |values: &Vec<f32>| {
            values.len() == METHODS.len() && values.iter().all(|value| value.is_finite())
        };
        if !is_whole(&result.scores) || !is_whole(&result.kl_divergences) {
            let count = METHODS.len();
            return Err(error(format!(
                "seed {seed}: expected {count} finite scores, got {result:?}"
            )));
        }
    }
    if !job.source.is_synthetic() && results.iter().any(|one| one.data != results[0].data) {
        let message = "the workers found different graphs; give every worker the same files and do not modify them while the job runs";
        return Err(error(message));
    }
    Ok(())
}

impl Driver for GraphDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let job = &self.call;
        let seeds: Vec<u64> = (self.first_seed..).take(self.seeds as usize).collect();
        self.map.on(event, |answer, step| {
            let Some(answer) = answer else {
                step.start_stage(STAGE);
                let title = "training teachers and students".to_owned();
                step.run(STAGE, title, map(job, &seeds));
                return Ok(None);
            };
            let results: Vec<DistillResult> = results(STAGE, answer, seeds.len())?;
            check(job, &seeds, &results)?;
            if let Some(kept) = results.iter().find_map(|result| result.artifacts.as_ref()) {
                step.artifact("models.safetensors", kept.weights);
                step.artifact("model.json", kept.model);
                step.artifact("graph.json", kept.agreement_graph);
            }
            let scores = Scores::new(&job.source, &seeds, &results);
            step.store("scores.json", json(&scores));
            let metrics = scores.metrics();
            step.result_file("graph.lsp/1", job, &metrics);
            step.finish_stage(STAGE);
            Ok(Some(metrics))
        })
    }
}
