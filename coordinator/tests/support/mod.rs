//! Test support: a real coordinator process, and fake workers that speak the real protocol. Their
//! results are pure functions of the input, so any two runs must agree.

#![allow(dead_code, reason = "the benchmarks use only a part")]

mod agent;

use agent::Agent;
pub use evoring_jobs::fake::JOB;

use evoring_protocol::client::{ClientReply, ClientRequest, JobView};
use evoring_protocol::event::Event;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::transport::{Authority, Connection, Connector, Identity, Role};
use evoring_protocol::version::build_id;
use evoring_protocol::worker::Hello;
use evoring_protocol::{ClusterId, Digest, JobId, SubmissionKey, WorkerId};
use std::io::BufRead as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

/// Upper bound for any wait in these tests.
pub const TIMEOUT: Duration = Duration::from_secs(20);

const THIS_BUILD: &str = env!("CARGO_BIN_EXE_evoring-coordinator");

/// A coordinator process with its temporary directory and CA.
pub struct Cluster {
    pub folder: tempfile::TempDir,
    authority: std::sync::Arc<Authority>,
    /// Name in the coordinator's certificate.
    name: String,
    /// Whether this coordinator creates a new Raft group (`--create`) instead of joining one.
    creates: bool,
    /// Whether the coordinator simulates a newer build (`--test-next-version`), for upgrade tests.
    pub is_next_build: bool,
    child: Option<Child>,
    /// Thread that echoes the process's log and returns it when the process exits.
    log: Option<JoinHandle<String>>,
    /// Size in bytes of the private tmpfs that holds the coordinator's data directory, if any.
    tmpfs_bytes: Option<u64>,
    pub address: SocketAddr,
    pub http: SocketAddr,
}

impl Cluster {
    pub fn start() -> Self {
        Self::start_with(None)
    }

    /// Starts a coordinator whose data directory is a private tmpfs of `bytes` bytes.
    pub fn start_on_tmpfs(bytes: u64) -> Self {
        Self::start_with(Some(bytes))
    }

    /// Returns a `/proc` path to the coordinator's data directory inside its own mount namespace.
    pub fn seen_dir(&self) -> PathBuf {
        let process = self.child.as_ref().unwrap().id();
        PathBuf::from(format!("/proc/{process}/root{}", self.dir().display()))
    }

    fn start_with(tmpfs_bytes: Option<u64>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::create(ClusterId(*b"made-up!"), SystemTime::now()).unwrap();
        Self::start_named("c1", true, authority.into(), folder, tmpfs_bytes)
    }

    /// Runs a coordinator that is expected to exit by itself and waits for it, discarding its log.
    pub fn start_until_end(&mut self) -> std::process::ExitStatus {
        let mut command = self.command();
        self.child = Some(command.stderr(Stdio::null()).spawn().unwrap());
        self.wait_end()
    }

    /// Starts another coordinator of the same cluster, which waits to join the group.
    pub fn start_another(&self, name: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self::start_named(name, false, self.authority.clone(), folder, None)
    }

    fn start_named(
        name: &str,
        creates: bool,
        authority: std::sync::Arc<Authority>,
        folder: tempfile::TempDir,
        tmpfs_bytes: Option<u64>,
    ) -> Self {
        let identity = authority
            .issue(Role::Coordinator, name, SystemTime::now())
            .unwrap();
        identity.save(&folder.path().join("identity")).unwrap();
        let nowhere: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let mut cluster = Self {
            folder,
            authority,
            name: name.to_owned(),
            creates,
            is_next_build: false,
            child: None,
            log: None,
            tmpfs_bytes,
            address: nowhere,
            http: nowhere,
        };
        cluster.start_process();
        cluster
    }

    pub fn dir(&self) -> PathBuf {
        self.folder.path().join("dir")
    }

    pub fn command(&self) -> Command {
        let path = self.folder.path();
        let mut command = match self.tmpfs_bytes {
            None => Command::new(THIS_BUILD),
            Some(bytes) => {
                std::fs::create_dir_all(self.dir()).unwrap();
                let script = format!("mount -t tmpfs -o size={bytes} none \"$0\" && exec \"$@\"");
                let mut command = Command::new("unshare");
                command
                    .args(["--user", "--map-root-user", "--mount", "sh", "-c", &script])
                    .arg(self.dir())
                    .arg(THIS_BUILD);
                command
            }
        };
        command
            .arg("--dir")
            .arg(self.dir())
            .arg("--identity")
            .arg(path.join("identity"))
            .arg("--listen")
            .arg("127.0.0.1:0")
            .arg("--blobs")
            .arg(format!("file://{}", path.join("blobs").display()))
            .arg("--announce")
            .arg(path.join("announce"))
            .args(self.creates.then_some("--create"))
            .args(self.is_next_build.then_some("--test-next-version"))
            .stdin(Stdio::null())
            .stderr(Stdio::piped());
        command
    }

    pub fn start_process(&mut self) {
        let announce = self.folder.path().join("announce");
        let _ = std::fs::remove_file(&announce);
        let mut child = self.command().spawn().unwrap();
        let stderr = child.stderr.take().unwrap();
        let name = self.name.clone();
        self.log = Some(std::thread::spawn(move || {
            let lines = std::io::BufReader::new(stderr).lines();
            let mut log = String::new();
            for line in lines.map_while(Result::ok) {
                println!("{name}: {line}");
                log.push_str(&line);
                log.push('\n');
            }
            log
        }));
        let began = Instant::now();
        let announced: serde_json::Value = loop {
            if let Ok(text) = std::fs::read_to_string(&announce) {
                break serde_json::from_str(&text).unwrap();
            }
            assert!(
                child.try_wait().unwrap().is_none(),
                "the coordinator exited"
            );
            assert!(began.elapsed() < TIMEOUT, "no announcement");
            std::thread::sleep(Duration::from_millis(5));
        };
        assert_eq!(announced["process"], child.id());
        let address: SocketAddr = announced["listen"].as_str().unwrap().parse().unwrap();
        // A restarted coordinator keeps its port, so that its peers find it at once.
        assert!(self.address.port() == 1 || self.address == address);
        self.address = address;
        self.http = announced["http"].as_str().unwrap().parse().unwrap();
        self.child = Some(child);
    }

    /// Returns the PID of the coordinator.
    pub fn process(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Stops asserting that the coordinator listens on the same port after its next restart.
    pub fn forget_address(&mut self) {
        self.address = "127.0.0.1:1".parse().unwrap();
    }

    /// Waits for the coordinator process to exit by itself.
    pub fn wait_end(&mut self) -> std::process::ExitStatus {
        let mut child = self.child.take().unwrap();
        let began = Instant::now();
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return status;
            }
            if began.elapsed() > TIMEOUT {
                child.kill().unwrap();
                panic!("{} did not exit", self.name);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Kills the coordinator process with SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM to the coordinator process and returns its exit status.
    pub fn stop(&mut self) -> std::process::ExitStatus {
        let mut child = self.child.take().unwrap();
        let process = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(process, rustix::process::Signal::TERM).unwrap();
        child.wait().unwrap()
    }

    /// Returns the stderr log of the coordinator process, which must have exited.
    pub fn log(&mut self) -> String {
        self.log.take().unwrap().join().unwrap()
    }

    pub fn identity(&self, role: Role, name: &str) -> Identity {
        self.authority.issue(role, name, SystemTime::now()).unwrap()
    }

    pub async fn connect(&self, role: Role, name: &str) -> Connection {
        let connector = Connector::new(&self.identity(role, name)).unwrap();
        connector
            .connect(self.address, Role::Coordinator)
            .await
            .unwrap()
    }

    pub async fn client(&self) -> Client {
        Client(self.connect(Role::Operator, "tester").await)
    }

    /// Starts a fake worker with one slot.
    pub fn worker(&self, name: &str, incarnation: u64, plan: Plan) -> FakeWorker {
        let connector = Connector::new(&self.identity(Role::Worker, name)).unwrap();
        let agent = Agent::new(WorkerId::new(name).unwrap(), incarnation, plan);
        FakeWorker(tokio::spawn(agent.run(connector, vec![self.address])))
    }

    /// Starts a fake worker with one slot that tries several coordinators.
    pub fn worker_of(&self, name: &str, plan: Plan, addresses: Vec<SocketAddr>) -> FakeWorker {
        let connector = Connector::new(&self.identity(Role::Worker, name)).unwrap();
        let agent = Agent::new(WorkerId::new(name).unwrap(), 1, plan);
        FakeWorker(tokio::spawn(agent.run(connector, addresses)))
    }

    pub fn get(&self, path: &str, host: &str) -> (u16, String) {
        use std::io::{Read as _, Write as _};
        let mut stream = std::net::TcpStream::connect(self.http).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        let status = text.split(' ').nth(1).unwrap().parse().unwrap();
        (status, text)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A test client with one connection to a coordinator.
pub struct Client(pub Connection);

impl Client {
    pub async fn replies(&self, request: ClientRequest) -> Vec<ClientReply> {
        let (mut sender, mut receiver) = self.0.open().await.unwrap();
        sender.send(&request).await.unwrap();
        sender.finish();
        let mut replies = Vec::new();
        while let Some(reply) = receiver.receive::<ClientReply>().await.unwrap() {
            replies.push(reply);
        }
        replies
    }

    pub async fn ask(&self, request: ClientRequest) -> ClientReply {
        let mut replies = self.replies(request).await;
        assert_eq!(replies.len(), 1, "{replies:?}");
        replies.remove(0)
    }

    pub async fn submit(&self, number: u8) -> JobId {
        let request = submission(number, JOB, false);
        match self.ask(request).await {
            ClientReply::Submitted { job, .. } => job,
            other => panic!("{other:?}"),
        }
    }

    pub async fn show(&self, job: JobId) -> JobView {
        match self.ask(ClientRequest::Show { job }).await {
            ClientReply::Job(view) => *view,
            other => panic!("{other:?}"),
        }
    }

    pub async fn events(&self) -> Vec<Event> {
        let mut events = Vec::new();
        for reply in self
            .replies(ClientRequest::Events {
                from: 1,
                follow: false,
                cursor: None,
            })
            .await
        {
            match reply {
                ClientReply::Events { events: page, .. } => events.extend(page),
                other => panic!("{other:?}"),
            }
        }
        events
    }

    pub async fn blob(&self, digest: Digest) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut expected = None;
        for reply in self.replies(ClientRequest::Blob { digest }).await {
            match reply {
                ClientReply::BlobStart { bytes } => expected = Some(bytes),
                ClientReply::BlobChunk(chunk) => bytes.extend(chunk),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(expected, Some(bytes.len() as u64));
        assert_eq!(Digest::of(&bytes), digest);
        bytes
    }

    /// Polls a job's status until it satisfies `condition`; panics on timeout.
    pub async fn wait(
        &self,
        job: JobId,
        what: &str,
        condition: impl Fn(&JobView) -> bool,
    ) -> JobView {
        let began = Instant::now();
        loop {
            let view = self.show(job).await;
            if condition(&view) {
                return view;
            }
            assert!(
                began.elapsed() < TIMEOUT,
                "timed out waiting for: {what}; last view: {view:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

pub fn submission(number: u8, text: &str, refuse_unless_fits: bool) -> ClientRequest {
    ClientRequest::Submit {
        key: SubmissionKey([number; 16]),
        file: "job.toml".to_owned(),
        text: text.to_owned(),
        refuse_unless_fits,
    }
}

/// Returns the handshake message of a fake worker that has no work in progress.
pub fn hello(name: &str) -> Hello {
    Hello {
        build: build_id(),
        worker: WorkerId::new(name).unwrap(),
        incarnation: 1,
        process: 1,
        host: "host".to_owned(),
        slots: 1,
        numerics: NumericsClass("made-up".to_owned()),
        kernels: evoring_jobs::fake::KERNELS.to_vec(),
        metrics: None,
        leases: Vec::new(),
        ranks: Vec::new(),
    }
}

/// Simulated task durations of a fake worker.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Time that the fake worker takes to compute one work item.
    pub item: Duration,
    /// Time that the fake worker takes to run one rank of a distributed training.
    pub training: Duration,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            item: Duration::from_millis(1),
            training: Duration::from_millis(20),
        }
    }
}

/// A running fake worker. Dropping it stops it abruptly, like SIGKILL.
pub struct FakeWorker(tokio::task::JoinHandle<()>);

impl Drop for FakeWorker {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns whether the blob store under `folder` has the blob.
#[allow(dead_code, reason = "used by some of the test binaries")]
pub fn stored(folder: &Path, digest: Digest) -> bool {
    folder.join("blobs").join(digest.blob_path()).exists()
}
