//! Job file parser, driver and report of `enrich.gce`.

use super::job::{Example, MethodScores, Scenes, Scores, TRAIN, TrainCall, TrainResult};
use super::layout::draw_panels;
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::{Section, training};
use crate::kind::Kind;
use crate::report::{Drawing, Figure, Files, Report, ReportError, Table, read_json};
use crate::step::{Gang, Sequence};
use serde::{Deserialize, Serialize};

const STAGE: &str = "train";

/// Driver of an `enrich.gce` job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnrichDriver {
    call: TrainCall,
    ranks: [u32; 2],
    gang: Sequence,
}

impl Kind for EnrichDriver {
    const NAME: &'static str = "enrich.gce";
    const VERSION: u16 = 1;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let seed = file.integer("seed", 1, 0..=i64::MAX as u64);
        let mut section = file.section("data");
        let scenes = scenes(&mut section, seed);
        let vocabulary_sizes = match &scenes {
            Some(Scenes::File(_)) => [
                section.count("num_classes", 150, 2..=1_000),
                section.count("num_predicates", 50, 1..=200),
            ],
            _ => [0; 2],
        };
        section.finish();
        let mut section = file.section("train");
        let shards = training::shards(&mut section);
        let call = TrainCall {
            scenes: scenes?,
            vocabulary_sizes,
            epochs: section.count("epochs", 80, 1..=10_000),
            batch_size: section.count("batch_size", 128, 1..=4_096),
            learning_rate: section.number("learning_rate", 0.01, 1e-9..=1.0),
            seed,
            shards,
            checkpoint_steps: section.count("checkpoint_steps", 200, 1..=1_000_000),
        };
        let ranks = training::ranks(&mut section, shards, [1, 4]);
        section.finish();
        let gang = Sequence::default();
        Some(Self { call, ranks, gang })
    }

    fn slots(&self) -> u32 {
        self.ranks[0]
    }

    fn report(_: &str, files: &dyn Files) -> Result<Report, ReportError> {
        let Some(scores) = read_json::<Scores>(files, "scores.json")? else {
            return Ok(Report::default());
        };
        Ok(Report {
            tables: vec![scores_table(&scores), examples(&scores)],
            figures: vec![scenes_figure(&scores)],
        })
    }
}

/// Parses the scene graph dataset in `[data]`: synthetic (`set`) or from a `file`.
fn scenes(section: &mut Section<'_>, seed: u64) -> Option<Scenes> {
    match (section.field("set"), section.field("file")) {
        (Some(field), None) => {
            let set = section.chosen("set", field, &[("rooms", ())]);
            set.map(|()| Scenes::Rooms { seed })
        }
        (None, Some(field)) => section.as_path("file", field).map(Scenes::File),
        (set, _) => {
            let got = if set.is_some() { "both" } else { "nothing" };
            section.missing("set", "set = \"rooms\" or file = \"PATH\"", got);
            None
        }
    }
}

/// Returns the job's summary metrics, in percent.
fn metrics(trained: &TrainResult) -> Vec<(String, f64)> {
    let all = [
        ("recall@3", Some(trained.recall)),
        ("recall@3, co-occurrence", Some(trained.cooccurrence_recall)),
        ("recall@3, upper bound", trained.recall_upper_bound),
        ("valid relations", trained.valid_relations),
        ("room accuracy", trained.rooms.map(|rooms| rooms.enriched)),
        (
            "room accuracy, input objects only",
            trained.rooms.map(|rooms| rooms.input_only),
        ),
    ];
    let known = all
        .into_iter()
        .filter_map(|(name, share)| Some((name, share?)));
    known
        .map(|(name, share)| (name.to_owned(), 100.0 * share))
        .collect()
}

fn scores_table(scores: &Scores) -> Table {
    let percent = |share: Option<f64>| {
        share.map_or_else(String::new, |share| format!("{:.1} %", 100.0 * share))
    };
    let is_drawn = scores
        .methods
        .iter()
        .any(|found| found.room_accuracy.is_some());
    let mut columns = vec![("method", false), ("recall@3", true)];
    let mut note =
        "recall@3: fraction of the objects removed from test scenes in the top 3 proposals\n"
            .to_owned();
    if is_drawn {
        columns.push(("room accuracy", true));
        note += "room accuracy: room type classified from the input objects plus one proposal\nfor each removed object\n";
    }
    if let Some(legal) = scores.valid_relations {
        let legal = 100.0 * legal;
        note += &format!("{legal:.1} % of the proposed relations are valid\n");
    }
    let row = |found: &MethodScores| {
        let cells = [
            found.name.clone(),
            percent(found.recall),
            percent(found.room_accuracy),
        ];
        cells.into_iter().take(columns.len()).collect()
    };
    let rows = scores.methods.iter().map(row).collect();
    Table {
        columns,
        rows,
        note,
    }
}

fn examples(scores: &Scores) -> Table {
    let rows = scores.examples.iter().map(|example| {
        let scene = &example.scene;
        [&scene.given, &example.removed, &scene.proposed]
            .map(|words| words.join(", "))
            .into()
    });
    Table {
        columns: vec![("given", false), ("removed", false), ("proposed", false)],
        rows: rows.collect(),
        note: "test scenes with one to three objects removed\n".to_owned(),
    }
}

fn scenes_figure(scores: &Scores) -> Figure {
    let pair = |(number, example): (usize, &Example)| {
        let titles = ["given", "enriched"].map(|title| format!("scene {number}, {title}"));
        draw_panels(&example.scene, titles)
    };
    Figure {
        name: "scenes",
        title: "Test scenes before and after enrichment".to_owned(),
        subtitle: "the model proposes one object for each removed object".to_owned(),
        drawing: Drawing::Boxes(
            (1..).zip(&scores.examples).flat_map(pair).collect(),
            ["proposed", "given"],
        ),
    }
}

impl Driver for EnrichDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let job = &self.call;
        let gang = Gang {
            stage: STAGE,
            title: "training the graph network",
            ranks: self.ranks[0]..=self.ranks[1],
            kernel: TRAIN,
            call: job,
        };
        self.gang
            .on_gang(event, gang, |trained: TrainResult, step| {
                step.artifact("model.safetensors", trained.weights);
                step.artifact("model.json", trained.model);
                step.artifact("scores.json", trained.scores);
                let metrics = metrics(&trained);
                step.result_file("enrich.gce/1", job, &metrics);
                Ok(metrics)
            })
    }
}
