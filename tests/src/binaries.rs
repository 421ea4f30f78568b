//! Builds the binaries once per test process, with the profile of the tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Folder with `evoring`, `evoring-coordinator`, `evoring-worker` and both executors.
///
/// # Panics
/// If they cannot be built.
pub fn dir() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(build)
}

/// Returns the repository root.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .expect("the repository exists")
}

fn build() -> PathBuf {
    // The running test binary is `target/PROFILE/deps/TEST-HASH`.
    let test = std::env::current_exe().expect("a test has a path");
    let folder = test
        .ancestors()
        .nth(2)
        .expect("target/PROFILE/deps/TEST")
        .to_owned();
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Build the whole workspace, as `make` does: a subset would enable fewer dependency features
    // and trigger a rebuild.
    cargo.current_dir(repository()).args([
        "build",
        "--locked",
        "--offline",
        "--quiet",
        "--workspace",
        "--bins",
    ]);
    // Cargo sets package variables for tests. The build script of `ring` depends on them, so
    // passing them on would rebuild everything that uses TLS.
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

/// Returns the path of the named binary.
pub fn binary(name: &str) -> PathBuf {
    dir().join(name)
}

/// Returns an `evoring` command that runs in `folder` and sees only the clusters started there.
pub fn evoring(folder: &Path) -> Command {
    let mut command = Command::new(binary("evoring"));
    command
        .current_dir(folder)
        .env("XDG_STATE_HOME", folder)
        .env_remove("EVORING_CLUSTER")
        .stdin(Stdio::null());
    command
}
