//! Tests of which peers are accepted, and of the errors for rejected ones.

use super::*;
use crate::client::{ClientReply, ClientRequest};
use crate::join::{JoinReply, JoinRequest, Secret, Token};
use crate::transport::{AUTHORITY_LIFETIME, CONNECT_TIMEOUT, JoinClient, renew, tls};
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

/// For every client role, both sides see the other's role, name and cluster.
#[tokio::test]
async fn both_sides_know_each_other() {
    let (mut listener, authority) = coordinator();
    for role in Role::ALL {
        let identity = issue(&authority, role, "x");
        let (accepted, connected) = attempt(&mut listener, &identity).await;
        let (accepted, connected) = (accepted.unwrap(), connected.unwrap());
        assert_eq!(accepted.peer(), identity.peer());
        assert_eq!(
            (connected.peer().role, connected.peer().name.as_str()),
            (Role::Coordinator, "c1")
        );
        assert_eq!(connected.peer().cluster, CLUSTER);
        assert_eq!(connected.remote_address(), listener.local_addr());
    }
}

/// Renewal keeps the existing key, and a listener presents the renewed certificate.
#[tokio::test]
async fn certificates_are_renewed() {
    let (mut listener, authority) = coordinator();
    let folder = tempfile::tempdir().unwrap();
    let old = issue(&authority, Role::Worker, "w1");
    old.save(folder.path()).unwrap();
    let mut own = Listener::bind(ANY_PORT, &old).unwrap();
    let (accepted, connected) = attempt(&mut listener, &old).await;
    let (accepted, connected) = (accepted.unwrap(), connected.unwrap());
    let answer = async {
        let (mut sender, mut receiver) = accepted.accept().await.unwrap();
        let Some(ClientRequest::Renew { public_key }) = receiver.receive().await.unwrap() else {
            panic!("expected a request for a certificate");
        };
        let now = std::time::SystemTime::now();
        let signed = authority.certify(Role::Worker, "w1", &public_key, now);
        let reply = ClientReply::Certificate(signed.unwrap());
        sender.send(&reply).await.unwrap();
        sender.finish_and_wait().await.unwrap();
    };
    let (renewed, ()) = tokio::join!(renew(&connected, folder.path()), answer);
    let renewed = renewed.unwrap();
    let kept = Identity::load(folder.path()).unwrap();
    assert_eq!(kept.key_pem(), old.key_pem());
    assert_ne!(kept.chain().unwrap(), old.chain().unwrap());
    own.renew(&renewed).unwrap();
    let connector = Connector::new(&issue(&authority, Role::Worker, "w2")).unwrap();
    let address = own.local_addr();
    let (shown, _other) = tokio::join!(connector.connect(address, Role::Worker), own.accept());
    let shown = shown.unwrap();
    let chain = shown.inner().peer_identity().unwrap();
    let chain = chain
        .downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>()
        .unwrap();
    assert_eq!(chain[0], kept.chain().unwrap()[0]);
}

/// A certificate of another cluster is rejected, with an explanatory error on both sides.
#[tokio::test]
async fn other_cluster_is_rejected() {
    let (mut listener, _) = coordinator();
    let foreigner = issue(&authority(OTHER_CLUSTER), Role::Worker, "w1");
    let (accepted, connected) = attempt(&mut listener, &foreigner).await;
    let (accepted, connected) = (accepted.unwrap_err(), connected.unwrap_err());
    assert!(!connected.can_retry());
    assert_eq!(
        connected.to_string(),
        format!(
            "the coordinator at {} refused this certificate: it belongs to another cluster ({OTHER_CLUSTER}); use an identity issued by the cluster that runs there",
            listener.local_addr()
        )
    );
    let sentence = accepted.to_string();
    assert!(sentence.starts_with("refused 127.0.0.1:"), "{sentence}");
    assert!(
        sentence.ends_with(&format!(
            ": its certificate belongs to another cluster, this one is {CLUSTER}; it must use an identity issued by this cluster"
        )),
        "{sentence}"
    );
}

/// A different CA with the same cluster ID is not trusted. Each side rejects it independently of
/// the other.
#[tokio::test]
async fn same_cluster_id_with_other_ca_is_rejected() {
    let (mut listener, real) = coordinator();
    let fake = authority(CLUSTER);

    // The connector does not trust the listener.
    let (accepted, connected) = attempt(&mut listener, &issue(&fake, Role::Worker, "w1")).await;
    let (accepted, connected) = (accepted.unwrap_err(), connected.unwrap_err());
    assert!(
        matches!(connected, TransportError::ForeignServer { .. }),
        "{connected}"
    );
    assert!(
        matches!(accepted, TransportError::ForeignClient { .. }),
        "{accepted}"
    );

    // The connector trusts the listener; its own certificate is the fake one.
    let fake = issue(&fake, Role::Worker, "w1");
    let mixed = Identity::from_pem(
        fake.certificate_pem,
        fake.key_pem,
        issue(&real, Role::Worker, "w1").authority_pem,
    )
    .unwrap();
    let (accepted, connected) = attempt(&mut listener, &mixed).await;
    let (accepted, connected) = (accepted.unwrap_err(), connected.unwrap_err());
    assert!(
        matches!(connected, TransportError::OtherCluster { .. }),
        "{connected}"
    );
    assert!(
        matches!(accepted, TransportError::ForeignClient { .. }),
        "{accepted}"
    );
}

/// A raw Quinn client without a certificate is disconnected, and the listener reports why.
#[tokio::test]
async fn no_certificate_no_connection() {
    let (mut listener, authority) = coordinator();
    let identity = issue(&authority, Role::Worker, "w1");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.authority().unwrap()).unwrap();
    let mut config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::ring::default_provider().into(),
    )
    .with_protocol_versions(&[&rustls::version::TLS13])
    .unwrap()
    .with_root_certificates(roots)
    .with_no_client_auth();
    config.alpn_protocols = vec![format!("evoring/1/{CLUSTER}").into_bytes()];
    let config = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
    let endpoint = quinn::Endpoint::client(ANY_PORT).unwrap();
    let connecting = endpoint
        .connect_with(
            quinn::ClientConfig::new(Arc::new(config)),
            listener.local_addr(),
            &format!("{CLUSTER}.evoring"),
        )
        .unwrap();
    let (accepted, ended) = tokio::join!(listener.accept(), async {
        // The client's handshake completes before the server notices the missing certificate.
        match connecting.await {
            Ok(connection) => connection.closed().await,
            Err(error) => error,
        }
    });
    let accepted = accepted.unwrap().unwrap_err();
    assert!(
        matches!(accepted, TransportError::NoCertificate { .. }),
        "{accepted}"
    );
    assert!(
        matches!(&ended, quinn::ConnectionError::ApplicationClosed(close) if *close.reason == *b"it presented no certificate"),
        "{ended}"
    );
}

/// A valid token yields a certificate for the requested name. The client rejects a server whose CA
/// differs from the token's, even with the same cluster ID. Workers do not accept join requests.
#[tokio::test]
async fn join_token_pins_the_ca() {
    let (mut listener, authority) = coordinator();
    let addresses = [listener.local_addr()];
    let token = |authority: &Authority| Token {
        cluster: CLUSTER,
        authority: issue(authority, Role::Viewer, "x")
            .authority_digest()
            .unwrap(),
        secret: Secret([7; 16]),
    };
    let newcomer = JoinClient::new(&token(&authority)).unwrap();
    let admit = async {
        let connection = listener.accept().await.unwrap().unwrap();
        assert_eq!(connection.peer().role, Role::Unauthenticated);
        let (mut sender, mut receiver) = connection.accept().await.unwrap();
        let request: JoinRequest = receiver.receive().await.unwrap().unwrap();
        assert_eq!(request.secret, Secret([7; 16]));
        let now = SystemTime::now();
        let certificate = authority.certify(request.role, &request.name, &request.public_key, now);
        let reply = JoinReply::Joined {
            certificate: certificate.unwrap(),
            coordinators: Vec::new(),
            authority_key: None,
        };
        sender.send(&reply).await.unwrap();
        sender.finish_and_wait().await.unwrap();
    };
    let (reply, ()) = tokio::join!(newcomer.join(&addresses, Role::Worker, "w9"), admit);
    let JoinReply::Joined { certificate, .. } = reply.unwrap() else {
        panic!("not joined")
    };
    newcomer
        .identity(certificate.clone(), Role::Worker, "w8")
        .unwrap_err();
    let identity = newcomer.identity(certificate, Role::Worker, "w9").unwrap();
    let (accepted, connected) = attempt(&mut listener, &identity).await;
    assert_eq!(accepted.unwrap().peer().name, "w9");
    connected.unwrap();

    let fake = JoinClient::new(&token(&super::authority(CLUSTER))).unwrap();
    let asking = fake.join(&addresses, Role::Worker, "w9");
    let (refused, _) = tokio::join!(asking, listener.accept());
    let error = refused.unwrap_err().remove(0);
    assert!(
        matches!(error, TransportError::ForeignServer { .. }),
        "{error}"
    );

    let mut worker = Listener::bind(ANY_PORT, &identity).unwrap();
    let addresses = [worker.local_addr()];
    let asking = newcomer.join(&addresses, Role::Worker, "w7");
    let (refused, _) = tokio::join!(asking, worker.accept());
    refused.unwrap_err();
}

/// A worker is rejected when a coordinator is expected, although its certificate is valid.
#[tokio::test]
async fn another_role_is_refused() {
    let authority = authority(CLUSTER);
    let mut listener = Listener::bind(ANY_PORT, &issue(&authority, Role::Worker, "w1")).unwrap();
    let address = listener.local_addr();
    let client = issue(&authority, Role::Submitter, "me");
    let (_accepted, connected) = attempt(&mut listener, &client).await;
    assert_eq!(
        connected.unwrap_err().to_string(),
        format!("the process at {address} is a worker: expected a coordinator; check the address")
    );
}

/// Expired certificates are rejected, and both sides report whose certificate it was.
#[tokio::test]
async fn expired_certificates_are_refused() {
    let authority = authority(CLUSTER);
    let long_ago = SystemTime::now() - 2 * AUTHORITY_LIFETIME;
    let good = issue(&authority, Role::Coordinator, "c1");
    let old = authority.issue(Role::Coordinator, "c2", long_ago).unwrap();

    let mut listener = Listener::bind(ANY_PORT, &good).unwrap();
    let (accepted, connected) = attempt(&mut listener, &old).await;
    let (accepted, connected) = (
        accepted.unwrap_err().to_string(),
        connected.unwrap_err().to_string(),
    );
    assert!(
        connected.contains("this process's certificate has expired"),
        "{connected}"
    );
    assert!(
        accepted.contains("the peer's certificate has expired"),
        "{accepted}"
    );

    let mut listener = Listener::bind(ANY_PORT, &old).unwrap();
    let (accepted, connected) = attempt(&mut listener, &good).await;
    let (accepted, connected) = (
        accepted.unwrap_err().to_string(),
        connected.unwrap_err().to_string(),
    );
    assert!(
        connected.contains("the peer's certificate has expired"),
        "{connected}"
    );
    assert!(
        accepted.contains("this process's certificate has expired"),
        "{accepted}"
    );
}

/// A certificate with the job submitter role cannot be used to accept connections.
#[tokio::test]
async fn submitters_cannot_listen() {
    let identity = issue(&authority(CLUSTER), Role::Submitter, "me");
    let error = Listener::bind(ANY_PORT, &identity).unwrap_err().to_string();
    assert!(
        error.starts_with("the identity of submitter me cannot listen"),
        "{error}"
    );
}

/// The error for a port in use names the port and suggests a fix.
#[tokio::test]
async fn taken_port_is_named() {
    let (listener, authority) = coordinator();
    let address = listener.local_addr();
    let second = issue(&authority, Role::Coordinator, "c2");
    let error = Listener::bind(address, &second).unwrap_err();
    assert!(
        matches!(error, TransportError::AddressInUse { .. }),
        "{error}"
    );
    let expected = format!(
        "UDP port {} of 127.0.0.1 is already in use: stop the process",
        address.port()
    );
    assert!(error.to_string().starts_with(&expected), "{error}");
}

/// Connecting to an unresponsive socket times out with a retryable error.
#[tokio::test]
async fn connect_times_out() {
    let silent = UdpSocket::bind(ANY_PORT).unwrap();
    let identity = issue(&authority(CLUSTER), Role::Worker, "w1");
    let error = Connector::new(&identity)
        .unwrap()
        .connect_timeout(
            Duration::from_millis(100),
            silent.local_addr().unwrap(),
            Role::Coordinator,
        )
        .await
        .unwrap_err();
    assert!(
        matches!(error, TransportError::ConnectTimeout { .. }) && error.can_retry(),
        "{error}"
    );
}

/// A hundred clients that stall after their first packet do not delay the next client. They live in
/// a runtime that only runs while the listener's is blocked, so they never see a response.
#[tokio::test]
async fn stalled_handshakes_do_not_block_others() {
    let (mut listener, authority) = coordinator();
    let address = listener.local_addr();
    let identity = issue(&authority, Role::Worker, "w1");
    let hanging =
        std::thread::scope(|scope| scope.spawn(|| hang(&identity, address)).join().unwrap());
    let begin = std::time::Instant::now();
    let (accepted, connected) = attempt(&mut listener, &identity).await;
    assert_eq!(accepted.unwrap().peer().name, "w1");
    connected.unwrap();
    assert!(begin.elapsed() < CONNECT_TIMEOUT / 2);
    hanging.shutdown_background();
}

/// Starts a hundred QUIC handshakes and stalls each after its first packet.
fn hang(identity: &Identity, address: SocketAddr) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        for _ in 0..100 {
            let endpoint = quinn::Endpoint::client(ANY_PORT).unwrap();
            let connecting = endpoint
                .connect_with(
                    tls::connecting(identity).unwrap(),
                    address,
                    &format!("{CLUSTER}.evoring"),
                )
                .unwrap();
            tokio::spawn(async move { (connecting.await, endpoint) });
            tokio::task::yield_now().await;
        }
    });
    runtime
}

/// After a server dies without closing its connections (its runtime is dropped), a new one with the
/// same address and identity resets them at the next keep-alive, well before the idle timeout, and
/// accepts reconnects.
#[test]
fn restart_is_noticed_before_the_idle_timeout() {
    let authority = authority(CLUSTER);
    let server = issue(&authority, Role::Coordinator, "c1");
    let client = issue(&authority, Role::Worker, "w1");
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let (first_life, rest) = (runtime(), runtime());

    let (address, served) = first_life.block_on(async {
        let mut listener = Listener::bind(ANY_PORT, &server).unwrap();
        let address = listener.local_addr();
        let served = tokio::spawn(async move {
            let _connection = listener.accept().await.unwrap().unwrap();
            std::future::pending::<()>().await;
        });
        (address, served)
    });
    let connection = rest.block_on(connect(&client, address)).unwrap();
    // Dropping a connection notifies its peer, unless the runtime is shut down first.
    first_life.shutdown_background();
    drop(served);

    rest.block_on(async {
        let mut listener = loop {
            match Listener::bind(address, &server) {
                Ok(listener) => break listener,
                // The old socket is closed in the background.
                Err(TransportError::AddressInUse { .. }) => tokio::task::yield_now().await,
                Err(other) => panic!("{other}"),
            }
        };
        let error = connection.closed().await;
        let TransportError::Lost { reason, .. } = &error else {
            panic!("{error}")
        };
        assert_eq!(reason, "reset by peer");
        assert!(error.can_retry());
        let (accepted, connected) = attempt(&mut listener, &client).await;
        accepted.unwrap();
        connected.unwrap();
    });
}

/// Closing a listener sends the reason to all peers and stops accepting.
#[tokio::test]
async fn closing_listener_notifies_peers() {
    let pair = Pair::new().await;
    pair.listener.close("going down for an update").await;
    let error = pair.worker.closed().await;
    assert!(
        error
            .to_string()
            .ends_with("closed the connection: going down for an update"),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .starts_with("coordinator c1 at 127.0.0.1:"),
        "{error}"
    );
}

/// A dropped listener keeps its connections and refuses new ones quickly.
#[tokio::test]
async fn dropped_listener_keeps_its_connections() {
    let (mut listener, authority) = coordinator();
    let address = listener.local_addr();
    let identity = issue(&authority, Role::Worker, "w1");
    let (accepted, connected) = attempt(&mut listener, &identity).await;
    let (accepted, connected) = (accepted.unwrap(), connected.unwrap());
    drop(listener);
    let (mut sender, _) = connected.open().await.unwrap();
    let report = crate::worker::WorkerReport::Heartbeat { executors: vec![7] };
    sender.send(&report).await.unwrap();
    let (_, mut receiver) = accepted.accept().await.unwrap();
    assert_eq!(receiver.receive().await.unwrap(), Some(report));
    let error = connect(&identity, address).await.unwrap_err();
    assert!(
        matches!(error, TransportError::Unreachable { .. }),
        "{error}"
    );
    assert!(error.can_retry());
}
