//! Files that the command line reads: the cluster file, and results that a job made.

use super::texts::parts;
use evoring::artifacts::population::PopulationWriter;
use evoring::artifacts::report;
use evoring::client::ClusterFile;
use evoring::output::table::Table;
use evoring::picture;
use evoring_jobs::kinds::{self, KINDS};
use evoring_jobs::report::Files;
use evoring_protocol::transport::Announcement;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::io::Read;
use std::path::{Component, Path};

/// A cluster file, and the same bytes as an announcement.
pub fn cluster_file(data: &[u8]) {
    if let Ok(file) = serde_json::from_slice::<ClusterFile>(data) {
        let text = serde_json::to_vec(&file).expect("a cluster file is written as JSON");
        let again: ClusterFile = serde_json::from_slice(&text).expect("what was written is read");
        assert_eq!(again, file);
    }
    if let Ok(announcement) = serde_json::from_slice::<Announcement>(data) {
        assert_eq!(
            Ok(announcement.listen),
            announcement.listen.to_string().parse()
        );
    }
}

/// A `report.json` in the folder for results: the files that it names are replaced.
pub fn report_file(data: &[u8]) {
    let folder = super::folder();
    let path = folder.path().join("report.json");
    std::fs::write(&path, data).expect("a file is written");
    for name in report::files_of(&path).unwrap_or_default() {
        let is_inside = |component| matches!(component, Component::Normal(_));
        assert!(
            Path::new(&name).components().all(is_inside),
            "{name:?} leads out"
        );
    }
}

/// `population.json`, whatever its individuals are.
#[derive(Deserialize)]
struct Population {
    generations: Vec<IgnoredAny>,
}

/// Two generations of a search, cut apart; what is put together of them has both.
pub fn population(data: &[u8]) {
    let texts: [String; 2] = parts(data);
    let mut writer = PopulationWriter::new(Vec::new()).expect("memory takes it");
    for text in &texts {
        if writer.add(text.as_bytes()).is_err() {
            return;
        }
    }
    let bytes = writer.finish().expect("memory takes it");
    let file: Population = serde_json::from_slice(&bytes).expect("it is JSON");
    assert_eq!(file.generations.len(), 2);
}

/// Files of a job, cut apart.
struct Parts([String; 4]);

impl Files for Parts {
    fn open(&self, name: &str) -> Option<Box<dyn Read + '_>> {
        // Several kinds have files of their own.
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

/// The files of a job, read as every kind reads its own, put into tables and drawn.
pub fn pictures_of_results(data: &[u8]) {
    let files = Parts(parts(data));
    for kind in KINDS {
        let Ok(report) = kinds::report(kind.name, "job", &files) else {
            continue;
        };
        for table in &report.tables {
            assert!(Table::from(table).render(false).ends_with('\n'));
        }
        for picture in &report.pictures {
            if let Ok(svg) = picture::draw(picture) {
                let is_whole = svg.trim_end().ends_with("</svg>");
                assert!(is_whole, "{} is cut off", picture.name);
            }
        }
    }
}
