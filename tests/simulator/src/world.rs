//! Simulation state and event loop.
//!
//! Time is in microseconds since the start of the run. Simultaneous events run in scheduling order
//! and all randomness comes from one [`SimRng`], so the seed fully determines the run.

use super::Setup;
use super::agents::{Agent, AgentEvent, RendezvousMap};
use super::clients::{Client, KnownJob, Request, Response};
use super::faults::{Fault, Faults};
use super::hosts::Host;
use super::invariants::{CheckResult, InvariantChecker, Violation};
use super::links::Link;
use super::network::{Network, NodeAddress};
use super::peers::PeerPacket;
use super::plan::Plan;
use super::process::{Output, Thread};
use super::rng::SimRng;
use super::rogue::Rogue;
use evoring_coordinator::scheduler::ConnectionId;
use evoring_protocol::Digest;
use std::collections::BTreeMap;

/// One millisecond in simulated time units (microseconds).
pub(super) const MS: u64 = 1_000;
pub(super) const SECOND: u64 = 1_000 * MS;
/// Length of the recovery phase of a ten-minute run. A shorter run is extended to this if requests
/// remain, because a client that tries every spare host needs almost a minute to find the group.
const RECOVERY_US: u64 = 150 * SECOND;

/// A scheduled simulation event.
#[derive(Debug)]
pub(super) enum SimEvent {
    /// An event for a coordinator process: host index, boot ID, event.
    Process(usize, u64, ProcessEvent),
    /// A host starts its coordinator process.
    Start(usize),
    /// A paused host resumes.
    Resume(usize),
    /// A message from another coordinator arrives at a host.
    Peer(usize, PeerPacket),
    /// A client request arrives: host index, client index, attempt number, request.
    Request(usize, usize, u64, Request),
    /// A response arrives: client index, attempt number, response.
    Response(usize, u64, Response),
    /// A client request times out: client index, attempt number.
    Timeout(usize, u64),
    /// A client's think time ends and it sends its next request.
    ClientWakes(usize),
    /// The next message on a connection arrives, at the coordinator if `true` and at the agent
    /// otherwise.
    Link(ConnectionId, bool),
    /// An event for an agent process: agent index, incarnation, event.
    Agent(usize, u64, AgentEvent),
    /// An agent's process starts.
    AgentStart(usize),
    /// A paused agent resumes: agent index, incarnation.
    AgentResume(usize, u64),
    /// A fault is injected or healed.
    Fault(Fault),
    /// The recovery phase starts.
    StartRecovery,
}

/// An event for a running coordinator process.
#[derive(Debug)]
pub(super) enum ProcessEvent {
    RaftTick,
    /// A leader tick scheduled for the given monotonic time in milliseconds.
    LeaderTick(u64),
    WriteEnds,
    Turn(Thread),
    RetryStore,
    SendHealth,
    BlobStored(Digest),
    SnapshotSent(u64, bool),
    Unreachable(u64),
    Disconnected(ConnectionId),
}

/// Complete state of a simulation run.
pub(super) struct World {
    pub now: u64,
    pub plan: Plan,
    pub rng: SimRng,
    pub network: Network,
    pub hosts: Vec<Host>,
    pub agents: Vec<Agent>,
    pub clients: Vec<Client>,
    pub links: BTreeMap<ConnectionId, Link>,
    /// The compromised worker, if the plan has one.
    pub rogue: Option<Rogue>,
    pub faults: Faults,
    pub checker: InvariantChecker,
    /// Rendezvous points of gangs.
    pub rendezvous: RendezvousMap,
    /// Jobs acknowledged to clients. The next two fields count the submission keys and label values
    /// used.
    pub known_jobs: Vec<KnownJob>,
    pub submitted: u64,
    pub labels: u64,
    /// End time of the current request burst.
    pub burst_until: u64,
    /// Whether to print events to stderr.
    pub traces: bool,
    pub(super) last_connection: u64,
    pub(super) last_boot: u64,
    pub(super) outputs: Vec<Output>,
    /// Event queue, keyed by time and sequence number. Events are boxed because they are large and
    /// are moved often.
    due: BTreeMap<(u64, u64), Box<SimEvent>>,
    order: u64,
}

impl World {
    pub(super) fn new(seed: u64, setup: Setup) -> Result<Self, Violation> {
        let mut dice = SimRng::new(seed);
        let plan = Plan::draw(seed, setup, &mut dice);
        let first = super::plan::first_state(&plan)?;
        let mut world = Self {
            now: 0,
            rng: dice,
            network: Network::new(),
            hosts: Vec::new(),
            agents: Vec::new(),
            clients: Vec::new(),
            links: BTreeMap::new(),
            rogue: plan.rogue.then(|| Rogue::new(seed)),
            faults: Faults::default(),
            rendezvous: RendezvousMap::new(),
            known_jobs: Vec::new(),
            submitted: 0,
            labels: 0,
            burst_until: 0,
            traces: setup.traces,
            checker: InvariantChecker::new(first.clone(), plan.rogue),
            last_connection: 0,
            last_boot: 0,
            outputs: Vec::new(),
            due: BTreeMap::new(),
            order: 0,
            plan,
        };
        world.make_hosts(&first)?;
        world.make_agents();
        let liar = world.agents.last().filter(|_| world.plan.liar);
        world.checker.trust.liar = liar.map(|agent| agent.name.clone());
        world.make_clients();
        world.make_faults();
        Ok(world)
    }

    /// Schedules an event `delay` microseconds from now.
    pub(super) fn after(&mut self, delay: u64, what: SimEvent) {
        self.order += 1;
        self.due
            .insert((self.now + delay, self.order), Box::new(what));
    }

    pub(super) fn schedule_for_process(
        &mut self,
        delay: u64,
        host: usize,
        boot: u64,
        what: ProcessEvent,
    ) {
        self.after(delay, SimEvent::Process(host, boot, what));
    }

    /// Runs the event loop to the end of the run, then performs the final invariant checks.
    pub(super) fn run(&mut self) -> CheckResult {
        while let Some(((at, _), what)) = self.due.pop_first() {
            if at > self.plan.end_us && self.clients.iter().any(|it| !it.tasks.is_empty()) {
                self.plan.end_us = self
                    .plan
                    .end_us
                    .max(self.plan.recovery_start_us + RECOVERY_US);
            }
            if at > self.plan.end_us {
                break;
            }
            self.now = at;
            self.dispatch(*what)?;
        }
        self.now = self.plan.end_us;
        super::invariants::at_end(self)
    }

    /// Dispatches one event and checks any newly applied log entries.
    pub(super) fn dispatch(&mut self, what: SimEvent) -> CheckResult {
        let what = match self.queue_if_paused(what) {
            Some(what) => what,
            None => return Ok(()),
        };
        self.checker
            .trace
            .record([self.now, kind(&what), self.order]);
        if self.traces {
            self.print_event(&what);
        }
        match what {
            SimEvent::Process(host, boot, what) => self.handle_process_event(host, boot, what)?,
            SimEvent::Start(host) => self.start_host(host)?,
            SimEvent::Resume(host) => self.resume(host)?,
            SimEvent::Peer(host, note) => self.handle_peer_packet(host, note)?,
            SimEvent::Request(host, client, number, request) => {
                self.request_arrives(host, client, number, request)?;
            }
            SimEvent::Response(client, number, response) => {
                self.response_arrives(client, number, response)?;
            }
            SimEvent::Timeout(client, number) => self.time_out(client, number),
            SimEvent::ClientWakes(client) => self.client_wakes(client),
            SimEvent::Link(connection, is_up) => self.deliver_on_link(connection, is_up)?,
            SimEvent::Agent(agent, incarnation, event) => {
                self.agent_event(agent, incarnation, event)?;
            }
            SimEvent::AgentStart(agent) => self.start_agent(agent)?,
            SimEvent::AgentResume(agent, incarnation) => self.resume_agent(agent, incarnation)?,
            SimEvent::Fault(fault) => self.fault(fault)?,
            SimEvent::StartRecovery => self.start_recovery(),
        }
        self.checker.check_new_entries()
    }

    /// Prints an event to stderr for debugging. Ticks are omitted.
    fn print_event(&self, what: &SimEvent) {
        let is_tick = matches!(
            what,
            SimEvent::Process(_, _, ProcessEvent::RaftTick | ProcessEvent::LeaderTick(_))
                | SimEvent::Agent(_, _, AgentEvent::Tick)
        );
        if !is_tick {
            let text: String = format!("{what:?}").chars().take(400).collect();
            eprintln!("{:>12.6} {text}", self.now as f64 / SECOND as f64);
        }
    }

    /// Returns the index of the host with the given address.
    pub(super) fn host_at(&self, address: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.address == address)
    }

    /// Returns the index of the host with the given member ID.
    pub(super) fn host_of(&self, id: u64) -> Option<usize> {
        self.hosts.iter().position(|host| host.id == Some(id))
    }

    pub(super) fn node_address(&self, host: usize) -> NodeAddress {
        NodeAddress::host(host)
    }
}

fn kind(what: &SimEvent) -> u64 {
    let (kind, who) = match what {
        SimEvent::Process(host, _, ProcessEvent::RaftTick) => (1, *host),
        SimEvent::Process(host, ..) => (2, *host),
        SimEvent::Start(host) => (3, *host),
        SimEvent::Resume(host) => (4, *host),
        SimEvent::Peer(host, _) => (5, *host),
        SimEvent::Request(host, ..) => (6, *host),
        SimEvent::Response(client, ..) => (7, *client),
        SimEvent::Timeout(client, _) => (8, *client),
        SimEvent::ClientWakes(client) => (9, *client),
        SimEvent::Link(..) => (10, 0),
        SimEvent::Agent(agent, ..) => (11, *agent),
        SimEvent::AgentStart(agent) => (12, *agent),
        SimEvent::Fault(_) => (13, 0),
        SimEvent::StartRecovery => (14, 0),
        SimEvent::AgentResume(agent, _) => (15, *agent),
    };
    kind << 32 | who as u64
}
