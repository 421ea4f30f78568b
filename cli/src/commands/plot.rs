//! The `evoring plot` command.

use super::{Context, resolve};
use crate::args::{PlotArgs, PlotSource};
use crate::artifacts::{plots, plots_from_dir};
use crate::client::unexpected;
use crate::exit::{Exit, Failure};
use crate::output::{print, print_json};
use crate::plot;
use evoring_jobs::report::Figure;
use evoring_protocol::client::{ClientReply, ClientRequest};
use std::path::Path;

/// Draws one plot to an SVG file.
pub(super) async fn plot(context: &Context, arguments: PlotArgs) -> Result<Exit, Failure> {
    let figures = match arguments.source {
        PlotSource::Job(job) => {
            let mut client = context.client()?;
            let job = resolve(&mut client, job).await?;
            let view = match client.request(&ClientRequest::Show { job }).await? {
                ClientReply::Job(view) => view,
                other => return Err(unexpected("Show", &other)),
            };
            let figures = plots(&mut client, &view, usize::MAX).await?;
            client.close().await;
            figures
        }
        PlotSource::Directory(folder) => plots_from_dir(&folder)?,
    };
    let chosen = choose(&figures, arguments.name.as_deref(), &arguments.output)?;
    let svg = plot::draw(chosen)?;
    std::fs::write(&arguments.output, svg)
        .map_err(|error| Failure::local(arguments.output.display(), error))?;
    if context.style.json {
        print_json(&serde_json::json!({ "file": arguments.output }))?;
    } else {
        print(&format!("{}\n", arguments.output.display()))?;
    }
    Ok(Exit::Ok)
}

/// Selects the plot called `name`, else one whose name occurs in the output file's, else the first.
fn choose<'a>(
    figures: &'a [Figure],
    name: Option<&str>,
    file: &Path,
) -> Result<&'a Figure, Failure> {
    let Some(first) = figures.first() else {
        let message = "nothing to draw yet, or this job kind has no plots";
        return Err(Failure::new(Exit::Refused, message));
    };
    let Some(name) = name else {
        let stem = file.file_stem().unwrap_or_default();
        let stem = stem.to_string_lossy().to_lowercase();
        let named = figures.iter().find(|figure| stem.contains(figure.name));
        return Ok(named.unwrap_or(first));
    };
    figures
        .iter()
        .find(|figure| figure.name == name)
        .ok_or_else(|| {
            let names: Vec<&str> = figures.iter().map(|figure| figure.name).collect();
            let names = names.join(", ");
            let message = format!("--name {name}: no such plot; available: {names}");
            Failure::new(Exit::Refused, message)
        })
}
