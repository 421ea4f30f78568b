//! One node of a multi-node cluster: the state saved by `evoring init` and `evoring join`, and the
//! processes started from it.

use super::binaries::Binaries;
use super::child::ChildSpec;
use super::group::LocalCoordinator;
use super::state_dir::StateDir;
use super::{
    AUTHORITY, CLIENT, GPU_WORKER, HttpAddresses, LocalCluster, gpu_worker, known_cluster, random,
};
use crate::client::{Access, ClusterFile};
use crate::exit::Failure;
use evoring_protocol::ClusterId;
use evoring_protocol::client::is_address;
use evoring_protocol::transport::{Authority, Role, read_small_file};
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Name of the configuration file in the machine's state directory.
const FILE: &str = "machine.json";
/// Maximum size of `machine.json`, in bytes.
const FILE_BYTES: u64 = 64 << 10;
/// Name of a machine's coordinator process, also used for its directory and log file.
const COORDINATOR: &str = "coordinator";
const WORKER: &str = "worker";
/// Maximum number of host name characters in a machine name.
const HOST_NAME: usize = 50;

/// Persistent configuration of a cluster node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Machine {
    /// Name of the machine, shared by its worker and its coordinator.
    pub name: String,
    /// Advertised address of the machine's coordinator, if it has one.
    pub coordinator: Option<String>,
    /// Whether this machine's coordinator created the cluster.
    pub is_first: bool,
    /// Number of CPU slots; 0 means no CPU worker.
    pub slots: u32,
    /// Number of GPU slots, served by a separate worker.
    pub gpus: u32,
    /// Addresses of the cluster's coordinators at the time this machine joined.
    pub others: Vec<String>,
    /// URL of the shared blob store; `None` if each coordinator has its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blobs: Option<String>,
    /// Metrics and health address of the machine's first process; `None` for free loopback ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<SocketAddr>,
}

impl Machine {
    /// Reads the machine's configuration from `folder`, or returns `None` if there is none.
    pub fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        let path = folder.join(FILE);
        match read_small_file(&path, FILE_BYTES) {
            Ok(text) => serde_json::from_slice(&text)
                .map(Some)
                .map_err(|error| Failure::local(path.display(), error)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Failure::local(path.display(), error)),
        }
    }

    /// Saves the machine's configuration to `machine.json` in its state directory.
    pub fn write(&self, folder: &StateDir) -> Result<(), Failure> {
        let path = folder.root().join(FILE);
        let text = serde_json::to_vec_pretty(self).map_err(std::io::Error::other);
        text.and_then(|text| std::fs::write(&path, text))
            .map_err(|error| Failure::local(path.display(), error))
    }

    /// Generates a machine name from the host name and a random suffix.
    pub fn new_name() -> Result<String, Failure> {
        let host = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .to_lowercase();
        let allowed = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let host: String = host.chars().take(HOST_NAME).map(allowed).collect();
        let host = match host.trim_matches('-') {
            "" => "machine",
            host => host,
        };
        let [a, b] = random()?;
        Ok(format!("{host}-{a:02x}{b:02x}"))
    }

    /// Issues the coordinator, worker and CLI (operator) certificates of a machine, creating the
    /// certificate authority if needed.
    fn certify(&self, folder: &StateDir, cluster: ClusterId) -> Result<(), Failure> {
        let now = SystemTime::now();
        let failed = |error| Failure::local("identity", error);
        let authority = Authority::load_or_create(&folder.identity(AUTHORITY), cluster, now);
        let authority = authority.map_err(failed)?;
        for (role, name, place) in [
            (Role::Coordinator, &*self.name, COORDINATOR),
            (Role::Worker, &*self.name, WORKER),
            (Role::Operator, &*self.name, CLIENT),
        ] {
            authority
                .issue(role, name, now)
                .and_then(|identity| identity.save(&folder.identity(place)))
                .map_err(failed)?;
        }
        Ok(())
    }

    /// Returns the directory that holds the worker's certificate and private key.
    pub fn worker_identity(folder: &StateDir) -> PathBuf {
        folder.identity(WORKER)
    }

    /// Returns all known coordinator addresses, this machine's first.
    pub fn coordinators(&self) -> Vec<String> {
        self.coordinator
            .iter()
            .chain(&self.others)
            .cloned()
            .collect()
    }

    /// Writes `cluster.json`, from which other commands on this machine get addresses and
    /// credentials.
    pub fn write_cluster_file(&self, folder: &StateDir, cluster: ClusterId) -> Result<(), Failure> {
        let file = ClusterFile {
            cluster: Some(cluster.to_string()),
            announce: Vec::new(),
            coordinators: self.coordinators(),
            identity: folder.identity(CLIENT),
        };
        let path = folder.cluster_file();
        file.write(&path)
    }

    /// Returns cluster connection settings with this machine's credentials, without locking its
    /// state.
    pub fn access(&self, root: &Path) -> Result<Access, Failure> {
        // Include the coordinators that the worker has discovered since joining.
        let heard = std::fs::read_to_string(root.join(WORKER).join("coordinators"));
        let heard = heard.unwrap_or_default();
        let heard = heard.lines().filter(|line| is_address(line));
        let mut all = self.coordinators();
        all.extend(heard.map(str::to_owned));
        all.dedup();
        self.access_by(root, all)
    }

    /// Returns connection settings like [`Machine::access`], limited to `coordinators`.
    pub fn access_by(&self, root: &Path, coordinators: Vec<String>) -> Result<Access, Failure> {
        let role = match self.coordinator {
            Some(_) => CLIENT,
            None => WORKER,
        };
        let file = ClusterFile {
            coordinators,
            identity: root.join("identity").join(role),
            ..ClusterFile::default()
        };
        let path = root.join("leave.json");
        file.write(&path)?;
        Access::from_file(&path)
    }

    /// Returns the machine's coordinator, if it has one.
    pub fn local_coordinator(&self, folder: &StateDir) -> Option<LocalCoordinator> {
        self.coordinator.as_ref().map(|_| LocalCoordinator {
            name: COORDINATOR.to_owned(),
            announce: folder.announce(COORDINATOR),
            had_log: folder.has_log(COORDINATOR),
            creates: self.is_first,
        })
    }

    /// Returns the names of the machine's processes, which are also their directory names.
    pub fn processes(&self) -> impl Iterator<Item = &'static str> {
        let has = [self.coordinator.is_some(), self.slots > 0, self.gpus > 0];
        let names = [COORDINATOR, WORKER, GPU_WORKER].into_iter().zip(has);
        names.filter_map(|(name, is_there)| is_there.then_some(name))
    }

    /// Starts the machine's processes, also printing their logs if `prints_logs`.
    pub fn start(
        &self,
        folder: StateDir,
        binaries: &Binaries,
        prints_logs: bool,
    ) -> Result<LocalCluster, Failure> {
        let coordinator = self.local_coordinator(&folder);
        let cluster = known_cluster(&folder.cluster_file());
        // Reissue at every start, since the certificates may have expired while the machine was
        // off.
        if let Some(cluster) = cluster.filter(|_| coordinator.is_some()) {
            self.certify(&folder, cluster)?;
        }
        let mut specs = Vec::new();
        if let Some(address) = &self.coordinator {
            specs.push(self.coordinator_spec(&folder, binaries, address)?);
        }
        if self.slots > 0 {
            let own = ["--name", &self.name, "--slots", &self.slots.to_string()];
            let own = own.map(OsString::from);
            specs.push(self.worker_spec(&folder, binaries, WORKER, &own)?);
        }
        if self.gpus > 0 {
            let own = gpu_worker(&self.name, self.gpus);
            specs.push(self.worker_spec(&folder, binaries, GPU_WORKER, &own)?);
        }
        let mut http = HttpAddresses::new(self.http);
        for spec in &mut specs {
            spec.arguments.extend(http.argument());
            spec.prints_log = prints_logs;
        }
        let mut cluster = LocalCluster::launch(folder, coordinator.into_iter().collect(), specs)?;
        // A coordinator is still useful without local workers.
        cluster.needs_workers = self.coordinator.is_none();
        Ok(cluster)
    }

    fn coordinator_spec(
        &self,
        folder: &StateDir,
        binaries: &Binaries,
        address: &str,
    ) -> Result<ChildSpec, Failure> {
        let mut arguments = common(folder, COORDINATOR, COORDINATOR);
        let mut add = |name: &str, value: &dyn AsRef<OsStr>| {
            arguments.extend([OsString::from(name), value.as_ref().to_owned()]);
        };
        add("--announce", &folder.announce(COORDINATOR));
        add(
            "--listen",
            &listen_address(address, addresses_of)?.to_string(),
        );
        add("--advertise", &address);
        add("--authority", &folder.identity(AUTHORITY));
        match &self.blobs {
            Some(common) => add("--blobs", common),
            None => {
                add("--blobs", &folder.blobs_url()?);
                arguments.push("--replicate-blobs".into());
            }
        }
        arguments.extend(self.is_first.then(|| OsString::from("--create")));
        Ok(ChildSpec {
            name: COORDINATOR.to_owned(),
            program: binaries.coordinator.clone(),
            arguments,
            log: folder.log(COORDINATOR),
            prints_log: false,
        })
    }

    /// Builds a worker process's command line. All workers of a machine share its certificate.
    fn worker_spec(
        &self,
        folder: &StateDir,
        binaries: &Binaries,
        process: &str,
        own: &[OsString],
    ) -> Result<ChildSpec, Failure> {
        let mut arguments = common(folder, process, WORKER);
        arguments.extend_from_slice(own);
        let mut add = |name: &str, value: &str| {
            arguments.extend([OsString::from(name), OsString::from(value)]);
        };
        for coordinator in self.coordinators() {
            add("--coordinator", &coordinator);
        }
        add("--listen", &self.worker_address()?.to_string());
        if self.coordinator.is_some() && self.blobs.is_none() {
            add("--local-blobs", &folder.blobs_url()?);
        }
        Ok(ChildSpec {
            name: process.to_owned(),
            program: binaries.worker.clone(),
            arguments,
            log: folder.log(process),
            prints_log: false,
        })
    }

    /// Returns the worker's listen address: the interface that routes to the coordinators, with any
    /// port.
    fn worker_address(&self) -> Result<SocketAddr, Failure> {
        let own = self
            .coordinator
            .as_ref()
            .and_then(|own| own.parse::<SocketAddr>().ok());
        let address = match own {
            Some(own) => own.ip(),
            None => {
                let known = self.others.iter().flat_map(|name| addresses_of(name));
                own_address(known.into_iter().next())?
            }
        };
        Ok(SocketAddr::new(address, 0))
    }
}

/// Returns the command-line arguments common to coordinator and worker processes.
fn common(folder: &StateDir, process: &str, identity: &str) -> Vec<OsString> {
    let (state, identity) = (folder.state(process), folder.identity(identity));
    let arguments: [(&str, &OsStr); 3] = [
        ("--dir", state.as_os_str()),
        ("--identity", identity.as_os_str()),
        ("--lifeline-fd", OsStr::new("0")),
    ];
    let pairs = arguments.into_iter();
    pairs
        .flat_map(|(name, value)| [OsString::from(name), value.to_owned()])
        .collect()
}

/// Returns the bind address for a coordinator advertised at `address`. A host name binds to all
/// interfaces, since it may resolve differently here or later; `look_up` resolves it to pick the IP
/// family.
fn listen_address(
    address: &str,
    look_up: impl Fn(&str) -> Vec<SocketAddr>,
) -> Result<SocketAddr, Failure> {
    if let Ok(address) = address.parse() {
        return Ok(address);
    }
    let port = address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    let port = port.ok_or_else(|| Failure::usage(format!("{address}: expected HOST:PORT")))?;
    let found = look_up(address);
    // The IPv6 wildcard accepts both families but is not available on every system.
    let everywhere: IpAddr = match !found.is_empty() && found.iter().all(SocketAddr::is_ipv6) {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => Ipv4Addr::UNSPECIFIED.into(),
    };
    Ok(SocketAddr::new(everywhere, port))
}

/// Resolves a host name; empty if it is unknown.
fn addresses_of(name: &str) -> Vec<SocketAddr> {
    name.to_socket_addrs().into_iter().flatten().collect()
}

/// Returns the local IP address that routes to `towards`, or else that of the default route. Sends
/// no packets.
pub fn own_address(towards: Option<SocketAddr>) -> Result<IpAddr, Failure> {
    // Addresses reserved for documentation, which take the default route of each family.
    let far = ["192.0.2.1:9", "[2001:db8::1]:9"].map(|text| text.parse::<SocketAddr>().ok());
    let targets = towards.into_iter().chain(far.into_iter().flatten());
    let own = |target: SocketAddr| {
        let any = if target.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(target).ok()?;
        let address = socket.local_addr().ok()?.ip();
        (!address.is_unspecified()).then_some(address)
    };
    targets.into_iter().find_map(own).ok_or_else(|| {
        Failure::usage("cannot determine this machine's network address: specify it with --address")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine's configuration round-trips through its file, a generated name is a valid worker
    /// ID, and an empty directory has no configuration.
    #[test]
    fn configuration_round_trips() {
        let base = tempfile::tempdir().unwrap();
        let folder = StateDir::open(base.path()).unwrap();
        assert_eq!(Machine::read(folder.root()).unwrap(), None);
        let machine = Machine {
            name: Machine::new_name().unwrap(),
            coordinator: Some("10.0.0.1:7400".to_owned()),
            is_first: true,
            slots: 2,
            gpus: 1,
            others: Vec::new(),
            blobs: None,
            http: None,
        };
        evoring_protocol::WorkerId::new(&machine.name).unwrap();
        machine.write(&folder).unwrap();
        assert_eq!(Machine::read(folder.root()).unwrap(), Some(machine));
    }

    /// A coordinator binds to its advertised IP address, or to all interfaces for a host name.
    #[test]
    fn listens_where_it_is_reached() {
        let look_up = |name: &str| match name {
            "gpu1:7400" => vec![([10, 0, 0, 1], 7400).into()],
            "gpu6:7400" => vec![(Ipv6Addr::LOCALHOST, 7400).into()],
            _ => Vec::new(),
        };
        for (address, listens) in [
            ("10.0.0.1:7400", "10.0.0.1:7400"),
            ("[fd00::1]:7400", "[fd00::1]:7400"),
            ("gpu1:7400", "0.0.0.0:7400"),
            ("gpu6:7400", "[::]:7400"),
            ("unknown:7400", "0.0.0.0:7400"),
        ] {
            let found = listen_address(address, look_up).unwrap();
            assert_eq!(found.to_string(), listens);
        }
    }
}
