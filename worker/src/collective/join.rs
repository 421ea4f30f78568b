//! Joining a gang on one host: the first rank creates the shared memory and admits the others.

use super::CollectiveError;
use super::layout::{self, Layout};
use super::mapping::Header;
use super::rendezvous::{self, HELLO_BYTES, PROOF_BYTES};
use super::shm::Settings;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::io::Errno;
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Socket poll timeout while joining a gang, after which the stop flag is checked.
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 50_000_000,
};
/// Delay between attempts to bind or connect to the rendezvous socket.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Timeout for a new connection at the gang's rendezvous socket to authenticate.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Unauthenticated connections allowed at the rendezvous socket, beyond the expected ranks.
const MAX_PENDING_CONNECTIONS: usize = 64;

/// A gang's shared memory and this rank's connections. The first rank is connected to all others,
/// and every other rank only to the first.
#[derive(Debug)]
pub struct GangMemory {
    /// The memfd that backs the shared memory.
    pub file: OwnedFd,
    /// Mapped header of the shared memory.
    pub header: Header,
    /// Sockets to other ranks on this host, each with the peer's rank.
    pub connections: Vec<(u32, UnixStream)>,
}

/// Ends the wait for a gang's ranks to join on a timeout or a stop request.
struct JoinDeadline<'a> {
    settings: &'a Settings,
    begin: Instant,
}

impl JoinDeadline<'_> {
    fn check(&self, what: &str) -> Result<(), CollectiveError> {
        if self.settings.stop.load(Ordering::Acquire) {
            return Err(CollectiveError::Aborted {
                reason: "stop requested".to_owned(),
            });
        }
        let waited = self.begin.elapsed();
        if waited >= self.settings.join_timeout {
            return Err(CollectiveError::TimedOut {
                what: what.to_owned(),
                waited,
            });
        }
        Ok(())
    }
}

/// Joins a gang on this host: rank 0 creates the shared memory, and the others receive it.
pub fn join(settings: &Settings, layout: &Layout) -> Result<GangMemory, CollectiveError> {
    let waiting = JoinDeadline {
        settings,
        begin: Instant::now(),
    };
    if settings.rank > 0 {
        return join_first_rank(&waiting, layout);
    }
    let (file, header) = create(layout)?;
    let connections = if layout.world_size > 1 {
        admit_members(&waiting, &file)?
    } else {
        Vec::new()
    };
    Ok(GangMemory {
        file,
        header,
        connections,
    })
}

/// Creates the shared memory and seals its size, so that no member's access can fault.
fn create(layout: &Layout) -> Result<(OwnedFd, Header), CollectiveError> {
    let what = "create the gang's shared memory";
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file =
        rustix::fs::memfd_create("evoring-gang", flags).map_err(CollectiveError::io(what))?;
    rustix::fs::ftruncate(&file, layout.bytes() as u64).map_err(CollectiveError::io(what))?;
    let seals = SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL;
    rustix::fs::fcntl_add_seals(&file, seals).map_err(CollectiveError::io(what))?;
    let header = Header::map(&file, layout)?;
    for (index, value) in header_words(layout) {
        header.word(index).store(value, Ordering::Release);
    }
    Ok((file, header))
}

/// Returns the `(index, value)` pairs that record the buffer layout in the shared-memory header.
fn header_words(layout: &Layout) -> [(usize, u32); 5] {
    [
        (layout::WORD_MAGIC, layout::MAGIC),
        (layout::WORD_WORLD_SIZE, layout.world_size),
        (layout::WORD_SHARDS, layout.shards),
        (layout::WORD_LENGTH, layout.length as u32),
        (layout::WORD_LENGTH + 1, (layout.length as u64 >> 32) as u32),
    ]
}

/// Accepts connections on rank 0 until all other local ranks have authenticated and joined.
fn admit_members(
    waiting: &JoinDeadline<'_>,
    file: &OwnedFd,
) -> Result<Vec<(u32, UnixStream)>, CollectiveError> {
    let listener = listen(waiting)?;
    let mut listener = MemberListener {
        listener,
        pending: Vec::new(),
        members: Vec::new(),
    };
    let others = waiting.settings.world_size as usize - 1;
    while listener.members.len() < others {
        let present: Vec<u32> = listener.members.iter().map(|(rank, _)| *rank).collect();
        waiting.check(&format!(
            "{} other ranks; ranks {present:?} have joined",
            others
        ))?;
        listener.wait()?;
        listener.accept(others + MAX_PENDING_CONNECTIONS)?;
        listener.authenticate(waiting.settings, file);
        if let Some(rank) = listener.disconnected_rank() {
            return Err(CollectiveError::Aborted {
                reason: format!("rank {rank} disconnected"),
            });
        }
    }
    listener.members.sort_unstable_by_key(|(rank, _)| *rank);
    Ok(listener.members)
}

fn listen(waiting: &JoinDeadline<'_>) -> Result<UnixListener, CollectiveError> {
    let address = rendezvous::address(&waiting.settings.secret)?;
    let what = "bind the gang's rendezvous socket";
    loop {
        match UnixListener::bind_addr(&address) {
            Ok(listener) => {
                listener
                    .set_nonblocking(true)
                    .map_err(CollectiveError::io(what))?;
                return Ok(listener);
            }
            // An earlier process of this rank may still be exiting.
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                waiting.check("the gang's rendezvous socket to be free")?
            }
            Err(error) => return Err(CollectiveError::io(what)(error)),
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

/// Rank 0's rendezvous socket, with its unauthenticated connections and joined ranks.
struct MemberListener {
    listener: UnixListener,
    pending: Vec<PendingConnection>,
    members: Vec<(u32, UnixStream)>,
}

/// A connection that has not authenticated yet.
struct PendingConnection {
    stream: UnixStream,
    since: Instant,
    hello: [u8; HELLO_BYTES],
    filled: usize,
}

impl MemberListener {
    /// Waits up to [`POLL_INTERVAL`] for activity on the rendezvous socket or its connections.
    fn wait(&self) -> Result<(), CollectiveError> {
        let strangers = self.pending.iter().map(|stranger| &stranger.stream);
        let streams = strangers.chain(self.members.iter().map(|(_, stream)| stream));
        let mut files = vec![PollFd::new(&self.listener, PollFlags::IN)];
        files.extend(streams.map(|stream| PollFd::new(stream, PollFlags::IN)));
        match poll(&mut files, Some(&POLL_INTERVAL)) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(CollectiveError::io("wait for the gang's members")(error)),
        }
    }

    fn accept(&mut self, most: usize) -> Result<(), CollectiveError> {
        let what = "accept a connection from a rank";
        while self.pending.len() < most {
            match self.listener.accept() {
                Ok((stream, _)) => {
                    stream
                        .set_nonblocking(true)
                        .map_err(CollectiveError::io(what))?;
                    let since = Instant::now();
                    self.pending.push(PendingConnection {
                        stream,
                        since,
                        hello: [0; HELLO_BYTES],
                        filled: 0,
                    });
                }
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
                {
                    break;
                }
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => return Err(CollectiveError::io(what)(error)),
            }
        }
        Ok(())
    }

    /// Reads handshakes, admits authenticated ranks that have not joined yet, and closes invalid or
    /// timed-out connections.
    fn authenticate(&mut self, settings: &Settings, file: &OwnedFd) {
        for mut stranger in std::mem::take(&mut self.pending) {
            match stranger.read() {
                Ok(false) if stranger.since.elapsed() < HELLO_TIMEOUT => {
                    self.pending.push(stranger)
                }
                Ok(true) => {
                    let rank = rendezvous::read_hello(&settings.secret, &stranger.hello);
                    let is_missing = |rank: &u32| {
                        (1..settings.world_size).contains(rank)
                            && self.members.iter().all(|(here, _)| here != rank)
                    };
                    if let Some(rank) = rank.filter(is_missing)
                        && rendezvous::send_reply(&stranger.stream, &settings.secret, file.as_fd())
                            .is_ok()
                    {
                        self.members.push((rank, stranger.stream));
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns a rank that joined the gang and has since disconnected, if any.
    fn disconnected_rank(&self) -> Option<u32> {
        let is_gone = |(_, stream): &&(u32, UnixStream)| {
            let mut files = [PollFd::new(stream, PollFlags::IN)];
            poll(
                &mut files,
                Some(&Timespec {
                    tv_sec: 0,
                    tv_nsec: 0,
                }),
            )
            .is_ok_and(|ready| ready > 0)
        };
        // Members send nothing after their hello, so a readable socket means EOF.
        self.members.iter().find(is_gone).map(|(rank, _)| *rank)
    }
}

impl PendingConnection {
    /// Reads the available bytes and returns whether the joining rank's handshake is complete.
    fn read(&mut self) -> std::io::Result<bool> {
        while self.filled < HELLO_BYTES {
            match self.stream.read(&mut self.hello[self.filled..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.filled += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

fn join_first_rank(
    waiting: &JoinDeadline<'_>,
    layout: &Layout,
) -> Result<GangMemory, CollectiveError> {
    let (secret, rank) = (&waiting.settings.secret, waiting.settings.rank);
    let mut stream = connect(waiting)?;
    stream
        .write_all(&rendezvous::hello(secret, rank))
        .map_err(CollectiveError::io("send a hello to the gang's first rank"))?;
    let file = receive(waiting, &stream)?;
    let header = check(&file, layout)?;
    Ok(GangMemory {
        file,
        header,
        connections: vec![(0, stream)],
    })
}

fn connect(waiting: &JoinDeadline<'_>) -> Result<UnixStream, CollectiveError> {
    let address = rendezvous::address(&waiting.settings.secret)?;
    loop {
        match UnixStream::connect_addr(&address) {
            Ok(stream) => return Ok(stream),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::ConnectionRefused
                        | ErrorKind::NotFound
                        | ErrorKind::Interrupted
                        | ErrorKind::WouldBlock
                ) =>
            {
                waiting.check("the gang's first rank")?;
            }
            Err(error) => {
                return Err(CollectiveError::io("connect to the gang's first rank")(
                    error,
                ));
            }
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

/// Receives the gang's shared-memory descriptor and verifies that its sender knows the secret.
fn receive(waiting: &JoinDeadline<'_>, stream: &UnixStream) -> Result<OwnedFd, CollectiveError> {
    let what = "receive the gang's shared memory";
    let (mut proof, mut filled, mut file) = ([0; PROOF_BYTES], 0, None);
    while filled < PROOF_BYTES {
        waiting.check("the first rank's reply")?;
        let mut files = [PollFd::new(stream, PollFlags::IN)];
        match poll(&mut files, Some(&POLL_INTERVAL)) {
            Ok(0) | Err(Errno::INTR) => continue,
            Ok(_) => {}
            Err(error) => return Err(CollectiveError::io(what)(error)),
        }
        let received = rendezvous::receive_reply(stream, &mut proof[filled..])
            .map_err(CollectiveError::io(what))?;
        let Some((count, sent)) = received else {
            let reason = "rank 0 disconnected or rejected this rank".to_owned();
            return Err(CollectiveError::Aborted { reason });
        };
        filled += count;
        file = file.or(sent);
    }
    if !rendezvous::constant_time_eq(
        &proof,
        &rendezvous::first_rank_proof(&waiting.settings.secret),
    ) {
        return Err(CollectiveError::Refused(
            "the process at the gang's rendezvous socket failed to authenticate".to_owned(),
        ));
    }
    file.ok_or_else(|| CollectiveError::Refused("the first rank sent no shared memory".to_owned()))
}

/// Verifies that the shared memory has the expected layout and returns its header.
fn check(file: &OwnedFd, layout: &Layout) -> Result<Header, CollectiveError> {
    let what = "inspect the gang's shared memory";
    let bytes = rustix::fs::fstat(file)
        .map_err(CollectiveError::io(what))?
        .st_size;
    let seals = rustix::fs::fcntl_get_seals(file).map_err(CollectiveError::io(what))?;
    if usize::try_from(bytes).ok() != Some(layout.bytes()) || !seals.contains(SealFlags::SHRINK) {
        let message = format!(
            "the gang's shared memory has {bytes} bytes: expected {} for {layout}",
            layout.bytes()
        );
        return Err(CollectiveError::Refused(message));
    }
    let header = Header::map(file, layout)?;
    match header_words(layout)
        .iter()
        .find(|(index, value)| header.word(*index).load(Ordering::Acquire) != *value)
    {
        None => Ok(header),
        Some((index, expected)) => {
            let got = header.word(*index).load(Ordering::Acquire);
            let message = format!(
                "the gang's header: word {index} is {got}, expected {expected} for {layout}"
            );
            Err(CollectiveError::Refused(message))
        }
    }
}
