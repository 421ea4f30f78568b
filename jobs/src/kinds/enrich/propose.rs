//! `enrich.propose`: predicts missing objects for a scene description.

use super::job::{EnrichedScene, PROPOSE, Proposal, ProposeCall, ProposeResult};
use super::layout::draw_panels;
use crate::command::{JobCommand, JobOption};
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Drawing, Figure, Files, Report, ReportError, Table, read_json};
use crate::step::{Gang, Sequence};
use serde::{Deserialize, Serialize};

/// Maximum length of a scene description.
const MAX_SCENE_CHARS: usize = 1024;

const STAGE: &str = "propose";

/// Definition of the `evoring enrich` subcommand.
const COMMAND: JobCommand = JobCommand {
    name: "enrich",
    about: "Predict missing objects for a scene description",
    arguments: &[
        JobOption {
            name: "model",
            help: "Results directory of an `enrich.gce` job",
            default: None,
        },
        JobOption {
            name: "scene",
            help: "Objects and relations between them: \"bed, lamp on table\"",
            default: None,
        },
    ],
    options: &[JobOption {
        name: "top-k",
        help: "Number of objects to propose",
        default: Some("5"),
    }],
    job_file: |values| {
        let [model, scene, results] = values else {
            return String::new();
        };
        // Escape the values for TOML.
        let [model, scene] = [model, scene].map(toml_edit::Value::from);
        format!(
            "name = \"enrich\"\nkind = \"enrich.propose\"\n\n[enrich]\nmodel = {model}\nscene = {scene}\ntop_k = {results}\n"
        )
    },
};

/// Driver of an `enrich.propose` job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProposeDriver {
    call: ProposeCall,
    gang: Sequence,
}

impl Kind for ProposeDriver {
    const NAME: &'static str = "enrich.propose";
    const VERSION: u16 = 1;
    const COMMAND: Option<JobCommand> = Some(COMMAND);

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let mut section = file.section("enrich");
        let model = section.path("model");
        let scene = match section.field("scene") {
            Some(field) => section.as_text("scene", field, MAX_SCENE_CHARS),
            None => {
                section.missing("scene", "objects, like \"bed, lamp on table\"", "nothing");
                None
            }
        };
        let top_k = section.count("top_k", 5, 1..=100);
        section.finish();
        let call = ProposeCall {
            model: model?,
            scene: scene?.to_owned(),
            top_k,
        };
        let gang = Sequence::default();
        Some(Self { call, gang })
    }

    fn report(_: &str, files: &dyn Files) -> Result<Report, ReportError> {
        let Some(found) = read_json::<Vec<Proposal>>(files, "proposals.json")? else {
            return Ok(Report::default());
        };
        let row = |found: Proposal| {
            let because = found.evidence.map_or_else(String::new, |(object, share)| {
                format!("{object} (+{:.0} %)", 100.0 * share)
            });
            vec![
                found.object,
                format!("{:.0} %", 100.0 * found.probability),
                because,
                found.relations.join(", "),
            ]
        };
        let table = Table {
            columns: vec![
                ("object", false),
                ("probability", true),
                ("evidence", false),
                ("relations", false),
            ],
            rows: found.into_iter().map(row).collect(),
            note: "probability: that the object is one of three missing objects; evidence: the\ninput object that raises this probability most, and by how much\n"
                .to_owned(),
        };
        let picture = |scene: EnrichedScene| Figure {
            name: "scene",
            title: "Scene before and after enrichment".to_owned(),
            subtitle: "objects are placed according to their relations".to_owned(),
            drawing: Drawing::Boxes(
                draw_panels(&scene, ["given", "enriched"].map(str::to_owned)).into(),
                ["proposed", "given"],
            ),
        };
        let scene = read_json::<EnrichedScene>(files, "scene.json")?;
        Ok(Report {
            tables: vec![table],
            figures: scene.into_iter().map(picture).collect(),
        })
    }
}

impl Driver for ProposeDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let job = &self.call;
        let gang = Gang {
            stage: STAGE,
            title: "proposing objects",
            ranks: 1..=1,
            kernel: PROPOSE,
            call: job,
        };
        self.gang
            .on_gang(event, gang, |found: ProposeResult, step| {
                step.artifact("proposals.json", found.proposals);
                step.artifact("scene.json", found.scene);
                step.result_file("enrich.propose/1", job, &[]);
                Ok(Vec::new())
            })
    }
}
