//! Resolves the datasets and weights that a job file refers to by name, whether installed by the
//! setup script or uploaded with the job.

use crate::Digest;
use crate::limits::JOB_FILES_DIR;
use std::path::{Component, Path, PathBuf};

/// Returns the directory of installed datasets and weights: `EVORING_DATA`, or else `data` in
/// Evoring's cache directory.
pub fn data_dir() -> PathBuf {
    let variable = |name: &str| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let cache = || {
        let user = variable("XDG_CACHE_HOME")
            .unwrap_or_else(|| variable("HOME").unwrap_or_default().join(".cache"));
        variable("EVORING_CACHE").unwrap_or_else(|| user.join("evoring"))
    };
    variable("EVORING_DATA").unwrap_or_else(|| cache().join("data"))
}

/// Returns the path at which an executor finds the named file or directory. Absolute paths are
/// returned unchanged.
pub fn path(name: &str) -> PathBuf {
    match name.starts_with(JOB_FILES_DIR) {
        true => PathBuf::from(name),
        false => data_dir().join(name),
    }
}

/// Returns whether `path` lies inside an uploaded archive: `evoring-files/DIGEST/…`, without `..`.
pub fn is_uploaded(path: &str) -> bool {
    let mut parts = path.split('/');
    parts.next() == Some(JOB_FILES_DIR)
        && parts.next().is_some_and(|it| it.parse::<Digest>().is_ok())
        && stays_inside(Path::new(path))
}

/// Returns whether joining `path` to a directory stays inside it, provided that it has no symbolic links.
pub fn stays_inside(path: &Path) -> bool {
    let mut components = path.components();
    components.all(|it| matches!(it, Component::Normal(_) | Component::CurDir))
}
