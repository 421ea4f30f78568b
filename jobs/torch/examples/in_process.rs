//! Runs a job file without a cluster: the driver and the kernels share one process and one thread.
//!
//! Useful for hyperparameter tuning and benchmarks. The program re-executes itself with the
//! executors' environment variables, so its output is byte-identical to the artifacts of a cluster
//! of the same numerics class, except for the timings in `measured.json`.
//!
//! ```text
//! cargo run --release -p evoring-torch --example in_process -- JOB.toml DIR
//! ```
//! Trained weights are cached in `DIR`, so a job that differs only in its search settings skips
//! training.

use evoring_jobs::driver::{Call, DriverAction};
use evoring_protocol::work::Progress;
use evoring_torch::local::{Local, MapResults, Runner, drive, enter_executor_environment};
use std::error::Error;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Instant;

struct PrintingRunner {
    local: Local,
    output_dir: PathBuf,
}

impl PrintingRunner {
    /// Returns the output path of the artifact `name`, creating its parent directories.
    fn artifact_path(&self, name: &str) -> std::io::Result<PathBuf> {
        let path = self.output_dir.join(name);
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder)?;
        }
        Ok(path)
    }
}

impl Runner for PrintingRunner {
    type Error = Box<dyn Error>;

    fn gang(&mut self, title: &str, call: &Call) -> Result<Vec<u8>, Self::Error> {
        let begin = Instant::now();
        let result = self.local.gang(call)?;
        println!("{}: {:.2} s", title, begin.elapsed().as_secs_f64());
        Ok(result)
    }

    fn map(
        &mut self,
        title: &str,
        call: &Call,
        items: &[Vec<u8>],
        reuse: bool,
    ) -> Result<MapResults, Self::Error> {
        let begin = Instant::now();
        let answers = self.local.map(call, items, reuse)?;
        println!("{}: {:.2} s", title, begin.elapsed().as_secs_f64());
        Ok(answers)
    }

    fn handle_action(&mut self, action: DriverAction) -> Result<ControlFlow<()>, Self::Error> {
        match action {
            DriverAction::Store { name, bytes } => {
                std::fs::write(self.artifact_path(&name)?, bytes)?
            }
            DriverAction::Artifact { name, digest } => {
                std::fs::copy(self.local.blob_path(&digest), self.artifact_path(&name)?)?;
            }
            DriverAction::Fail { error } => return Err(error.into()),
            other => println!("{other:?}"),
        }
        Ok(ControlFlow::Continue(()))
    }
}

fn print_progress(progress: &Progress) {
    if progress.done.is_multiple_of(200) {
        println!(
            "  step {}/{}: {:?}",
            progress.done, progress.total, progress.values
        );
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    enter_executor_environment()?;
    let arguments: Vec<String> = std::env::args().collect();
    let [_, file, folder] = arguments.as_slice() else {
        return Err("usage: in_process JOB.toml DIR".into());
    };
    let spec = evoring_jobs::job_file::parse(file, &std::fs::read_to_string(file)?)?;
    let folder = Path::new(folder);
    let mut printer = PrintingRunner {
        local: Local::new(folder, print_progress)?,
        output_dir: folder.to_owned(),
    };
    let mut driver = spec.driver;
    // This runner never stops a job early, so the control flow can be ignored.
    let _ = drive(&mut driver, &mut printer)?;
    Ok(())
}
