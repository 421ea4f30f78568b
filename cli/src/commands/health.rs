//! `evoring health`: readiness check of this machine's processes, for containers and load
//! balancers.

use super::Context;
use super::machines::machine_folder;
use crate::args::machines::HealthArgs;
use crate::exit::{Exit, Failure};
use crate::local::Machine;
use crate::output::{print, print_json};
use evoring_protocol::http::local_connect_address;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

/// Time after which an unresponsive process counts as unhealthy.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of an HTTP response to a readiness check.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// Queries each coordinator and worker process on this machine and prints its readiness.
pub(super) async fn health(context: &Context, arguments: HealthArgs) -> Result<Exit, Failure> {
    let folder = machine_folder(arguments.dir.as_ref())?;
    let Some(machine) = Machine::read(&folder)? else {
        return Err(Failure::usage(format!(
            "this machine belongs to no cluster: no state in {}",
            folder.display()
        )));
    };
    let problems = machine
        .processes()
        .map(|name| (name, problem(&folder.join(name))));
    let problems = Vec::from_iter(problems);
    let is_ready = problems.iter().all(|(_, problem)| problem.is_none());
    if context.style.json {
        let problems = problems
            .into_iter()
            .collect::<std::collections::BTreeMap<_, _>>();
        print_json(&serde_json::json!({ "ready": is_ready, "problems": problems }))?;
    } else {
        for (name, problem) in &problems {
            print(&format!(
                "{name}: {}\n",
                problem.as_deref().unwrap_or("ready")
            ))?;
        }
    }
    Ok(match is_ready {
        true => Exit::Ok,
        false => Exit::Unreachable,
    })
}

/// Returns the reason that the process with this state directory is not ready, if any.
fn problem(folder: &Path) -> Option<String> {
    let address = std::fs::read_to_string(folder.join("http"));
    let address = address.ok().and_then(|text| text.trim().parse().ok());
    match address.map(ask) {
        None => Some("not started yet".to_owned()),
        Some(Ok((200, _))) => None,
        Some(Ok((_, reason))) => Some(reason.trim().to_owned()),
        Some(Err(error)) => Some(format!("not responding: {error}")),
    }
}

/// Requests `/readyz` and returns the status code and body.
fn ask(address: SocketAddr) -> std::io::Result<(u16, String)> {
    let address = local_connect_address(address);
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "GET /readyz HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut answer = String::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_string(&mut answer)?;
    let parsed = answer.split_once("\r\n\r\n").and_then(|(head, text)| {
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some((status, text.to_owned()))
    });
    parsed.ok_or_else(|| std::io::Error::other("invalid HTTP response"))
}
