//! Locates a Python interpreter with the modules that a test needs.

use crate::binaries::repository;
use std::path::PathBuf;
use std::process::Command;

/// Returns an interpreter that can import `modules`. If there is none, reports the test `what` as
/// skipped in the format of `ops/test.py`.
///
/// # Panics
/// Panics if standard error cannot be written.
pub fn python(modules: &str, what: &str) -> Option<PathBuf> {
    let data = std::fs::canonicalize(repository().join(".evoring-data")).ok();
    let made = data.and_then(|data| Some(data.parent()?.join("python/bin/python")));
    let known = ["python3", "/usr/bin/python3"].map(PathBuf::from);
    let imports = |python: &PathBuf| {
        let import = format!("import {modules}");
        let output = Command::new(python).args(["-c", &import]).output();
        output.is_ok_and(|output| output.status.success())
    };
    let found = made.into_iter().chain(known).find(imports);
    if found.is_none() {
        crate::namespace::not_run(what, &format!("no python3 imports {modules}"));
    }
    found
}
