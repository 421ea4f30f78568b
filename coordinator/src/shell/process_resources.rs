//! Sockets and files that a coordinator opens at startup, before it joins a Raft group.

use super::blobs::Blobs;
use super::data_dir::DataDir;
use super::event_file::EventFile;
use super::issuer::Issuer;
use super::job_logs::JobLogs;
use super::member_file::{self, Membership};
use super::metrics::Metrics;
use super::recover::create;
use super::settings::Settings;
use super::{joining, lifeline};
use anyhow::Context as _;
use evoring_protocol::http::{self, HttpServer};
use evoring_protocol::transport::{Identity, Listener};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Sockets, files and shared handles of the coordinator process.
pub(super) struct ProcessResources {
    /// The coordinator's data directory, locked against other processes.
    pub folder: DataDir,
    pub identity: Identity,
    pub issuer: Issuer,
    pub metrics: Arc<Metrics>,
    pub blobs: Blobs,
    pub events: EventFile,
    pub logs: JobLogs,
    pub listener: Listener,
    pub http: HttpServer,
    /// Resolves with the reason when shutdown is requested.
    pub shutdown: oneshot::Receiver<String>,
    /// Address at which peers reach this coordinator.
    pub address: String,
}

impl ProcessResources {
    pub(super) async fn open(settings: &Settings) -> anyhow::Result<Self> {
        let folder = DataDir::open(&settings.dir)?;
        let identity = Identity::load(&settings.identity).with_context(|| {
            format!(
                "cannot load the identity in {}",
                settings.identity.display()
            )
        })?;
        let issuer = Issuer::open(settings.authority.as_deref(), &identity)?;
        let blobs = Blobs::open(&settings.blobs)?;
        let events = EventFile::open(&settings.dir)?;
        let (logs, metrics) = (JobLogs::default(), Arc::new(Metrics::new()?));
        let past = events.all();
        logs.recover(&past);
        metrics.curves.recover(&past);
        let listener = folder.listen(settings.listen, &identity)?;
        let address = own_address(settings.advertise.as_deref(), listener.local_addr())?;
        let own_name = address.rsplit_once(':').map(|(host, _)| host);
        let kept = settings.dir.join("http");
        let pages = http::router(Arc::clone(&metrics));
        let http = HttpServer::start(settings.http, &kept, own_name, pages).await?;
        metrics.set_http_address(http.address());
        let end = lifeline::shutdown_signal(settings.lifeline_fd)?;
        Ok(Self {
            folder,
            identity,
            issuer,
            metrics,
            blobs,
            events,
            logs,
            listener,
            http,
            shutdown: end,
            address,
        })
    }

    /// Returns this coordinator's Raft group and member ID: read from disk, newly created, or
    /// assigned by a leader, which may take indefinitely long. Returns `None` if shutdown is
    /// requested first.
    pub(super) async fn membership(
        &mut self,
        settings: &Settings,
    ) -> anyhow::Result<Option<Membership>> {
        if let Some(own) = member_file::read(&settings.dir)? {
            return Ok(Some(own));
        }
        if settings.create {
            return create(&settings.dir).map(Some);
        }
        let (listen, http) = (self.listener.local_addr(), self.http.address());
        self.folder.announce(&settings.announce, listen, http)?;
        tracing::info!(address = self.address, "waiting to join a group");
        joining::wait(&mut self.listener, &settings.dir, &mut self.shutdown).await
    }
}

/// Returns the address at which peers reach this coordinator.
fn own_address(advertised: Option<&str>, listens: SocketAddr) -> anyhow::Result<String> {
    match advertised {
        Some(address) => Ok(address.to_owned()),
        None if listens.ip().is_unspecified() => anyhow::bail!(
            "cannot advertise the wildcard address {listens}; specify a reachable address with --advertise HOST:PORT"
        ),
        None => Ok(listens.to_string()),
    }
}
