//! Rendezvous and mutual authentication of a gang's ranks, using a socket name and proofs derived
//! from the roster's secret.
//!
//! The first rank listens on an abstract socket, which disappears with its process. Each other rank
//! sends one hello of [`HELLO_BYTES`] bytes. If its proof is valid, it receives the first rank's
//! proof and the memfd; otherwise the connection is closed. Neither the messages nor the socket
//! name reveal the secret.

use super::CollectiveError;
use evoring_protocol::Digest;
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};

/// Magic bytes that identify the rank rendezvous protocol and its version.
const HELLO_MAGIC: [u8; 4] = *b"EVS1";
/// Size in bytes of a joining rank's handshake: magic bytes, rank and proof of the secret.
pub const HELLO_BYTES: usize = 4 + 4 + PROOF_BYTES;
/// Size of an authentication proof, in bytes.
pub const PROOF_BYTES: usize = 32;

/// Secret with which a gang's ranks find and authenticate each other.
pub type Secret = [u8; 32];

/// Returns the rendezvous address of the gang with this secret.
pub fn address(secret: &Secret) -> Result<SocketAddr, CollectiveError> {
    let name = format!("evoring-gang-{}", derive(b"name", secret, 0));
    SocketAddr::from_abstract_name(name)
        .map_err(CollectiveError::io("build the gang's rendezvous address"))
}

/// Derives from a gang's secret the ID under which agents connect the gang's hosts.
pub fn link_name(secret: &Secret) -> Digest {
    derive(b"links", secret, 0)
}

/// Derives the secret for the ranks on one host of a multi-host gang.
pub fn host_secret(secret: &Secret, host: u32) -> Secret {
    derive(b"host", secret, host).0
}

fn derive(purpose: &[u8], secret: &Secret, rank: u32) -> Digest {
    Digest::of(
        &[
            b"evoring shm ",
            purpose,
            secret.as_slice(),
            &rank.to_le_bytes(),
        ]
        .concat(),
    )
}

/// Builds the handshake with which `rank` proves to rank 0 that it knows the gang's secret.
pub fn hello(secret: &Secret, rank: u32) -> [u8; HELLO_BYTES] {
    let mut bytes = [0; HELLO_BYTES];
    bytes[..4].copy_from_slice(&HELLO_MAGIC);
    bytes[4..8].copy_from_slice(&rank.to_le_bytes());
    bytes[8..].copy_from_slice(&derive(b"member", secret, rank).0);
    bytes
}

/// Verifies a joining rank's handshake and returns its rank, or `None` if authentication fails.
pub fn read_hello(secret: &Secret, bytes: &[u8; HELLO_BYTES]) -> Option<u32> {
    let [_, _, _, _, a, b, c, d, ..] = *bytes;
    let rank = u32::from_le_bytes([a, b, c, d]);
    constant_time_eq(&hello(secret, rank), bytes).then_some(rank)
}

/// Returns the token with which rank 0 proves to joining ranks that it knows the gang's secret.
pub fn first_rank_proof(secret: &Secret) -> [u8; PROOF_BYTES] {
    derive(b"first", secret, 0).0
}

/// Compares two byte strings in constant time.
pub fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len()
        && a.iter()
            .zip(b)
            .fold(0, |differences, (a, b)| differences | (a ^ b))
            == 0
}

/// Sends a joining rank the shared-memory descriptor and rank 0's proof of the gang's secret.
pub fn send_reply(stream: &UnixStream, secret: &Secret, file: BorrowedFd<'_>) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let files = [file];
    control.push(SendAncillaryMessage::ScmRights(&files));
    // A new connection's buffer always has room for these few bytes.
    let sent = sendmsg(
        stream,
        &[IoSlice::new(&first_rank_proof(secret))],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    if sent == PROOF_BYTES {
        Ok(())
    } else {
        Err(Errno::MSGSIZE)
    }
}

/// Receives the available bytes of rank 0's authentication proof, and the shared-memory descriptor
/// if attached. Returns `None` at end of stream.
pub fn receive_reply(
    stream: impl AsFd,
    bytes: &mut [u8],
) -> Result<Option<(usize, Option<OwnedFd>)>, Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        stream,
        &mut [IoSliceMut::new(bytes)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let file = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    Ok((received.bytes > 0).then_some((received.bytes, file)))
}
