//! Agent-to-coordinator connections, which are ordered and reliable while open. A partition delays
//! messages and eventually breaks the connection.

use super::agents::{AgentEvent, Downstream};
use super::counters::Sometimes;
use super::invariants::CheckResult;
use super::network::NodeAddress;
use super::process::Input;
use super::world::{MS, ProcessEvent, SECOND, SimEvent, World};
use evoring_coordinator::leader;
use evoring_coordinator::scheduler::ConnectionId;
use evoring_protocol::worker::WorkerReport;
use std::collections::VecDeque;

/// Retransmission interval on a partitioned path.
const RETRY_US: u64 = 200 * MS;
/// Idle timeout after which a stalled connection breaks.
const IDLE_US: u64 = 3 * SECOND;

/// A connection between an agent and a coordinator.
#[derive(Debug)]
pub(super) struct Link {
    pub agent: usize,
    pub incarnation: u64,
    pub host: usize,
    pub boot: u64,
    up: VecDeque<WorkerReport>,
    down: VecDeque<Downstream>,
    /// Arrival time of the last queued upstream message. The next field is the downstream
    /// equivalent.
    up_due: u64,
    down_due: u64,
    stalled_since: Option<u64>,
}

impl Link {
    fn path(&self, is_up: bool) -> (NodeAddress, NodeAddress) {
        let (agent, host) = (NodeAddress::agent(self.agent), NodeAddress::host(self.host));
        if is_up { (agent, host) } else { (host, agent) }
    }
}

impl World {
    /// Completes an agent's connection attempt. Returns `None` if the coordinator is unreachable,
    /// paused or down.
    pub(super) fn dial(
        &mut self,
        agent: usize,
        incarnation: u64,
        host: usize,
    ) -> Option<ConnectionId> {
        let (there, back) = (NodeAddress::agent(agent), NodeAddress::host(host));
        if self.network.is_cut(there, back) || self.network.is_cut(back, there) {
            return None;
        }
        let target = self.hosts.get_mut(host)?;
        if target.backlog.is_some() {
            return None;
        }
        let process = target.process.as_mut()?;
        self.last_connection += 1;
        let connection = ConnectionId(self.last_connection);
        process.links.insert(connection);
        let link = Link {
            agent,
            incarnation,
            host,
            boot: process.config.boot,
            up: VecDeque::new(),
            down: VecDeque::new(),
            up_due: 0,
            down_due: 0,
            stalled_since: None,
        };
        self.links.insert(connection, link);
        Some(connection)
    }

    /// Sends an agent's report to its coordinator.
    pub(super) fn report(
        &mut self,
        agent: usize,
        connection: ConnectionId,
        mut report: WorkerReport,
    ) {
        self.rogue_observe(agent, &mut report);
        self.link_up(connection, report);
    }

    pub(super) fn link_up(&mut self, connection: ConnectionId, report: WorkerReport) {
        let delay = self.network.delay(&mut self.rng);
        let now = self.now;
        if let Some(link) = self.links.get_mut(&connection) {
            link.up.push_back(report);
            link.up_due = link.up_due.max(now + delay);
            let wait = link.up_due - now;
            self.after(wait, SimEvent::Link(connection, true));
        }
    }

    pub(super) fn link_down(&mut self, connection: ConnectionId, down: Downstream) {
        let delay = self.network.delay(&mut self.rng);
        let now = self.now;
        if let Some(link) = self.links.get_mut(&connection) {
            link.down.push_back(down);
            link.down_due = link.down_due.max(now + delay);
            let wait = link.down_due - now;
            self.after(wait, SimEvent::Link(connection, false));
        }
    }

    pub(super) fn deliver_on_link(&mut self, connection: ConnectionId, is_up: bool) -> CheckResult {
        let now = self.now;
        let Some(link) = self.links.get_mut(&connection) else {
            return Ok(());
        };
        let (from, to) = link.path(is_up);
        if self.network.is_cut(from, to) {
            let since = *link.stalled_since.get_or_insert(now);
            if now - since > IDLE_US {
                self.break_link(connection);
            } else {
                self.after(RETRY_US, SimEvent::Link(connection, is_up));
            }
            return Ok(());
        }
        link.stalled_since = None;
        if is_up {
            let (host, boot) = (link.host, link.boot);
            match link.up.pop_front() {
                Some(report) => self.report_arrives(host, boot, connection, report),
                None => Ok(()),
            }
        } else {
            let (agent, incarnation) = (link.agent, link.incarnation);
            match link.down.pop_front() {
                Some(Downstream::Close) => {
                    self.links.remove(&connection);
                    self.agent_event(agent, incarnation, AgentEvent::Disconnected(connection))
                }
                Some(Downstream::Command(command)) => {
                    let event = AgentEvent::Commanded(connection, command);
                    self.agent_event(agent, incarnation, event)
                }
                None => Ok(()),
            }
        }
    }

    fn report_arrives(
        &mut self,
        host: usize,
        boot: u64,
        connection: ConnectionId,
        report: WorkerReport,
    ) -> CheckResult {
        if self.hosts[host].boot() != boot {
            return Ok(());
        }
        let event = match report {
            WorkerReport::Hello(hello) => leader::Event::Hello { connection, hello },
            report => leader::Event::Report { connection, report },
        };
        self.feed(host, Input::Lead(event))
    }

    /// Breaks a connection. Each side detects it after a random delay.
    pub(super) fn break_link(&mut self, connection: ConnectionId) {
        let Some(link) = self.links.remove(&connection) else {
            return;
        };
        self.checker.counters.hit(Sometimes::ConnectionBroken);
        let wait = self.rng.below(SECOND);
        self.schedule_for_process(
            wait,
            link.host,
            link.boot,
            ProcessEvent::Disconnected(connection),
        );
        let wait = self.rng.below(SECOND);
        let event = AgentEvent::Disconnected(connection);
        self.after(wait, SimEvent::Agent(link.agent, link.incarnation, event));
    }

    /// Drops the coordinator's side of a connection. The agent detects it by timeout.
    pub(super) fn host_gone(&mut self, connection: ConnectionId) {
        if let Some(link) = self.links.remove(&connection) {
            let wait = self.rng.between(SECOND, IDLE_US);
            let event = AgentEvent::Disconnected(connection);
            self.after(wait, SimEvent::Agent(link.agent, link.incarnation, event));
        }
    }

    /// Drops the agent's side of a connection. The coordinator detects it by timeout.
    pub(super) fn agent_gone(&mut self, connection: ConnectionId) {
        if let Some(link) = self.links.remove(&connection) {
            let wait = self.rng.between(SECOND, IDLE_US);
            self.schedule_for_process(
                wait,
                link.host,
                link.boot,
                ProcessEvent::Disconnected(connection),
            );
        }
    }
}
