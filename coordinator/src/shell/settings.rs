//! Command-line arguments of the coordinator.

use crate::state::{NEWEST_RECORDS, OLDEST_RECORDS};
use clap::Parser;
use evoring_protocol::client::is_address;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The Evoring coordinator: stores jobs and schedules them on workers.
#[derive(Debug, Clone, Parser)]
#[command(name = "evoring-coordinator", version)]
pub struct Settings {
    /// Data directory for the Raft log and the event file; created if missing. Locked while in use.
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Directory with this coordinator's certificate, private key and CA certificate.
    #[arg(long, value_name = "DIR")]
    pub identity: PathBuf,
    /// Address for workers and clients (QUIC, UDP); port 0 picks a free port.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    pub listen: SocketAddr,
    /// Address for /metrics, /healthz and /readyz (HTTP, read-only); port 0 picks a free port.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    pub http: SocketAddr,
    /// URL of the blob store: file:///DIR, s3://BUCKET/DIR, gs://BUCKET/DIR or az://CONTAINER/DIR.
    /// Object store credentials are read from the environment (AWS_…, GOOGLE_…, AZURE_…).
    #[arg(long, value_name = "URL")]
    pub blobs: String,
    /// Use a blob store local to this coordinator: coordinators replicate blobs among themselves
    /// and serve them to workers. Otherwise all coordinators and workers must share one store.
    #[arg(long)]
    pub replicate_blobs: bool,
    /// Directory with the key of the cluster's CA. Lets this coordinator issue certificates to
    /// nodes and users that join with a token, and renew them.
    #[arg(long, value_name = "DIR")]
    pub authority: Option<PathBuf>,
    /// File to write once ready, as JSON: {"listen", "http", "process"}.
    #[arg(long, value_name = "FILE")]
    pub announce: PathBuf,
    /// Address at which other coordinators and workers reach this one, if it differs from --listen.
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    pub advertise: Option<String>,
    /// Create a new single-member group if the data directory is empty. Otherwise a coordinator
    /// with an empty directory waits to join a group (`evoring cluster add`).
    #[arg(long)]
    pub create: bool,
    /// Read and write the Raft log only up to this format version, so an upgrade can be rolled
    /// back.
    #[arg(long, value_name = "N", value_parser = record_version)]
    pub hold_version: Option<u16>,
    /// Simulate a newer build that reads one more log format version, to test rolling upgrades.
    #[arg(long, hide = true, conflicts_with = "hold_version")]
    pub test_next_version: bool,
    /// File descriptor of an inherited pipe; the coordinator stops when it reaches EOF.
    #[arg(long, value_name = "N")]
    pub lifeline_fd: Option<u32>,
}

fn address(text: &str) -> Result<String, String> {
    match is_address(text) {
        true => Ok(text.to_owned()),
        false => Err("expected HOST:PORT or [IPV6]:PORT".to_owned()),
    }
}

fn record_version(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(version) if (OLDEST_RECORDS..=NEWEST_RECORDS).contains(&version) => Ok(version),
        _ => Err(format!(
            "expected a record version from {OLDEST_RECORDS} to {NEWEST_RECORDS}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_version_must_be_supported() {
        let parse = |version: u16| {
            let required = "coordinator --dir d --identity i --blobs file:///b --announce a";
            let line = format!("{required} --hold-version {version}");
            Settings::try_parse_from(line.split(' '))
        };
        for version in [OLDEST_RECORDS, NEWEST_RECORDS] {
            assert_eq!(parse(version).unwrap().hold_version, Some(version));
        }
        for version in [OLDEST_RECORDS - 1, NEWEST_RECORDS + 1] {
            let error = parse(version).unwrap_err().to_string();
            let range = format!("from {OLDEST_RECORDS} to {NEWEST_RECORDS}");
            assert!(error.contains(&range), "{error}");
        }
    }
}
