//! Floods the leader of three real coordinator processes with 2,000 unauthenticated connections per
//! second, and measures its memory use and the latency of other clients' reads and writes.

#[path = "../../../coordinator/tests/support/mod.rs"]
mod support;

use crate::cluster::percentile;
use evoring_protocol::client::{ClientReply, ClientRequest, ClusterView, MemberRole};
use evoring_protocol::transport::{Connector, Identity, Role};
use evoring_protocol::worker::{CONNECT_TIMEOUT_MS, RECONNECT_MS};
use evoring_protocol::{ClusterId, JobId, RequestKey};
use rustix::thread::{CpuSet, sched_setaffinity};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use support::{Client, Cluster};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::time::{interval, sleep};

/// Connection attempts started per millisecond.
const ATTEMPTS_PER_MS: u64 = 2;
const CALM: Duration = Duration::from_secs(20);
const FLOOD: Duration = Duration::from_secs(60);
/// Maximum concurrent handshakes of the flood. Further attempts are skipped and not counted.
const MAX_HANDSHAKES: usize = 1_000;
/// Number of workers that connect simultaneously from one address, as behind NAT after a leader
/// change.
const WORKERS: usize = 1_000;
/// Cluster ID, which the attacker is assumed to know.
const CLUSTER: ClusterId = ClusterId(*b"made-up!");

async fn view(client: &Client) -> ClusterView {
    match client.ask(ClientRequest::Cluster).await {
        ClientReply::Cluster(view) => *view,
        other => panic!("{other:?}"),
    }
}

async fn group() -> (Vec<Cluster>, Client) {
    let mut all = vec![Cluster::start()];
    let client = all[0].client().await;
    for number in 2..=3 {
        let name = format!("c{number}");
        let next = all[0].start_another(&name);
        let address = next.address.to_string();
        let added = client.ask(ClientRequest::AddMember { name, address }).await;
        assert!(
            matches!(added, ClientReply::MemberAdded { .. }),
            "{added:?}"
        );
        let votes = |view: ClusterView| {
            let members = view.members.iter();
            let votes = |role| matches!(role, MemberRole::Leader | MemberRole::Voter);
            members.filter(|member| votes(member.role)).count()
        };
        while votes(view(&client).await) < number {
            sleep(Duration::from_millis(20)).await;
        }
        all.push(next);
    }
    (all, client)
}

/// Returns the p99 latency of a client's reads and writes in milliseconds.
async fn waits(client: &Client, job: JobId, time: Duration) -> (f64, f64) {
    let (mut questions, mut changes) = (Vec::new(), Vec::new());
    let began = Instant::now();
    while began.elapsed() < time {
        let asked = Instant::now();
        client.show(job).await;
        questions.push(asked.elapsed().as_secs_f64() * 1e3);
        let (key, value) = ("number".to_owned(), changes.len().to_string());
        let asked = Instant::now();
        let request = RequestKey((changes.len() as u128).to_le_bytes());
        let changed = client
            .ask(ClientRequest::Label {
                job,
                key,
                value,
                request,
            })
            .await;
        assert!(matches!(changed, ClientReply::Done), "{changed:?}");
        changes.push(asked.elapsed().as_secs_f64() * 1e3);
        sleep(Duration::from_millis(5)).await;
    }
    (percentile(&mut questions, 99), percentile(&mut changes, 99))
}

/// Accepts any server certificate, to minimize the attacker's own cost.
#[derive(Debug)]
struct AnyServer(Vec<SignatureScheme>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}

fn strangers() -> quinn::ClientConfig {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let verifier = AnyServer(algorithms.supported_schemes());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    tls.alpn_protocols = vec![format!("evoring-join/1/{CLUSTER}").into_bytes()];
    let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    quinn::ClientConfig::new(Arc::new(tls))
}

/// Connects and disconnects until `is_over` is set. Returns the number of attempts and of completed
/// handshakes.
async fn flood(address: SocketAddr, is_over: &AtomicBool) -> (u64, u64) {
    let mut begun = 0;
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(strangers());
    let open = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    let connected = Arc::new(AtomicU64::new(0));
    let mut ticks = interval(Duration::from_millis(1));
    while !is_over.load(Ordering::Relaxed) {
        ticks.tick().await;
        for _ in 0..ATTEMPTS_PER_MS {
            let Ok(permit) = Arc::clone(&open).try_acquire_owned() else {
                continue;
            };
            let name = format!("{CLUSTER}.evoring");
            let connecting = endpoint.connect(address, &name).unwrap();
            begun += 1;
            let connected = Arc::clone(&connected);
            tokio::spawn(async move {
                let outcome = connecting.await;
                connected.fetch_add(u64::from(outcome.is_ok()), Ordering::Relaxed);
                drop(permit);
            });
        }
    }
    (begun, connected.load(Ordering::Relaxed))
}

/// Returns the seconds until all `identities` are connected, when they start simultaneously and
/// retry like workers.
async fn connect_all(address: SocketAddr, identities: Vec<Identity>) -> f64 {
    let connectors = identities.iter().map(Connector::new);
    let connectors: Vec<Connector> = connectors.map(Result::unwrap).collect();
    let began = Instant::now();
    let connect = async |connector: Connector| {
        let within = Duration::from_millis(CONNECT_TIMEOUT_MS);
        loop {
            let connecting = connector.connect_timeout(within, address, Role::Coordinator);
            match connecting.await {
                Ok(connection) => return connection,
                Err(_) => sleep(Duration::from_millis(RECONNECT_MS)).await,
            }
        }
    };
    let connections = futures::future::join_all(connectors.into_iter().map(connect)).await;
    let took = began.elapsed().as_secs_f64();
    drop(connections);
    took
}

/// Pins this thread, and the threads and processes that it spawns, to one core.
fn pin_to_core(core: usize) {
    let mut cores = CpuSet::new();
    cores.set(core);
    sched_setaffinity(None, &cores).unwrap();
}

fn runtime() -> Runtime {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.unwrap()
}

/// Returns the current and peak resident memory of a process in MB.
fn memory(process: u32) -> (f64, f64) {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let of = |name: &str| {
        let line = status.lines().find(|line| line.starts_with(name)).unwrap();
        let kilobytes = line.split_whitespace().nth(1).unwrap();
        kilobytes.parse::<f64>().unwrap() / 1e3
    };
    (of("VmRSS"), of("VmHWM"))
}

async fn measure_all() -> Value {
    let (all, client) = group().await;
    let job = client.submit(1).await;
    let calm = waits(&client, job, CALM).await;
    let (before, _) = memory(all[0].process());
    let term = view(&client).await.term;
    let is_over = Arc::new(AtomicBool::new(false));
    let (address, end) = (all[0].address, Arc::clone(&is_over));
    let strangers = std::thread::spawn(move || {
        pin_to_core(1);
        runtime().block_on(flood(address, &end))
    });
    let flooded = waits(&client, job, FLOOD).await;
    is_over.store(true, Ordering::Relaxed);
    let (begun, connected) = strangers.join().unwrap();
    let (_, most) = memory(all[0].process());
    // Read the term now, because this connection times out while the thread waits for the workers.
    let changes = view(&client).await.term - term;
    let names = (0..WORKERS).map(|number| format!("w{number}"));
    let identities = names.map(|name| all[0].identity(Role::Worker, &name));
    let identities = identities.collect();
    let workers = std::thread::spawn(move || {
        pin_to_core(1);
        runtime().block_on(connect_all(address, identities))
    });
    json!({
        "handshakes/s": begun / FLOOD.as_secs(), "let in": connected / FLOOD.as_secs(),
        "MB more": most - before,
        "s, 1,000 workers of one address connect": workers.join().unwrap(),
        "changes of leader": changes,
        "ms, p99 of questions, calm": calm.0, "flooded": flooded.0,
        "ms, p99 of changes, calm": calm.1, "changes, flooded": flooded.1,
    })
}

/// Runs the benchmark with the coordinators on one core and the flood on another, as if on separate
/// machines.
pub fn measure() -> Value {
    pin_to_core(0);
    runtime().block_on(measure_all())
}
