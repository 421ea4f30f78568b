//! `scores.json` and the report of a distillation job.

use super::comparison::{Comparison, mean, sample_std};
use super::job::{AgreementGraph as GraphFile, DistillResult, METHODS, Method, Source};
use crate::report::{Drawing, Figure, Files, Graph, Report, ReportError, Table, read_json};
use serde::{Deserialize, Serialize};

/// Contents of a distillation job's `scores.json`: each method's test score per seed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Scores {
    /// Name of the test metric, `F1` or `accuracy`.
    metric: String,
    /// Seeds, in the same order as each method's scores.
    seeds: Vec<u64>,
    methods: Vec<Row>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Row {
    name: String,
    /// Test score per seed, in percent.
    scores: Vec<f64>,
    /// KL divergence of the local structure from the teacher's, per seed.
    kl_divergences: Vec<f64>,
}

impl Scores {
    /// Groups per-seed distillation results by method; each must have a score for every method.
    pub fn new(source: &Source, seeds: &[u64], results: &[DistillResult]) -> Self {
        let row = |(index, (_, name)): (usize, &(Method, &str))| {
            let of = |values: fn(&DistillResult) -> &Vec<f32>| {
                let values = results
                    .iter()
                    .map(|result| f64::from(values(result)[index]));
                values.collect()
            };
            Row {
                name: (*name).to_owned(),
                scores: of(|result| &result.scores),
                kl_divergences: of(|result| &result.kl_divergences),
            }
        };
        Self {
            metric: if source.is_point_clouds() {
                "accuracy"
            } else {
                "F1"
            }
            .to_owned(),
            seeds: seeds.to_vec(),
            methods: METHODS.iter().enumerate().map(row).collect(),
        }
    }

    /// Compares a method's scores with those of the student trained without distillation.
    fn compare(&self, row: &Row) -> Option<Comparison> {
        let labels = &self.methods.get(Method::Labels as usize)?;
        let is_other = row.name != labels.name && self.seeds.len() > 1;
        is_other.then(|| Comparison::new(&row.scores, &labels.scores))
    }

    /// Returns the job's summary metrics.
    pub fn metrics(&self) -> Vec<(String, f64)> {
        let mut metrics = Vec::new();
        let lsp = self.methods.get(Method::Lsp as usize);
        if let Some(found) = lsp.and_then(|row| self.compare(row)) {
            metrics.push(("LSP over labels only".to_owned(), found.mean));
            metrics.push(("p of LSP over labels only".to_owned(), found.p));
        }
        let means = self
            .methods
            .iter()
            .map(|row| (row.name.clone(), mean(&row.scores)));
        metrics.extend(means);
        metrics
    }

    fn table(&self) -> Table {
        let seeds = self.seeds.len();
        let row = |row: &Row| {
            let mut cells = vec![
                row.name.clone(),
                format!("{:.2}", mean(&row.scores)),
                format!("{:.2}", sample_std(&row.scores)),
            ];
            cells.extend(match self.compare(row) {
                Some(Comparison {
                    mean,
                    wins: better,
                    p,
                }) => [
                    format!("{mean:+.2}"),
                    format!("{better} of {seeds}"),
                    format!("{p:.3}"),
                ],
                None => [const { String::new() }; 3],
            });
            cells.push(format!("{:.3}", mean(&row.kl_divergences)));
            cells
        };
        let measure = if self.metric == "F1" {
            "F1 (%)"
        } else {
            "accuracy (%)"
        };
        Table {
            columns: vec![
                ("model", false),
                (measure, true),
                ("std", true),
                ("gain", true),
                ("wins", true),
                ("p", true),
                ("KL", true),
            ],
            rows: self.methods.iter().map(row).collect(),
            note: format!(
                "test set, {seeds} seeds; gain: mean difference from the labels-only student;\np: exact two-sided sign-flip test; KL: divergence of the local structure from\nthe teacher on the test graphs\n"
            ),
        }
    }
}

pub(super) fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    let scores = read_json::<Scores>(files, "scores.json")?;
    let graph = read_json::<GraphFile>(files, "graph.json")?;
    let picture = graph.map(|graph| Figure {
        name: "agreement",
        title: format!("{title}: where students agree with the teacher"),
        subtitle: "subgraph of a test graph, first seed".to_owned(),
        drawing: Drawing::Graph(Graph {
            nodes: graph.nodes,
            edges: graph.edges,
            shares: graph.agreement,
            meaning: "agreement with teacher",
        }),
    });
    Ok(Report {
        tables: scores.iter().map(Scores::table).collect(),
        figures: picture.into_iter().collect(),
    })
}
