//! A gang on several hosts. The ranks of one host share memory ([`super::shm`]); the first of them also
//! exchanges with the first ranks of the other hosts, over sockets that their agents connect.
//!
//! For a sum, each host adds up the largest subtrees that it holds whole, the hosts exchange these, and each
//! finishes the tree: the same additions in the same order as on one host, so the same bits
//! (`COLLECTIVE-1`). With two hosts of equal size each value travels once in each direction.

use super::barrier::Barrier;
use super::mapping::{as_bytes, as_bytes_mut};
use super::shm::{Settings, Shm};
use super::{Collective, CollectiveError, meeting};
use evoring_protocol::tree::{blocks_of, shards_of};
use std::io::{ErrorKind, Read, Write};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::{Duration, Instant};

/// Longest wait for a socket before the stop flag is looked at.
const SLICE: Duration = Duration::from_millis(50);
/// Bytes that a rank tells its agent: the gang's name, its own host and the other one.
pub const LINK_HEADER: usize = 40;
/// What the agent answers once the other host is there.
pub const LINKED: u8 = 1;
/// What it answers if that cannot be, before the reason.
pub const NOT_LINKED: u8 = 0;
/// Most characters of the reason.
pub const REASON: usize = 500;

/// Which hosts a gang has.
#[derive(Debug, Clone)]
pub struct GangHosts {
    /// Ranks of each, in order.
    pub ranks: Vec<u32>,
    /// Abstract socket of the agent that connects them.
    pub links: String,
}

/// One member of a gang on several hosts.
#[derive(Debug)]
pub struct Hosts {
    local: Shm,
    rank: u32,
    world_size: u32,
    shards: u32,
    /// This host.
    host: usize,
    /// Ranks of each host.
    ranks: Vec<Range<u32>>,
    /// Subtrees that each host holds whole.
    blocks: Vec<Vec<Range<u32>>>,
    /// To the first ranks of the other hosts; only the first of this one has them.
    links: Vec<(usize, UnixStream)>,
    wait: Wait,
}

/// Bounds what is waited for.
#[derive(Debug)]
struct Wait {
    barrier: Barrier,
    timeout: Duration,
}

impl Wait {
    /// Carries out a read or write of a socket that returns every [`SLICE`]; `host` is at its other end.
    fn transfer(
        &self,
        host: usize,
        length: usize,
        mut step: impl FnMut(usize) -> std::io::Result<usize>,
    ) -> Result<(), CollectiveError> {
        let (mut done, mut since) = (0, Instant::now());
        let gone = |why: &str| CollectiveError::Aborted {
            reason: format!("host {host} is gone{why}"),
        };
        while done < length {
            match step(done) {
                Ok(0) => return Err(gone("")),
                Ok(count) => (done, since) = (done + count, Instant::now()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
                {
                    self.barrier.look()?;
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

impl Hosts {
    /// Joins a gang; the first rank of each host waits until those of the others are here.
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
                "rank {rank} of {world_size} with {shards} shards, on hosts with {:?} ranks",
                hosts.ranks
            )));
        };
        let of_host = |ranks: &Range<u32>| {
            let shards_of = |rank| shards_of(rank, world_size, shards);
            blocks_of(shards_of(ranks.start).start..shards_of(ranks.end - 1).end)
        };
        let local = Shm::join(&Settings {
            rank: rank - ranks[host].start,
            world_size: ranks[host].len() as u32,
            first_rank: ranks[host].start,
            secret: meeting::of_host(&settings.secret, host as u32),
            ..settings.clone()
        })?;
        let wait = Wait {
            barrier: local.barrier_of(),
            timeout: settings.join_time,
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

    /// Whether this rank speaks for its host.
    fn is_first(&self) -> bool {
        self.rank == self.ranks[self.host].start
    }

    fn connect(
        &self,
        secret: &meeting::Secret,
        links: &str,
    ) -> Result<Vec<(usize, UnixStream)>, CollectiveError> {
        let what = "connect to the agent that links hosts";
        let address = SocketAddr::from_abstract_name(links).map_err(CollectiveError::io(what))?;
        let others = (0..self.ranks.len()).filter(|host| *host != self.host);
        let link = |host: usize| {
            let stream = UnixStream::connect_addr(&address).map_err(CollectiveError::io(what))?;
            stream
                .set_read_timeout(Some(SLICE))
                .and_then(|()| stream.set_write_timeout(Some(SLICE)))
                .map_err(CollectiveError::io(what))?;
            let mut header = meeting::link_name(secret).0.to_vec();
            header.extend((self.host as u32).to_le_bytes());
            header.extend((host as u32).to_le_bytes());
            self.wait.send(host, &stream, &header)?;
            let mut answer = [0];
            self.wait.receive(host, &stream, &mut answer)?;
            if answer != [LINKED] {
                let mut reason = Vec::new();
                // What is cut off says enough.
                let _ = (&stream).take(4 * REASON as u64).read_to_end(&mut reason);
                let reason = format!("host {host}: {}", String::from_utf8_lossy(&reason));
                return Err(CollectiveError::Aborted { reason });
            }
            Ok((host, stream))
        };
        others.map(link).collect()
    }

    /// Gives `own` to all other hosts while their values come into `others`, by host.
    fn exchange(
        links: &[(usize, UnixStream)],
        wait: &Wait,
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
                        "host {host} entered operation {got:#x}, this one {operation:#x}"
                    )));
                }
                others[*host]
                    .iter_mut()
                    .try_for_each(|values| wait.receive(*host, link, as_bytes_mut(values)))
            });
            if received.is_err() {
                // Whoever still sends would wait for somebody who reads no more.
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

/// One word for an operation and its length, which all hosts must agree on.
fn word(operation: u8, length: usize) -> u64 {
    (u64::from(operation) << 56) | (length as u64 & ((1 << 56) - 1))
}

impl Collective for Hosts {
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
        self.local.sum_blocks(&self.blocks[self.host])?;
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
            let word = word(1, length);
            let exchanged = Self::exchange(&self.links, &self.wait, word, &own, &mut by_host);
            exchanged.map_err(|error| self.local.fail(error))?;
        }
        self.local.sum_of_blocks(&all)
    }

    fn all_gather(&mut self, own: &[f32], all: &mut [f32]) -> Result<(), CollectiveError> {
        let length = own.len();
        if length.checked_mul(self.world_size as usize) != Some(all.len()) {
            let message = format!("gather {length} values of each rank into {}", all.len());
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
            let word = word(2, length);
            let exchanged = Self::exchange(&self.links, &self.wait, word, &[part], &mut by_host);
            exchanged.map_err(|error| self.local.fail(error))?;
        }
        self.local.broadcast(0, all)
    }

    fn broadcast(&mut self, root: u32, values: &mut [f32]) -> Result<(), CollectiveError> {
        let Some(from) = self.ranks.iter().position(|ranks| ranks.contains(&root)) else {
            let message = format!("broadcast from rank {root} of {}", self.world_size);
            return Err(self.local.fail(CollectiveError::Refused(message)));
        };
        if from == self.host {
            self.local
                .broadcast(root - self.ranks[from].start, values)?;
        }
        if self.is_first() {
            let word = word(3, values.len());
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
