//! Fuzz targets for files that the CLI reads: the cluster file and job results.

use super::strings::parts;
use evoring::artifacts::population::PopulationWriter;
use evoring::artifacts::report;
use evoring::client::ClusterFile;
use evoring::output::table::Table;
use evoring::plot;
use evoring_jobs::kinds::{self, KINDS};
use evoring_jobs::report::Files;
use evoring_protocol::transport::Announcement;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::io::Read;
use std::path::{Component, Path};

/// Parses the input as a cluster file and as a coordinator announcement.
pub fn cluster_file(data: &[u8]) {
    if let Ok(file) = serde_json::from_slice::<ClusterFile>(data) {
        let text = serde_json::to_vec(&file).expect("cluster file should serialize to JSON");
        let again: ClusterFile =
            serde_json::from_slice(&text).expect("serialized cluster file should parse");
        assert_eq!(again, file);
    }
    if let Ok(announcement) = serde_json::from_slice::<Announcement>(data) {
        assert_eq!(
            Ok(announcement.listen),
            announcement.listen.to_string().parse()
        );
    }
}

/// Parses the input as `report.json` and checks that the files it lists, which get replaced, are
/// inside the results directory.
pub fn report_file(data: &[u8]) {
    let folder = super::scratch_dir();
    let path = folder.path().join("report.json");
    std::fs::write(&path, data).expect("failed to write the input file");
    for name in report::files_of(&path).unwrap_or_default() {
        let is_inside = |component| matches!(component, Component::Normal(_));
        assert!(
            Path::new(&name).components().all(is_inside),
            "{name:?} escapes the results directory"
        );
    }
}

/// Structure of `population.json`, ignoring the individuals.
#[derive(Deserialize)]
struct Population {
    generations: Vec<IgnoredAny>,
}

/// Splits the input into two generations and checks that the merged population file contains both.
pub fn population(data: &[u8]) {
    let texts: [String; 2] = parts(data);
    let mut writer = PopulationWriter::new(Vec::new()).expect("writing to a Vec should not fail");
    for text in &texts {
        if writer.add(text.as_bytes()).is_err() {
            return;
        }
    }
    let bytes = writer.finish().expect("writing to a Vec should not fail");
    let file: Population =
        serde_json::from_slice(&bytes).expect("population file should be valid JSON");
    assert_eq!(file.generations.len(), 2);
}

/// Contents of a job's result files, split from one input.
struct Parts([String; 4]);

impl Files for Parts {
    fn open(&self, name: &str) -> Option<Box<dyn Read + '_>> {
        // Files of different job kinds share the same four parts.
        let index = match name {
            "population.json" | "history.json" | "scores.json" | "curve.json" => 0,
            "result.json" | "test_predictions.json" | "proposals.json" | "graph.json" => 1,
            "measured.json" | "classes.json" | "scene.json" => 2,
            "matches.json" | "predictions.json" => 3,
            _ if name.ends_with("model.json") => 3,
            _ => return None,
        };
        Some(Box::new(self.0[index].as_bytes()))
    }
}

/// Builds every job kind's report from the input, then renders its tables and plots.
pub fn result_plots(data: &[u8]) {
    let files = Parts(parts(data));
    for kind in KINDS {
        let Ok(report) = kinds::report(kind.name, "job", &files) else {
            continue;
        };
        for table in &report.tables {
            assert!(Table::from(table).render(false).ends_with('\n'));
        }
        for picture in &report.figures {
            if let Ok(svg) = plot::draw(picture) {
                let is_whole = svg.trim_end().ends_with("</svg>");
                assert!(is_whole, "SVG of {} is truncated", picture.name);
            }
        }
    }
}
