//! Multi-host collectives. Ranks on one host use shared memory ([`super::shm`]), and each host's
//! first rank exchanges data with the other hosts' first ranks over sockets that their agents
//! relay.
//!
//! For an all-reduce, each host reduces the largest subtrees that it holds completely, the hosts
//! exchange these partial sums, and each finishes the tree. The additions and their order are the
//! same as on one host, so the result is bit-identical (`COLLECTIVE-1`). With two equal hosts, each
//! value is sent once in each direction.

use super::barrier::Barrier;
use super::mapping::{as_bytes, as_bytes_mut};
use super::shm::{Settings, ShmCollective};
use super::{Collective, CollectiveError, rendezvous};
use evoring_protocol::tree::{blocks_of, shards_of};
use std::io::{ErrorKind, Read, Write};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::{Duration, Instant};

/// Timeout of one socket read or write between hosts, after which the stop flag is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Size in bytes of a rank's request for a connection to another host: the gang's ID and the local
/// and remote host indices.
pub const LINK_HEADER_BYTES: usize = 40;
/// Agent's reply byte to a rank: the connection to the other host is established.
pub const LINKED: u8 = 1;
/// Agent's reply byte to a rank: connecting to the other host failed, and the reason follows.
pub const NOT_LINKED: u8 = 0;
/// Maximum characters in the agent's explanation of a failed connection to another host.
pub const MAX_REASON_CHARS: usize = 500;

/// Topology of a multi-host gang.
#[derive(Debug, Clone)]
pub struct GangHosts {
    /// Number of ranks on each host, in rank order.
    pub ranks: Vec<u32>,
    /// Name of the abstract socket at which the local agent relays connections to other hosts.
    pub links: String,
}

/// One rank's handle to a multi-host gang.
#[derive(Debug)]
pub struct MultiHostCollective {
    local: ShmCollective,
    rank: u32,
    world_size: u32,
    shards: u32,
    /// Index of this host among the gang's hosts.
    host: usize,
    /// Rank range of each host.
    ranks: Vec<Range<u32>>,
    /// For each host, the shard ranges that form whole subtrees of the all-reduce summation tree.
    blocks: Vec<Vec<Range<u32>>>,
    /// Sockets to the other hosts' first ranks. Empty unless this is its host's first rank.
    links: Vec<(usize, UnixStream)>,
    wait: LinkIo,
}

/// Socket I/O between hosts that fails on a timeout or when the gang is aborted.
#[derive(Debug)]
struct LinkIo {
    barrier: Barrier,
    timeout: Duration,
}

impl LinkIo {
    /// Repeats `step`, a socket read or write that returns at least every [`POLL_INTERVAL`], until `length`
    /// bytes have been exchanged with `host`.
    fn transfer(
        &self,
        host: usize,
        length: usize,
        mut step: impl FnMut(usize) -> std::io::Result<usize>,
    ) -> Result<(), CollectiveError> {
        let (mut done, mut since) = (0, Instant::now());
        let gone = |why: &str| CollectiveError::Aborted {
            reason: format!("host {host} disconnected{why}"),
        };
        while done < length {
            match step(done) {
                Ok(0) => return Err(gone("")),
                Ok(count) => (done, since) = (done + count, Instant::now()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
                {
                    self.barrier.check_aborted()?;
                    if since.elapsed() >= self.timeout {
                        let (what, waited) = (format!("host {host}"), since.elapsed());
                        return Err(CollectiveError::TimedOut { what, waited });
                    }
                }
                Err(error) => return Err(gone(&format!(": {error}"))),
            }
        }
        Ok(())
    }

    fn send(&self, host: usize, mut to: &UnixStream, bytes: &[u8]) -> Result<(), CollectiveError> {
        self.transfer(host, bytes.len(), |done| to.write(&bytes[done..]))
    }

    fn receive(
        &self,
        host: usize,
        mut from: &UnixStream,
        bytes: &mut [u8],
    ) -> Result<(), CollectiveError> {
        self.transfer(host, bytes.len(), |done| from.read(&mut bytes[done..]))
    }
}

impl MultiHostCollective {
    /// Joins a gang. The first rank of each host blocks until it is linked to all other hosts.
    pub fn join(settings: &Settings, hosts: &GangHosts) -> Result<Self, CollectiveError> {
        let (rank, world_size, shards) = (settings.rank, settings.world_size, settings.shards);
        let mut ranks: Vec<Range<u32>> = Vec::new();
        for count in &hosts.ranks {
            let start = ranks.last().map_or(0, |before| before.end);
            ranks.push(start..start.saturating_add(*count));
        }
        let host = ranks.iter().position(|ranks| ranks.contains(&rank));
        let all = ranks.last().map_or(0, |last| last.end);
        let Some(host) = host.filter(|_| all == world_size && world_size <= shards) else {
            return Err(CollectiveError::Refused(format!(
                "invalid gang: rank {rank} of {world_size} with {shards} shards, on hosts with {:?} ranks",
                hosts.ranks
            )));
        };
        let of_host = |ranks: &Range<u32>| {
            let shards_of = |rank| shards_of(rank, world_size, shards);
            blocks_of(shards_of(ranks.start).start..shards_of(ranks.end - 1).end)
        };
        let local = ShmCollective::join(&Settings {
            rank: rank - ranks[host].start,
            world_size: ranks[host].len() as u32,
            first_rank: ranks[host].start,
            secret: rendezvous::host_secret(&settings.secret, host as u32),
            ..settings.clone()
        })?;
        let wait = LinkIo {
            barrier: local.barrier_handle(),
            timeout: settings.join_timeout,
        };
        let mut gang = Self {
            rank,
            world_size,
            shards,
            host,
            blocks: ranks.iter().map(of_host).collect(),
            ranks,
            links: Vec::new(),
            wait,
            local,
        };
        if gang.is_first() {
            gang.links = gang
                .connect(&settings.secret, &hosts.links)
                .map_err(|error| gang.local.fail(error))?;
        }
        gang.wait.timeout = settings.timeout;
        Ok(gang)
    }

    /// Returns whether this is its host's first rank, which handles inter-host communication.
    fn is_first(&self) -> bool {
        self.rank == self.ranks[self.host].start
    }

    fn connect(
        &self,
        secret: &rendezvous::Secret,
        links: &str,
    ) -> Result<Vec<(usize, UnixStream)>, CollectiveError> {
        let what = "connect to the agent's link socket";
        let address = SocketAddr::from_abstract_name(links).map_err(CollectiveError::io(what))?;
        let others = (0..self.ranks.len()).filter(|host| *host != self.host);
        let link = |host: usize| {
            let stream = UnixStream::connect_addr(&address).map_err(CollectiveError::io(what))?;
            stream
                .set_read_timeout(Some(POLL_INTERVAL))
                .and_then(|()| stream.set_write_timeout(Some(POLL_INTERVAL)))
                .map_err(CollectiveError::io(what))?;
            let mut header = rendezvous::link_name(secret).0.to_vec();
            header.extend((self.host as u32).to_le_bytes());
            header.extend((host as u32).to_le_bytes());
            self.wait.send(host, &stream, &header)?;
            let mut answer = [0];
            self.wait.receive(host, &stream, &mut answer)?;
            if answer != [LINKED] {
                let mut reason = Vec::new();
                // A truncated reason is good enough.
                let _ = (&stream)
                    .take(4 * MAX_REASON_CHARS as u64)
                    .read_to_end(&mut reason);
                let reason = format!("host {host}: {}", String::from_utf8_lossy(&reason));
                return Err(CollectiveError::Aborted { reason });
            }
            Ok((host, stream))
        };
        others.map(link).collect()
    }

    /// Sends `own` to all other hosts while receiving their values into `others`, indexed by host.
    fn exchange(
        links: &[(usize, UnixStream)],
        wait: &LinkIo,
        operation: u64,
        own: &[&[f32]],
        others: &mut [Vec<&mut [f32]>],
    ) -> Result<(), CollectiveError> {
        let send = |host: usize, link: &UnixStream| {
            wait.send(host, link, &operation.to_le_bytes())?;
            own.iter()
                .try_for_each(|values| wait.send(host, link, as_bytes(values)))
        };
        std::thread::scope(|scope| {
            let sending: Vec<_> = links
                .iter()
                .map(|(host, link)| scope.spawn(move || send(*host, link)))
                .collect();
            let received = links.iter().try_for_each(|(host, link)| {
                let mut word = [0; 8];
                wait.receive(*host, link, &mut word)?;
                let got = u64::from_le_bytes(word);
                if got != operation {
                    return Err(CollectiveError::Refused(format!(
                        "collective mismatch: host {host} entered operation {got:#x}, this host {operation:#x}"
                    )));
                }
                others[*host]
                    .iter_mut()
                    .try_for_each(|values| wait.receive(*host, link, as_bytes_mut(values)))
            });
            if received.is_err() {
                // Unblock the sender threads, whose peers may have stopped reading.
                for (_, link) in links {
                    let _ = link.shutdown(std::net::Shutdown::Both);
                }
            }
            let sent = sending.into_iter().map(|thread| match thread.join() {
                Ok(sent) => sent,
                Err(panic) => std::panic::resume_unwind(panic),
            });
            received.and(sent.fold(Ok(()), Result::and))
        })
    }
}

/// Packs a collective's type and length into a tag that hosts compare to detect mismatched calls.
fn operation_tag(operation: u8, length: usize) -> u64 {
    (u64::from(operation) << 56) | (length as u64 & ((1 << 56) - 1))
}

impl Collective for MultiHostCollective {
    fn rank(&self) -> u32 {
        self.rank
    }

    fn world_size(&self) -> u32 {
        self.world_size
    }

    fn shards(&self) -> Range<u32> {
        shards_of(self.rank, self.world_size, self.shards)
    }

    fn shard_buffer(&mut self, shard: u32) -> &mut [f32] {
        let own = self.shards();
        assert!(
            own.contains(&shard),
            "shard {shard}: rank {} holds {own:?}",
            self.rank
        );
        self.local.buffers(&[shard]).remove(0)
    }

    fn all_reduce(&mut self) -> Result<&[f32], CollectiveError> {
        self.local.reduce_local_blocks(&self.blocks[self.host])?;
        let all: Vec<Range<u32>> = self.blocks.concat();
        if self.is_first() {
            let starts: Vec<u32> = all.iter().map(|block| block.start).collect();
            let mut buffers = self.local.buffers(&starts).into_iter();
            let length = buffers.as_slice().first().map_or(0, |buffer| buffer.len());
            let mut by_host: Vec<Vec<&mut [f32]>> = self
                .blocks
                .iter()
                .map(|blocks| buffers.by_ref().take(blocks.len()).collect())
                .collect();
            let own = std::mem::take(&mut by_host[self.host]);
            let own: Vec<&[f32]> = own.iter().map(|buffer| &**buffer).collect();
            let word = operation_tag(1, length);
            let exchanged = Self::exchange(&self.links, &self.wait, word, &own, &mut by_host);
            exchanged.map_err(|error| self.local.fail(error))?;
        }
        self.local.reduce_all_blocks(&all)
    }

    fn all_gather(&mut self, own: &[f32], all: &mut [f32]) -> Result<(), CollectiveError> {
        let length = own.len();
        if length.checked_mul(self.world_size as usize) != Some(all.len()) {
            let message = format!(
                "all-gather of {length} values per rank does not match the output length {}",
                all.len()
            );
            return Err(self.local.fail(CollectiveError::Refused(message)));
        }
        let mut rest = &mut *all;
        let mut by_host: Vec<Vec<&mut [f32]>> = Vec::new();
        for ranks in &self.ranks {
            let (part, behind) = rest.split_at_mut(ranks.len() * length);
            by_host.push(vec![part]);
            rest = behind;
        }
        let mut parts = std::mem::take(&mut by_host[self.host]);
        let part = parts.remove(0);
        self.local.all_gather(own, part)?;
        if self.is_first() {
            let word = operation_tag(2, length);
            let exchanged = Self::exchange(&self.links, &self.wait, word, &[part], &mut by_host);
            exchanged.map_err(|error| self.local.fail(error))?;
        }
        self.local.broadcast(0, all)
    }

    fn broadcast(&mut self, root: u32, values: &mut [f32]) -> Result<(), CollectiveError> {
        let Some(from) = self.ranks.iter().position(|ranks| ranks.contains(&root)) else {
            let message = format!(
                "invalid broadcast root {root} for world size {}",
                self.world_size
            );
            return Err(self.local.fail(CollectiveError::Refused(message)));
        };
        if from == self.host {
            self.local
                .broadcast(root - self.ranks[from].start, values)?;
        }
        if self.is_first() {
            let word = operation_tag(3, values.len());
            let mut by_host: Vec<Vec<&mut [f32]>> = self.ranks.iter().map(|_| Vec::new()).collect();
            let exchanged = if from == self.host {
                Self::exchange(&self.links, &self.wait, word, &[values], &mut by_host)
            } else {
                by_host[from].push(&mut *values);
                Self::exchange(&self.links, &self.wait, word, &[], &mut by_host)
            };
            exchanged.map_err(|error| self.local.fail(error))?;
        }
        match from == self.host {
            true => Ok(()),
            false => self.local.broadcast(0, values),
        }
    }

    fn barrier(&mut self) -> Result<(), CollectiveError> {
        self.all_gather(&[], &mut [])
    }
}
