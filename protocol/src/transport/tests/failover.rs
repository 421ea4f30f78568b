//! Tests of connecting to a service with several addresses.

use super::*;
use crate::transport::{FAILOVER_IDLE_TIMEOUT, IDLE_TIMEOUT};
use std::time::{Duration, Instant};

/// Connect timeout, far longer than any of these tests should take.
const LIMIT: Duration = Duration::from_secs(30);

/// Reserves a UDP port that never responds.
fn silent() -> (std::net::UdpSocket, SocketAddr) {
    let socket = std::net::UdpSocket::bind(ANY_PORT).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Each dead address costs only the stagger delay instead of the full timeout, and the first
/// responsive address wins.
#[tokio::test]
async fn first_responsive_address_wins() {
    let (mut listener, authority) = coordinator();
    let ((_first, first), (_second, second)) = (silent(), silent());
    let connector = Connector::new(&issue(&authority, Role::Worker, "w1")).unwrap();
    let begin = Instant::now();
    let addresses = [first, second, listener.local_addr()];
    let (accepted, connected) = tokio::join!(
        listener.accept(),
        connector.connect_first(LIMIT, &addresses, Role::Coordinator)
    );
    accepted.unwrap().unwrap();
    let connection = connected.unwrap();
    assert_eq!(connection.remote_address(), listener.local_addr());
    assert!(begin.elapsed() < LIMIT / 2, "{:?}", begin.elapsed());
}

/// If none of several server addresses responds, connecting returns one error per address.
#[tokio::test]
async fn every_failure_is_reported() {
    let authority = authority(CLUSTER);
    let connector = Connector::new(&issue(&authority, Role::Worker, "w1")).unwrap();
    let ((_first, first), (_second, second)) = (silent(), silent());
    let limit = Duration::from_millis(20);
    let failures = connector
        .connect_first(limit, &[first, second], Role::Coordinator)
        .await
        .unwrap_err();
    let addresses = failures.iter().map(|failure| match failure {
        TransportError::ConnectTimeout { address, .. } => *address,
        other => panic!("{other}"),
    });
    assert_eq!(addresses.collect::<Vec<_>>(), [first, second]);
    let none = connector
        .connect_first(limit, &[], Role::Coordinator)
        .await
        .unwrap_err();
    assert!(none.is_empty());
}

/// With fast failover, a frozen coordinator is detected before the default idle timeout. The test
/// freezes it by no longer driving its runtime.
#[tokio::test]
async fn frozen_coordinator_times_out() {
    let authority = authority(CLUSTER);
    let identity = issue(&authority, Role::Coordinator, "c1");
    let worker = issue(&authority, Role::Worker, "w1");
    let (address_sender, address) = tokio::sync::oneshot::channel();
    let (freeze, frozen) = tokio::sync::oneshot::channel::<()>();
    let (end, ended) = std::sync::mpsc::channel::<()>();
    let coordinator = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _connection = runtime.block_on(async {
            let mut listener = Listener::bind(ANY_PORT, &identity).unwrap();
            address_sender.send(listener.local_addr()).unwrap();
            let connection = listener.accept().await.unwrap().unwrap();
            frozen.await.unwrap();
            (listener, connection)
        });
        let _ = ended.recv();
    });
    let connector = Connector::new(&worker).unwrap().with_fast_failover();
    let address = address.await.unwrap();
    let connection = connector.connect(address, Role::Coordinator).await.unwrap();
    assert!(!connection.is_closed());
    freeze.send(()).unwrap();
    let lost = tokio::time::timeout(IDLE_TIMEOUT - FAILOVER_IDLE_TIMEOUT, connection.closed());
    let reason = lost
        .await
        .expect("the connection times out early")
        .to_string();
    assert!(reason.contains("idle timeout"), "{reason}");
    assert!(connection.is_closed());
    drop(end);
    coordinator.join().unwrap();
}
