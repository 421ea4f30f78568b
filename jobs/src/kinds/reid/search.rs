//! `reid.search`: ranks gallery images by similarity to a query.

use super::job::{SEARCH, SearchCall, SearchResult};
use crate::command::{JobCommand, JobOption};
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError, Table, read_json};
use crate::step::{Gang, Sequence};
use serde::{Deserialize, Serialize};

const STAGE: &str = "search";
/// Maximum world size.
const MAX_RANKS: u32 = 4;

/// Definition of the `evoring reid search` subcommand.
const COMMAND: JobCommand = JobCommand {
    name: "reid search",
    about: "Rank gallery images by similarity to a query",
    arguments: &[
        JobOption {
            name: "model",
            help: "Results directory of a `reid.train` job",
            default: None,
        },
        JobOption {
            name: "query",
            help: "Query image",
            default: None,
        },
        JobOption {
            name: "gallery",
            help: "Directory of gallery images",
            default: None,
        },
    ],
    options: &[JobOption {
        name: "top-k",
        help: "Number of matches to show",
        default: Some("10"),
    }],
    job_file: |values| {
        let [model, query, gallery, results] = values else {
            return String::new();
        };
        // Escape the values for TOML.
        let [model, query, gallery] = [model, query, gallery].map(toml_edit::Value::from);
        format!(
            "name = \"search\"\nkind = \"reid.search\"\n\n[search]\nmodel = {model}\nquery = {query}\ngallery = {gallery}\ntop_k = {results}\n"
        )
    },
};

/// A gallery image and its similarity to the query, as listed in `matches.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GalleryMatch {
    /// Path relative to the gallery directory.
    pub file: String,
    /// Cosine similarity to the query embedding.
    pub similarity: f64,
}

/// Driver of a `reid.search` job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SearchDriver {
    call: SearchCall,
    gang: Sequence,
}

impl Kind for SearchDriver {
    const NAME: &'static str = "reid.search";
    const VERSION: u16 = 1;
    const COMMAND: Option<JobCommand> = Some(COMMAND);

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let mut section = file.section("search");
        let (model, query, gallery) = (
            section.path("model"),
            section.path("query"),
            section.path("gallery"),
        );
        let top_k = section.count("top_k", 10, 1..=100);
        section.finish();
        let call = SearchCall {
            model: model?,
            query: query?,
            gallery: gallery?,
            top_k,
        };
        let gang = Sequence::default();
        Some(Self { call, gang })
    }

    fn report(_: &str, files: &dyn Files) -> Result<Report, ReportError> {
        let Some(found) = read_json::<Vec<GalleryMatch>>(files, "matches.json")? else {
            return Ok(Report::default());
        };
        let row = |(place, found): (usize, GalleryMatch)| {
            let similarity = format!("{:.3}", found.similarity);
            vec![(place + 1).to_string(), similarity, found.file]
        };
        let table = Table {
            columns: vec![("rank", true), ("similarity", true), ("image", false)],
            rows: found.into_iter().enumerate().map(row).collect(),
            note:
                "cosine similarity of the embeddings; gallery.png shows the query and its matches\n"
                    .to_owned(),
        };
        let pictures = Vec::new();
        Ok(Report {
            tables: vec![table],
            figures: pictures,
        })
    }
}

impl Driver for SearchDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let job = &self.call;
        let gang = Gang {
            stage: STAGE,
            title: "embedding the gallery",
            ranks: 1..=MAX_RANKS,
            kernel: SEARCH,
            call: job,
        };
        self.gang
            .on_gang(event, gang, |searched: SearchResult, step| {
                step.artifact("matches.json", searched.matches);
                step.artifact("gallery.png", searched.gallery);
                let metrics = vec![("images".to_owned(), f64::from(searched.num_images))];
                step.result_file("reid.search/1", job, &metrics);
                Ok(metrics)
            })
    }
}
