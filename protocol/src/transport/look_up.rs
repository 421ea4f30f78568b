//! Hostname resolution.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

/// Timeout for a DNS lookup.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of addresses used per name, since each costs a connection attempt.
const MAX_ADDRESSES: usize = 4;

/// Resolves `HOST:PORT` to at most four addresses. Names under `.localhost` fall back to loopback
/// (RFC 6761, §6.3) unless the resolver knows them, as it does between containers. Must be called
/// inside a tokio runtime.
///
/// # Errors
/// Returns an error if the name does not resolve within two seconds.
pub async fn look_up(name: &str) -> std::io::Result<Vec<SocketAddr>> {
    let found = match tokio::time::timeout(TIMEOUT, tokio::net::lookup_host(name)).await {
        Ok(found) => found.map(|found| found.take(MAX_ADDRESSES).collect()),
        Err(_) => Err(std::io::ErrorKind::TimedOut.into()),
    };
    found.or_else(|error| localhost_fallback(name).map_or(Err(error), |address| Ok(vec![address])))
}

fn localhost_fallback(name: &str) -> Option<SocketAddr> {
    let (host, port) = name.rsplit_once(':')?;
    let is_here = host.to_ascii_lowercase().ends_with(".localhost");
    Some((Ipv4Addr::LOCALHOST, port.parse().ok()?).into()).filter(|_| is_here)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names under `.localhost` fall back to loopback without DNS, and other names do not.
    #[test]
    fn localhost_is_here() {
        let here = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 7401)));
        assert_eq!(localhost_fallback("coordinator1.localhost:7401"), here);
        for name in ["localhost.example:1", "coordinator1:7401", "a.localhost"] {
            assert_eq!(localhost_fallback(name), None, "{name}");
        }
    }
}
