//! `evoring map`: runs a program over many items without a job file.

use super::Context;
use super::fetch;
use super::run::{default_output_dir, run};
use super::signals::Signals;
use super::submit::{follow_until_signal, job_exit_code, send};
use crate::args::MapArgs;
use crate::artifacts::fetch as fetch_artifacts;
use crate::artifacts::output_dir::OutputDir;
use crate::artifacts::report::RunMetadata;
use crate::exit::{Exit, Failure};
use crate::job_file::JobFile;
use evoring_protocol::client::JobStatus;

/// Runs `evoring map` on a temporary cluster, or on the one given by `--cluster`.
pub(super) async fn map(context: &Context, arguments: MapArgs) -> Result<Exit, Failure> {
    let file = JobFile::from_command("map", job_file(&arguments))?;
    match context.cluster {
        None => run(context, file, arguments.options).await,
        Some(_) if arguments.options.keep || arguments.options.cluster.is_customized() => {
            Err(Failure::usage(
                "--workers, --slots-per-worker, --coordinators, --dir and --keep configure a temporary cluster and cannot be combined with --cluster or EVORING_CLUSTER",
            ))
        }
        Some(_) => on_cluster(context, &file, &arguments).await,
    }
}

async fn on_cluster(
    context: &Context,
    file: &JobFile,
    arguments: &MapArgs,
) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let place = arguments.options.out.clone();
    let out = OutputDir::prepare(&place.unwrap_or_else(|| default_output_dir(&file.spec.name)))?;
    let mut client = context.client_for_changes()?;
    let job = send(&mut client, file, false).await?;
    let view = match follow_until_signal(context, &mut client, job, &mut signals).await? {
        Ok(view) => view,
        Err(exit) => return Ok(exit),
    };
    if view.status == JobStatus::Finished {
        let facts = RunMetadata {
            workers: fetch::workers(&mut client).await?,
            ..RunMetadata::default()
        };
        let written = fetch_artifacts(&mut client, &view, &facts, out.staging()).await?;
        let place = out.destination().to_owned();
        let replaced = out.commit(&written.files)?;
        fetch::show(context.style, &view, &place, &written, replaced)?;
    }
    client.close().await;
    job_exit_code(&view)
}

/// Generates the TOML job file for the arguments of `evoring map`.
fn job_file(arguments: &MapArgs) -> String {
    let program = arguments.program.first().map_or("map", String::as_str);
    let name = program.rsplit('/').next().unwrap_or_default();
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let name: String = name.chars().filter(|c| plain(*c)).take(60).collect();
    let name = name.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let name = if name.is_empty() { "map" } else { name };
    let command: Vec<String> = arguments.program.iter().map(|text| quoted(text)).collect();
    let mut text = format!(
        "name = {}\nkind = \"map.command\"\n{}[program]\ncommand = [{}]\nstart = \"{}\"\nretries = {}\ncpus = {}\nworkdir = {}\n",
        quoted(name),
        top_fields(arguments.gpus, arguments.speculate, arguments.verify),
        command.join(", "),
        if arguments.once { "once" } else { "each" },
        arguments.retries,
        arguments.cpus,
        quoted(&arguments.workdir.to_string_lossy()),
    );
    if let Some(seconds) = arguments.timeout {
        text += &format!("timeout = {seconds:?}\n");
    }
    if arguments.no_network {
        text += "network = false\n";
    }
    if let Some(memory) = &arguments.memory {
        text += &format!("memory = {}\n", quoted(memory));
    }
    let variables = arguments.env.iter();
    let variables = variables.map(|one| format!("{} = {}", quoted(&one.key), quoted(&one.value)));
    text += &format!(
        "env = {{ {} }}\n[items]\n",
        variables.collect::<Vec<_>>().join(", ")
    );
    text += &match (&arguments.each, &arguments.array) {
        (Some(path), _) => format!("each = {}\n", quoted(&path.to_string_lossy())),
        (None, Some(range)) => format!("array = {}\n", quoted(range)),
        (None, None) => String::new(),
    };
    text
}

/// Formats a job file's `gpus`, `speculate` and `verify` lines, omitting default values.
pub(super) fn top_fields(gpus: u32, speculates: bool, verify: Option<f64>) -> String {
    let lines = [
        (gpus > 0).then(|| format!("gpus = {gpus}\n")),
        speculates.then(|| "speculate = true\n".to_owned()),
        verify.map(|part| format!("verify = {part:?}\n")),
    ];
    lines.into_iter().flatten().collect()
}

/// Quotes `text` as a TOML string, which uses JSON's escapes.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
