//! The shared HTTP server, which only accepts requests whose `Host` header names this machine, and
//! the read-only endpoints of coordinators and agents: `/metrics`, `/healthz`, `/readyz` and `/sd`.

use crate::saved_address;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Router, serve};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Response body for requests with an unrecognized `Host` header.
const UNKNOWN_HOST: &str =
    "unknown Host: use an IP address, localhost, or this machine's hostname\n";

/// Provider of the data behind a process's metrics, health and readiness endpoints.
pub trait Monitoring: Send + Sync + 'static {
    /// Returns all metrics in the Prometheus text format.
    fn metrics(&self) -> String;

    /// Runs the liveness check (`/healthz`).
    ///
    /// # Errors
    /// Returns a human-readable reason if the process is unhealthy.
    fn health(&self) -> Result<(), String> {
        Ok(())
    }

    /// Runs the readiness check (`/readyz`).
    ///
    /// # Errors
    /// Returns a human-readable reason if the process is not ready.
    fn readiness(&self) -> Result<(), String>;

    /// Returns scrape targets in the format of Prometheus' `http_sd_configs`, or `None` if this
    /// process does not provide service discovery.
    fn targets(&self) -> Option<String> {
        None
    }
}

/// Creates the router for the monitoring endpoints.
pub fn router(pages: Arc<impl Monitoring>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(health))
        .route("/readyz", get(readiness))
        .route("/sd", get(targets))
        .with_state(pages as Arc<dyn Monitoring>)
}

/// Returns the address at which a local client reaches a server bound to `address`: a wildcard IP
/// becomes loopback.
pub fn local_connect_address(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    address
}

/// Error for an HTTP server that cannot bind its address.
#[derive(Debug, thiserror::Error)]
#[error("--http {address}: cannot bind this address; use port 0 to pick a free port")]
pub struct BindError {
    /// Address that could not be bound.
    pub address: SocketAddr,
    /// Underlying I/O error.
    pub source: std::io::Error,
}

/// A running HTTP server, which stops when dropped.
#[derive(Debug)]
pub struct HttpServer {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl HttpServer {
    /// Starts serving `router` at `address`.
    ///
    /// Port 0 reuses the port recorded in the file `kept`, so that Prometheus finds the process
    /// again after a restart, and falls back to a free port. `own_name` is this machine's hostname,
    /// if it has one.
    ///
    /// # Errors
    /// Returns an error if the address cannot be bound.
    pub async fn start(
        address: SocketAddr,
        kept: &Path,
        own_name: Option<&str>,
        router: Router,
    ) -> Result<Self, BindError> {
        let error = |source| BindError { address, source };
        let last = match saved_address::load(kept, address) {
            Some(last) => TcpListener::bind(last).await.ok(),
            None => None,
        };
        let listener = match last {
            Some(listener) => listener,
            None => TcpListener::bind(address).await.map_err(error)?,
        };
        let address = listener.local_addr().map_err(error)?;
        // If saving fails, the next start just picks another port.
        let _ = saved_address::save(kept, address);
        let own_name: Option<Arc<str>> = own_name.map(Arc::from);
        let router = router.layer(middleware::from_fn_with_state(own_name, known_host));
        let task = tokio::spawn(async move {
            // `serve` retries after socket errors and never returns.
            let _ = serve(listener, router).await;
        });
        Ok(Self { address, task })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn metrics(State(pages): State<Arc<dyn Monitoring>>) -> Response {
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], pages.metrics()).into_response()
}

async fn health(State(pages): State<Arc<dyn Monitoring>>) -> Response {
    page(pages.health())
}

async fn readiness(State(pages): State<Arc<dyn Monitoring>>) -> Response {
    page(pages.readiness())
}

async fn targets(State(pages): State<Arc<dyn Monitoring>>) -> Response {
    match pages.targets() {
        Some(targets) => ([(header::CONTENT_TYPE, "application/json")], targets).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn page(outcome: Result<(), String>) -> Response {
    match outcome {
        Ok(()) => "ok\n".into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

/// Middleware that rejects requests with a foreign `Host` header, to prevent DNS rebinding.
async fn known_host(
    State(own_name): State<Option<Arc<str>>>,
    request: Request,
    next: Next,
) -> Response {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    if is_known(host, own_name.as_deref()) {
        next.run(request).await
    } else {
        (StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST).into_response()
    }
}

/// Returns whether a `Host` header (with or without a port) is safe from DNS rebinding: an IP
/// address, this machine's hostname, or a name without a dot (`localhost`, a container name), which
/// public DNS cannot resolve.
fn is_known(host: &str, own_name: Option<&str>) -> bool {
    let is_address = |text: &str| text.parse::<IpAddr>().is_ok();
    if host.parse::<SocketAddr>().is_ok() || is_address(host) {
        return true;
    }
    let (name, port) = host.rsplit_once(':').unwrap_or((host, "0"));
    let bracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let in_names = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_local = !name.is_empty() && name.bytes().all(in_names);
    let is_own = own_name.is_some_and(|own| own.eq_ignore_ascii_case(name));
    bracketed.is_some_and(is_address) || ((is_local || is_own) && port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    // IP addresses and local hostnames are accepted; other names that public DNS can resolve are
    // rejected.
    #[test]
    fn only_known_hosts() {
        for host in [
            "localhost",
            "localhost:9000",
            "127.0.0.1",
            "127.0.0.1:80",
            "[::1]:80",
            "[::1]",
            "10.0.0.1:80",
            "coordinator1:9464",
            "gpu1.lab.example:9464",
            "GPU1.lab.example",
        ] {
            assert!(is_known(host, Some("gpu1.lab.example")), "{host}");
        }
        for host in [
            "",
            ":80",
            "evil.example",
            "evil.example:9000",
            "localhost.evil.example",
            "localhost:port",
            "127.0.0.1.evil:1",
            "[evil]",
            "evil.",
            "gpu2.lab.example",
        ] {
            assert!(!is_known(host, Some("gpu1.lab.example")), "{host}");
        }
    }
}
