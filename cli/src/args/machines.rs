//! Arguments of the commands that manage cluster nodes and access.

use super::{host_and_port, member_name, path};
use clap::{Args, Subcommand};
use evoring_protocol::join::Token;
use evoring_protocol::limits::WORKER_SLOTS;
use evoring_protocol::{Role, WorkerId, file_url};
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

/// Default coordinator port.
pub const PORT: u16 = 7400;

/// Resources, addresses and state directory of this machine.
#[derive(Debug, Args)]
pub struct MachineArgs {
    /// Number of slots (concurrent executors) on this machine [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(WORKER_SLOTS)))]
    pub slots: Option<u32>,
    /// Number of GPU slots; GPUs are shared if there are more slots than GPUs [default: one per
    /// GPU]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=i64::from(WORKER_SLOTS)))]
    pub gpu_slots: Option<u32>,
    /// Do not start a worker on this machine
    #[arg(long, conflicts_with_all = ["slots", "gpu_slots"])]
    pub no_worker: bool,
    /// Advertised address of this machine's coordinator [default: auto-detected, port 7400]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = host_or_port)]
    pub address: Option<String>,
    /// Name of this machine in the cluster [default: host name plus a four-digit suffix]
    #[arg(long, value_parser = machine_name)]
    pub name: Option<String>,
    /// State directory of this machine; existing state is resumed [default:
    /// ${XDG_STATE_HOME:-~/.local/state}/evoring/machine]
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub dir: Option<PathBuf>,
    /// External blob store: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or a
    /// shared directory; must be the same on every coordinator [default: stored on the
    /// coordinators]
    #[arg(long, value_name = "URL", value_parser = blobs)]
    pub blobs: Option<String>,
    /// Metrics and health address of this machine's coordinator; workers use the following ports.
    /// Use 0.0.0.0:9464 for remote access [default: free ports on 127.0.0.1]
    #[arg(long, value_name = "IP:PORT")]
    pub http: Option<SocketAddr>,
    /// Also print the logs of the child processes (for containers and services)
    #[arg(long)]
    pub logs: bool,
    /// Write a systemd unit for this machine, print how to enable it, and exit
    #[arg(long)]
    pub service: bool,
}

/// Arguments of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Options for this machine.
    #[command(flatten)]
    pub machine: MachineArgs,
    /// Also write a ten-year token for each role to DIR/ROLE/token, for containers and machines
    /// that share the directory and join with `--token FILE`
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub tokens: Option<PathBuf>,
}

/// A join token, given directly or as a file path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// A join token given directly on the command line.
    Token(Token),
    /// Path of a token file, which may not exist yet.
    File(PathBuf),
}

impl FromStr for TokenSource {
    type Err = <Token as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.contains('/') {
            true => Ok(Self::File(text.into())),
            false => text.parse().map(Self::Token),
        }
    }
}

/// Arguments of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of any coordinator; not needed when resuming after a restart
    #[arg(value_name = "HOST[:PORT]", value_parser = host_or_port, requires = "token")]
    pub coordinator: Option<String>,
    /// Join token from `evoring init` or `evoring token`, or a file containing it
    #[arg(
        long,
        value_name = "TOKEN|FILE",
        env = "EVORING_TOKEN",
        hide_env_values = true
    )]
    pub token: Option<TokenSource>,
    /// Also run a voting coordinator on this machine (three tolerate one failure)
    #[arg(long = "coordinator")]
    pub is_coordinator: bool,
    /// Options for this machine.
    #[command(flatten)]
    pub machine: MachineArgs,
}

/// Arguments of `leave`.
#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// State directory of this machine [default: ${XDG_STATE_HOME:-~/.local/state}/evoring/machine]
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub dir: Option<PathBuf>,
    /// Leave even if this is the last coordinator, destroying the cluster with its jobs and results
    #[arg(long)]
    pub last: bool,
}

/// Arguments of `health`.
#[derive(Debug, Args)]
pub struct HealthArgs {
    /// State directory of this machine [default: ${XDG_STATE_HOME:-~/.local/state}/evoring/machine]
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub dir: Option<PathBuf>,
}

/// Arguments of `login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Address of any coordinator
    #[arg(value_name = "HOST[:PORT]", value_parser = host_or_port)]
    pub coordinator: String,
    /// Token from `evoring token --role submitter` (or viewer, operator), or a file containing it
    #[arg(
        long,
        value_name = "TOKEN|FILE",
        env = "EVORING_TOKEN",
        hide_env_values = true
    )]
    pub token: TokenSource,
    /// Role that the token was created for
    #[arg(long, default_value = "submitter", value_parser = role)]
    pub role: Role,
    /// Your user name in the cluster [default: host name plus a four-digit suffix]
    #[arg(long, value_parser = member_name)]
    pub name: Option<String>,
}

/// Arguments of `token`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct TokenArgs {
    /// Subcommand to run; without one, a token is created.
    #[command(subcommand)]
    pub command: Option<TokenCommand>,
    /// Role granted by the token: worker, coordinator, submitter, viewer or operator
    #[arg(long, default_value = "worker", value_parser = role)]
    pub role: Role,
    /// Owner of the jobs submitted by users of this token [default: each user's own name]
    #[arg(long, value_name = "NAME", value_parser = member_name)]
    pub owner: Option<String>,
    /// Maximum number of uses [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: Option<u32>,
    /// Lifetime of the token, in hours
    #[arg(long, value_name = "HOURS", default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=24 * 365))]
    pub hours: u64,
}

/// Subcommands of `token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// List valid tokens, without their secrets
    List,
    /// Revoke a token; certificates already issued stay valid
    Revoke {
        /// Token ID (see `evoring token list`), or the token itself
        #[arg(value_name = "ID|TOKEN")]
        token: String,
    },
}

/// Arguments of `revoke`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// Name of the node or user
    #[arg(value_parser = member_name)]
    pub name: String,
    /// Role of the certificate: worker, coordinator, submitter, viewer or operator
    #[arg(long, default_value = "worker", value_parser = role)]
    pub role: Role,
}

/// Arguments of `quota`.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    /// Owner whose quota to set (`evoring quota` lists owners)
    #[arg(value_name = "OWNER", value_parser = member_name, requires = "slots")]
    pub owner: Option<String>,
    /// Number of guaranteed slots, or `none` for an equal share of the remainder
    #[arg(value_name = "SLOTS|none", value_parser = quota)]
    pub slots: Option<Quota>,
}

/// Number of slots guaranteed to an owner; `None` clears the quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota(pub Option<u32>);

fn quota(text: &str) -> Result<Quota, String> {
    match text {
        "none" => Ok(Quota(None)),
        text => text
            .parse()
            .map(|slots| Quota(Some(slots)))
            .map_err(|_| "expected a number of slots, or `none`".to_owned()),
    }
}

/// Arguments of `drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Name of the worker (see `evoring workers`)
    #[arg(value_name = "WORKER", value_parser = member_name)]
    pub worker: String,
    /// Resume scheduling work on the worker
    #[arg(long)]
    pub undo: bool,
    /// Return immediately, without waiting for running work to finish
    #[arg(long)]
    pub no_wait: bool,
}

fn role(text: &str) -> Result<Role, String> {
    Role::from_name(text)
        .ok_or_else(|| "expected worker, coordinator, submitter, viewer or operator".to_owned())
}

/// Parses a machine name, leaving room for the suffix of its GPU worker's ID.
fn machine_name(text: &str) -> Result<String, String> {
    let is_free = !text.ends_with(WorkerId::GPU_SUFFIX);
    match WorkerId::new(&format!("{text}{}", WorkerId::GPU_SUFFIX)) {
        Ok(_) if is_free => Ok(text.to_owned()),
        _ => Err("expected 1 to 58 characters from a-z, 0-9 and `-`, not starting or ending with `-` and not ending with `-gpus`".to_owned()),
    }
}

/// Parses a blob store URL or an absolute directory path.
fn blobs(text: &str) -> Result<String, String> {
    if text.starts_with('/') {
        return Ok(file_url::from_path(text));
    }
    let schemes = ["file:///", "s3://", "gs://", "az://"];
    match schemes.iter().any(|scheme| text.starts_with(scheme)) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "expected an absolute path, or a URL that begins with one of {}",
            schemes.join(", ")
        )),
    }
}

/// Parses an address, adding the default port if none is given.
fn host_or_port(text: &str) -> Result<String, String> {
    if let Ok(address) = text.parse::<Ipv6Addr>() {
        return Ok(SocketAddr::from((address, PORT)).to_string());
    }
    let has_port = match text.rsplit_once(']') {
        Some((_, rest)) => rest.starts_with(':'),
        None => text.contains(':'),
    };
    match has_port {
        true => host_and_port(text),
        false => host_and_port(&format!("{text}:{PORT}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The port is optional for host names, IPv4 addresses and IPv6 addresses.
    #[test]
    fn ports_may_be_left_out() {
        for (text, address) in [
            ("gpu1", "gpu1:7400"),
            ("gpu1:1", "gpu1:1"),
            ("10.0.0.1", "10.0.0.1:7400"),
            ("fd00::1", "[fd00::1]:7400"),
            ("[fd00::1]", "[fd00::1]:7400"),
            ("[fd00::1]:1", "[fd00::1]:1"),
        ] {
            assert_eq!(host_or_port(text), Ok(address.to_owned()));
        }
        for wrong in ["", "gpu1:", "gpu1:x"] {
            host_or_port(wrong).unwrap_err();
        }
    }
}
