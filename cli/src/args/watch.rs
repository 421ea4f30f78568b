//! Arguments of the commands that monitor a cluster and retrieve results.

use super::{JobRef, path};
use clap::Args;
use clap::builder::TypedValueParser;
use evoring_jobs::job_file::reject_tilde;
use std::net::SocketAddr;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};
use std::str::FromStr;

/// Arguments of `fetch`.
#[derive(Debug, Args)]
pub struct FetchArgs {
    /// Job ID, or `latest`
    pub job: JobRef,
    /// Output directory; previous results are replaced, other files are kept
    #[arg(value_parser = path())]
    pub dir: PathBuf,
}

/// Arguments of `plot`.
#[derive(Debug, Args)]
pub struct PlotArgs {
    /// Job ID, `latest`, or a directory written by `run` or `fetch` (./latest is a directory)
    #[arg(value_name = "JOB|DIR")]
    pub source: PlotSource,
    /// Output SVG file
    #[arg(long, short, value_name = "FILE.svg", value_parser = svg())]
    pub output: PathBuf,
    /// Plot to draw, e.g. fitness, comparison or filters [default: the one named like FILE, else
    /// the first]
    #[arg(long, value_name = "PLOT")]
    pub name: Option<String>,
}

/// Data source of `plot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlotSource {
    /// A job on a cluster, whose artifacts are downloaded for plotting.
    Job(JobRef),
    /// A local results directory written by `run` or `fetch`.
    Directory(PathBuf),
}

impl FromStr for PlotSource {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Job references contain no separator, so `./7` and `7/` are directories.
        if !text.contains(MAIN_SEPARATOR)
            && let Ok(job) = text.parse()
        {
            return Ok(Self::Job(job));
        }
        reject_tilde(Path::new(text))?;
        Ok(Self::Directory(text.into()))
    }
}

/// Parser for the path of an SVG file.
fn svg() -> impl TypedValueParser<Value = PathBuf> {
    path().try_map(|path: PathBuf| match path.extension() {
        Some(extension) if extension.eq_ignore_ascii_case("svg") => Ok(path),
        _ => Err("only SVG output is supported: expected a name that ends with .svg"),
    })
}

/// Arguments of `events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Keep streaming new events
    #[arg(long, short)]
    pub follow: bool,
    /// Sequence number of the first event to print
    #[arg(long, default_value_t = 1, value_name = "NUMBER")]
    pub from: u64,
}

/// Arguments of `ui`.
#[derive(Debug, Args)]
pub struct UiArgs {
    /// Address to listen on; port 0 reuses the previous port or picks a free one
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:0")]
    pub http: SocketAddr,
    /// Do not open a browser
    #[arg(long)]
    pub no_browser: bool,
}

/// Arguments of `tensorboard`.
#[derive(Debug, Args)]
pub struct TensorboardArgs {
    /// Log directory; each job gets a subdirectory
    #[arg(value_name = "DIR", value_parser = path())]
    pub dir: PathBuf,
    /// Export the current data and exit
    #[arg(long)]
    pub once: bool,
}
