//! `evoring ui`: serves the web dashboard.

use super::Context;
use super::signals::Signals;
use crate::args::UiArgs;
use crate::exit::{Exit, Failure};
use crate::local::registry::state_dir;
use crate::output::{print, print_json, print_stderr};
use crate::web;
use evoring_protocol::http::{HttpServer, local_connect_address};
use std::process::{Command, Stdio};

/// Serves the dashboard until a signal arrives, and opens a browser if one is available.
pub(super) async fn ui(context: &Context, arguments: UiArgs) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let access = context.client()?.access().clone();
    let kept = state_dir()?.join("ui");
    let server = HttpServer::start(arguments.http, &kept, None, web::router(access));
    let server = server
        .await
        .map_err(|error| Failure::local("web page", error))?;
    let address = local_connect_address(server.address());
    let url = format!("http://{address}/");
    if context.style.json {
        print_json(&serde_json::json!({ "url": url }))?;
    } else {
        print(&format!("{url}\n"))?;
        print_stderr("press Ctrl-C to stop");
    }
    if !arguments.no_browser {
        // Ignore failures: the URL has already been printed.
        let opener = Command::new("xdg-open")
            .arg(&url)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        drop(opener);
    }
    Ok(match signals.next().await {
        Exit::Interrupted => Exit::Ok,
        exit => exit,
    })
}
