//! A virtual network for partition tests: one namespace per address, joined by a router that can
//! silently drop packets in either direction.
//!
//! Requires `unshare` and `nsenter` (package util-linux), `ip` (package iproute2), a kernel with
//! virtual Ethernet and policy routing, and either user namespaces or root.

use crate::namespace::NamespaceUnavailable;
use crate::process::Process;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};

/// Alternative `unshare` and `nsenter` options for creating and entering a network namespace:
/// unprivileged with user namespaces, or as root without them.
const NAMESPACE_OPTIONS: [NamespaceOptions; 2] = [
    NamespaceOptions {
        unshare: &["--user", "--map-root-user", "--net"],
        nsenter: &["--user", "--preserve-credentials", "--net"],
    },
    NamespaceOptions {
        unshare: &["--net"],
        nsenter: &["--net"],
    },
];
/// Shell script that signals readiness and then runs until its standard input closes, at the latest
/// when the test process exits.
const HOLDER: &str = "echo here && exec cat";

#[derive(Debug, Clone, Copy)]
struct NamespaceOptions {
    unshare: &'static [&'static str],
    nsenter: &'static [&'static str],
}

/// Direction in which a namespace's traffic is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// Outgoing packets are dropped.
    Sends,
    /// Incoming packets are dropped.
    Receives,
    /// Packets are dropped in both directions.
    Both,
}

/// A namespace, kept alive by a holder process.
#[derive(Debug)]
struct Namespace {
    // Closing standard input makes the holder exit.
    _input: ChildStdin,
    holder: Process,
    way: NamespaceOptions,
}

/// A set of connected network namespaces, destroyed once this is dropped and their last process
/// exits.
#[derive(Debug)]
pub struct Network {
    names: Vec<String>,
    nodes: Vec<Namespace>,
    router: Namespace,
}

impl Network {
    /// Creates one namespace per name.
    ///
    /// # Errors
    /// Returns an error if the machine does not allow network namespaces.
    pub fn new(names: &[&str]) -> Result<Self, NamespaceUnavailable> {
        let mut tried = Vec::new();
        for way in NAMESPACE_OPTIONS {
            match Self::try_new(names, way) {
                Ok(network) => return Ok(network),
                Err(said) => tried.push(format!("`unshare {}`: {said}", way.unshare.join(" "))),
            }
        }
        Err(NamespaceUnavailable::network(tried))
    }

    fn try_new(names: &[&str], way: NamespaceOptions) -> Result<Self, String> {
        let mut unshare = Command::new("unshare");
        let router = Namespace::hold(unshare.args(way.unshare), way)?;
        let mut nodes = Vec::new();
        for _ in names {
            // Share the router's user namespace, so that the router can move one end of a veth pair
            // into the node.
            let mut command = router.enter(Path::new("unshare"));
            nodes.push(Namespace::hold(command.arg("--net"), way)?);
        }
        let network = Self {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            nodes,
            router,
        };
        network.wire()?;
        Ok(network)
    }

    fn wire(&self) -> Result<(), String> {
        let mut script = "ip link set lo up && echo 1 > /proc/sys/net/ipv4/ip_forward".to_owned();
        for (index, node) in self.nodes.iter().enumerate() {
            let _ = write!(
                script,
                " && ip link add to{index} type veth peer name wire netns {} \
                 && ip address add {}/24 dev to{index} && ip link set to{index} up",
                node.holder.id(),
                gateway(index),
            );
        }
        self.router.shell(&script)?;
        for (index, node) in self.nodes.iter().enumerate() {
            node.shell(&format!(
                "ip link set lo up && ip address add {}/24 dev wire && ip link set wire up \
                 && ip route add default via {}",
                address(index),
                gateway(index),
            ))?;
        }
        Ok(())
    }

    /// Returns a command that runs `program` in the named namespace.
    pub fn enter(&self, name: &str, program: &Path) -> Command {
        self.nodes[self.index(name)].enter(program)
    }

    /// Returns a command like [`Network::enter`], for use by a process that is already in one of
    /// the namespaces.
    pub fn cross(&self, name: &str, program: &Path) -> Command {
        // All nodes share one user namespace, which a process cannot enter twice.
        enter(&self.nodes[self.index(name)].holder, &["--net"], program)
    }

    /// Returns the IPv4 address of a namespace.
    pub fn address(&self, name: &str) -> Ipv4Addr {
        address(self.index(name))
    }

    /// Adds an IPv6 address to each namespace and returns the addresses in order.
    ///
    /// # Errors
    /// Returns an error if the machine does not support IPv6.
    pub fn add_ipv6(&self) -> Result<Vec<Ipv6Addr>, NamespaceUnavailable> {
        let address =
            |index: usize, last: u16| Ipv6Addr::from([0xfd77, index as u16, 0, 0, 0, 0, 0, last]);
        let no_ipv6 = |said| NamespaceUnavailable::network(vec![format!("IPv6: {said}")]);
        let mut forward = "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding".to_owned();
        for index in 0..self.nodes.len() {
            let gateway = address(index, 254);
            let _ = write!(
                forward,
                " && ip address add {gateway}/64 dev to{index} nodad"
            );
        }
        self.router.shell(&forward).map_err(no_ipv6)?;
        for (index, node) in self.nodes.iter().enumerate() {
            let (own, gateway) = (address(index, 1), address(index, 254));
            let script = format!(
                "ip address add {own}/64 dev wire nodad && ip route add default via {gateway}"
            );
            node.shell(&script).map_err(no_ipv6)?;
        }
        Ok((0..self.nodes.len())
            .map(|index| address(index, 1))
            .collect())
    }

    /// Removes the IPv6 address of a namespace.
    ///
    /// # Panics
    /// Panics if the `ip` command fails.
    pub fn remove_ipv6(&self, name: &str) {
        let script = "ip -6 address flush dev wire scope global";
        let done = self.nodes[self.index(name)].shell(script);
        done.unwrap_or_else(|said| panic!("{name}: {script}: {said}"));
    }

    /// Starts dropping the namespace's packets in the given direction.
    ///
    /// # Panics
    /// Panics if the rule cannot be added or already exists.
    pub fn cut(&self, name: &str, cut: Cut) {
        self.change("add", name, cut);
    }

    /// Reverts a [cut](Network::cut).
    ///
    /// # Panics
    /// Panics if there is no such cut.
    pub fn heal(&self, name: &str, cut: Cut) {
        self.change("delete", name, cut);
    }

    fn change(&self, verb: &str, name: &str, cut: Cut) {
        let index = self.index(name);
        let sends = format!(
            "ip rule {verb} priority {} iif to{index} blackhole",
            100 + index
        );
        let receives = format!(
            "ip rule {verb} priority {} to {} blackhole",
            200 + index,
            address(index)
        );
        let script = match cut {
            Cut::Sends => sends,
            Cut::Receives => receives,
            Cut::Both => format!("{sends} && {receives}"),
        };
        self.route(&script);
    }

    /// Starts dropping packets sent from one namespace to another.
    ///
    /// # Panics
    /// Panics if the rule cannot be added.
    pub fn cut_between(&self, from: &str, to: &str) {
        self.change_between("add", from, to);
    }

    /// Reverts a [cut](Network::cut_between).
    ///
    /// # Panics
    /// Panics if there is no such cut.
    pub fn heal_between(&self, from: &str, to: &str) {
        self.change_between("delete", from, to);
    }

    fn change_between(&self, verb: &str, from: &str, to: &str) {
        let (from, to) = (self.index(from), self.index(to));
        let priority = 300 + from * self.nodes.len() + to;
        self.route(&format!(
            "ip rule {verb} priority {priority} iif to{from} to {} blackhole",
            address(to)
        ));
    }

    fn route(&self, script: &str) {
        let done = self.router.shell(script);
        done.unwrap_or_else(|said| panic!("{script}: {said}"));
    }

    fn index(&self, name: &str) -> usize {
        let index = self.names.iter().position(|known| known == name);
        index.unwrap_or_else(|| panic!("no namespace {name} among {:?}", self.names))
    }
}

impl Namespace {
    fn hold(unshare: &mut Command, way: NamespaceOptions) -> Result<Self, String> {
        let command = unshare.args(["sh", "-c", HOLDER]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|e| e.to_string())?;
        let input = child.stdin.take().expect("a pipe");
        let mut line = String::new();
        let output = child.stdout.take().expect("a pipe");
        let read = BufReader::new(output).read_line(&mut line);
        if read.is_ok() && line == "here\n" {
            return Ok(Self {
                _input: input,
                holder: Process::from(child),
                way,
            });
        }
        drop(input);
        let ended = child.wait_with_output().map_err(|e| e.to_string())?;
        Err(crate::namespace::one_line(&ended))
    }

    fn enter(&self, program: &Path) -> Command {
        enter(&self.holder, self.way.nsenter, program)
    }

    fn shell(&self, script: &str) -> Result<(), String> {
        let mut command = self.enter(Path::new("sh"));
        command.args(["-c", script]);
        crate::namespace::attempt(command)
    }
}

fn enter(holder: &Process, options: &[&str], program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &holder.id().to_string()]);
    command.args(options).arg("--").arg(program);
    command
}

fn address(index: usize) -> Ipv4Addr {
    Ipv4Addr::from([
        10,
        77,
        u8::try_from(index).expect("at most 256 namespaces"),
        1,
    ])
}

fn gateway(index: usize) -> Ipv4Addr {
    Ipv4Addr::from([
        10,
        77,
        u8::try_from(index).expect("at most 256 namespaces"),
        254,
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::not_run;
    use std::time::{Duration, Instant};

    /// Returns the number of UDP datagrams that the namespace has received on closed ports.
    fn received(network: &Network, name: &str) -> u64 {
        let mut command = network.enter(name, Path::new("cat"));
        let output = command.arg("/proc/net/snmp").output().expect("cat starts");
        let text = String::from_utf8(output.stdout).expect("UTF-8");
        let mut lines = text.lines().filter_map(|line| line.strip_prefix("Udp: "));
        let names = lines.next().expect("names").split(' ');
        let mut fields = names.zip(lines.next().expect("numbers").split(' '));
        let (_, count) = fields
            .find(|(name, _)| *name == "NoPorts")
            .expect("a field");
        count.parse().expect("a number")
    }

    /// Sends a UDP datagram and returns whether it arrives.
    fn arrives(network: &Network, from: &str, to: &str) -> bool {
        let before = received(network, to);
        let mut command = network.enter(from, Path::new("bash"));
        command
            .args(["-c", "echo > \"/dev/udp/$0/9\""])
            .arg(network.address(to).to_string());
        assert!(
            command.status().expect("bash starts").success(),
            "{from} to {to}"
        );
        // Delivery is normally immediate, but may be delayed under load.
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(300) {
            if received(network, to) > before {
                return true;
            }
        }
        false
    }

    // A cut drops packets only in the requested directions and can be reverted. Checked with the
    // kernel's UDP counters in three namespaces.
    #[test]
    fn cuts_are_one_way_or_both() {
        let network = match Network::new(&["a", "b", "c"]) {
            Ok(network) => network,
            Err(reason) => return not_run("cuts_are_one_way_or_both", &reason),
        };
        let arrives = |(from, to): (&str, &str)| arrives(&network, from, to);
        let all = [("a", "b"), ("b", "a"), ("a", "c"), ("c", "a"), ("b", "c")];
        let seen = || all.map(arrives);
        assert_eq!(seen(), [true; 5]);
        for (cut, expected) in [
            (Cut::Sends, [false, true, false, true, true]),
            (Cut::Receives, [true, false, true, false, true]),
            (Cut::Both, [false, false, false, false, true]),
        ] {
            network.cut("a", cut);
            assert_eq!(seen(), expected, "{cut:?}");
            network.heal("a", cut);
        }
        network.cut_between("b", "a");
        assert_eq!(seen(), [true, false, true, true, true]);
        network.heal_between("b", "a");
        assert_eq!(seen(), [true; 5]);
    }
}
