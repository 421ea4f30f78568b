//! Scrape targets for Prometheus `http_sd_configs`: this coordinator, its peers and, on the leader,
//! the workers.

use crate::leader::CoordinatorCore;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Time in ms for which a lost worker stays a scrape target, so that Prometheus sees it go down.
const LOST_WORKER_LISTED_MS: u64 = 600_000;

/// One scrape target. Its `instance` label is stable across address changes.
#[derive(Debug, Serialize)]
struct Target<'a> {
    targets: [String; 1],
    labels: BTreeMap<&'static str, &'a str>,
}

impl<'a> Target<'a> {
    fn new(job: &'static str, name: &'a str, address: String) -> Self {
        Self {
            targets: [address],
            labels: BTreeMap::from([("job", job), ("instance", name)]),
        }
    }
}

/// Returns whether a Prometheus server that fetches its targets from `http` can reach the metrics
/// address `worker`. Loopback addresses count only for local servers.
fn is_reachable(http: SocketAddr, worker: SocketAddr) -> bool {
    http.ip().is_loopback() || !(worker.ip().is_loopback() || worker.ip().is_unspecified())
}

/// Returns the host part of `HOST:PORT`.
fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns all scrape targets as JSON. `http` is this coordinator's metrics address. Peers on other
/// hosts are assumed to use the same port, and peers on this host to list themselves.
pub(super) fn targets(leader: &CoordinatorCore, http: SocketAddr, now_ms: u64) -> String {
    let members = leader.state().members();
    let own = members.get(&leader.id());
    let own_host = own.map(|own| host(&own.address));
    let mut all = Vec::new();
    for (id, member) in members {
        let is_own = *id == leader.id();
        let elsewhere = host(&member.address);
        if is_own || Some(elsewhere) != own_host && !http.ip().is_loopback() {
            let address = match is_own && !http.ip().is_unspecified() {
                true => http.to_string(),
                false => format!("{elsewhere}:{}", http.port()),
            };
            all.push(Target::new("evoring-coordinator", &member.name, address));
        }
    }
    let workers = leader.scheduler().into_iter().flat_map(|all| all.workers());
    for (name, worker) in workers {
        let is_there =
            worker.connection.is_some() || now_ms < worker.last_seen_ms + LOST_WORKER_LISTED_MS;
        if let Some(address) = worker
            .metrics
            .filter(|address| is_there && is_reachable(http, *address))
        {
            let address = address.to_string();
            all.push(Target::new("evoring-worker", name.as_str(), address));
        }
    }
    serde_json::to_string(&all).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The Prometheus target list omits loopback addresses if it is served to other hosts.
    #[test]
    fn loopback_is_for_this_machine() {
        for (http, worker, expected) in [
            ("127.0.0.1:1", "127.0.0.1:2", true),
            ("0.0.0.0:1", "127.0.0.1:2", false),
            ("0.0.0.0:1", "0.0.0.0:2", false),
            ("0.0.0.0:1", "10.0.0.7:2", true),
            ("[::]:1", "[::1]:2", false),
        ] {
            let [from, to] = [http, worker].map(|text| text.parse().unwrap());
            assert_eq!(is_reachable(from, to), expected, "{http} {worker}");
        }
    }
}
