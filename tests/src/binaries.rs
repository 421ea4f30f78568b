//! Builds the binaries once per test process, with the profile of the tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Folder with `evoring`, `evoring-coordinator`, `evoring-worker` and both executors.
///
/// # Panics
/// If they cannot be built.
pub fn folder() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(build)
}

/// The repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .expect("the repository exists")
}

fn build() -> PathBuf {
    // `target/PROFILE/deps/TEST-HASH` is running.
    let test = std::env::current_exe().expect("a test has a path");
    let folder = test
        .ancestors()
        .nth(2)
        .expect("target/PROFILE/deps/TEST")
        .to_owned();
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // All of them, as `make` does: fewer would be built with fewer features of their dependencies, anew.
    cargo.current_dir(repository()).args([
        "build",
        "--locked",
        "--offline",
        "--quiet",
        "--workspace",
        "--bins",
    ]);
    // Cargo tells a test about its package; the build script of `ring` looks at that, and would run again,
    // and all that has TLS be built anew.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text == "OUT_DIR"
            || text.starts_with("CARGO_PKG_")
            || text.starts_with("CARGO_MANIFEST_")
        {
            cargo.env_remove(&name);
        }
    }
    if folder.ends_with("release") {
        cargo.arg("--release");
    }
    let status = cargo.status().expect("cargo starts");
    assert!(
        status.success(),
        "the binaries under test do not build: {status}"
    );
    folder
}

/// Path of one binary.
pub fn binary(name: &str) -> PathBuf {
    folder().join(name)
}

/// `evoring`, typed in `folder` by a user whose only clusters are those started there.
pub fn evoring(folder: &Path) -> Command {
    let mut command = Command::new(binary("evoring"));
    command
        .current_dir(folder)
        .env("XDG_STATE_HOME", folder)
        .env_remove("EVORING_CLUSTER")
        .stdin(Stdio::null());
    command
}
