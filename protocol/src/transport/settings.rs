//! Transport limits and timeouts. Quinn's defaults target the open internet: 65,536 pending
//! handshakes, 100 MiB of early data, and an unlimited connection window.

use quinn::{IdleTimeout, TransportConfig, VarInt};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

/// Version of the transport layer (names, greeting, close codes), included in the ALPN protocol
/// name. Messages are versioned separately in [`crate::version`].
pub(super) const TRANSPORT_VERSION: u8 = 1;

/// Time without any packet after which a connection is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between the client's keep-alive packets. Their acknowledgments also prove that the
/// server is alive.
pub const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Timeout for establishing a connection, including certificate checks on both sides.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces [`IDLE_TIMEOUT`] for connections that can fail over. A frozen coordinator is abandoned
/// after this time; one that only stalled briefly is found again.
pub const FAILOVER_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`KEEP_ALIVE`] for connections that can fail over. Tolerates two lost packets.
const FAILOVER_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Delay before a connection attempt to the next address starts in parallel.
pub(super) const CONNECT_STAGGER: Duration =
    Duration::from_millis(crate::worker::CONNECT_STAGGER_MS);
/// Maximum time to wait for a connection's close notification to reach the peer.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Flow-control window per stream. Larger windows can break the connection on lossy paths, because
/// Quinn buffers at most 1,024 out-of-order fragments per stream.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Flow-control window per connection and direction. It bounds the unread data that a peer can make
/// us buffer.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Maximum number of concurrent streams per peer; `open` waits beyond that.
const MAX_STREAMS: u32 = 64;
/// Buffer size for out-of-order handshake data. Our certificates are under 1,000 bytes.
const HANDSHAKE_BYTES: usize = 16 << 10;
/// Initial round-trip time estimate, which determines when a lost first packet is retransmitted.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// Maximum number of concurrent handshakes. Above half of this, clients must validate their address
/// first.
pub(super) const MAX_HANDSHAKES: usize = 256;
/// Maximum number of concurrent handshakes per validated address; further ones wait.
pub(super) const MAX_HANDSHAKES_PER_ADDRESS: usize = 64;
/// Maximum number of connections with a missing or rejected certificate per address and
/// [`UNAUTHENTICATED_WINDOW`].
pub(super) const MAX_UNAUTHENTICATED: usize = 10;
/// Rate-limit window for unauthenticated connections. An address over the limit is blocked for the
/// rest of the window, because each handshake costs about 0.25 ms, as much as a legitimate one.
pub(super) const UNAUTHENTICATED_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of incoming connections waiting for a handshake slot.
const PENDING_HANDSHAKES: usize = 1024;
/// Buffer size per incoming connection that is waiting for its handshake.
const PENDING_BYTES: u64 = 16 << 10;
/// Total buffer size for all waiting incoming connections.
const PENDING_BYTES_TOTAL: u64 = 4 << 20;
/// Maximum number of connections per listener: enough for 10,000 workers plus clients.
pub(super) const MAX_CONNECTIONS: usize = 16_384;
/// Requested size of the kernel's send and receive buffers for a socket.
const SOCKET_BYTES: usize = 4 << 20;
/// Capacity of the queue of established connections waiting for `accept`.
pub(super) const ACCEPTED_QUEUE: usize = 64;

/// Binds a UDP socket with enlarged buffers. A burst from a few hundred peers, or from one sending
/// gradients, overflows the default of 208 KiB, and Quinn is slow to detect the loss. The kernel
/// may grant less (`net.core.rmem_max`), which only affects performance.
pub(super) fn socket(address: SocketAddr) -> io::Result<UdpSocket> {
    use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_send_buffer_size};
    let socket = UdpSocket::bind(address)?;
    let _ = set_socket_recv_buffer_size(&socket, SOCKET_BYTES);
    let _ = set_socket_send_buffer_size(&socket, SOCKET_BYTES);
    Ok(socket)
}

/// Returns the server's QUIC transport config, which lets clients open no unidirectional streams.
pub(super) fn listening() -> TransportConfig {
    common(0)
}

/// Returns the client's transport config.
pub(super) fn connecting() -> TransportConfig {
    let mut config = common(1);
    config.keep_alive_interval(Some(KEEP_ALIVE));
    config
}

/// Returns the transport config of a client that can fail over to another server.
pub(super) fn connecting_with_failover() -> TransportConfig {
    let mut config = connecting();
    let idle = VarInt::from_u32(FAILOVER_IDLE_TIMEOUT.as_millis() as u32);
    config
        .keep_alive_interval(Some(FAILOVER_KEEP_ALIVE))
        .max_idle_timeout(Some(IdleTimeout::from(idle)));
    config
}

fn common(one_way_streams: u32) -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(MAX_STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(one_way_streams))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(
            IDLE_TIMEOUT.as_millis() as u32,
        ))))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(u64::from(CONNECTION_WINDOW_BYTES))
        .crypto_buffer_size(HANDSHAKE_BYTES)
        .initial_rtt(INITIAL_RTT)
        .datagram_receive_buffer_size(None)
        .datagram_send_buffer_size(0);
    config
}

/// Applies the limits for incoming connections that have not completed a handshake.
pub(super) fn limit_incoming(config: &mut quinn::ServerConfig) {
    config
        .max_incoming(PENDING_HANDSHAKES)
        .incoming_buffer_size(PENDING_BYTES)
        .incoming_buffer_size_total(PENDING_BYTES_TOTAL);
}
