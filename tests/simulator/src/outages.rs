//! Full outages: all coordinators are killed or paused at once and return minutes later. Workers
//! may die undetected in the meantime.

use super::clients::Request;
use super::counters::Sometimes;
use super::faults::Fault;
use super::world::{SECOND, SimEvent, World};
use evoring_coordinator::scheduler::ConnectionId;

/// Minimum and maximum duration of an outage.
const OUTAGE_US: (u64, u64) = (60 * SECOND, 180 * SECOND);
/// Range in which the outage starts, as percentages of the run.
const OUTAGE_START_PERCENT: (u64, u64) = (10, 70);
/// Maximum jitter between the coordinators' recovery times.
const RECOVERY_JITTER_US: u64 = 2 * SECOND;
/// Probability (parts per million) that a worker dies during the outage.
const WORKER_DIES: u64 = 400_000;
/// Range of the time between the last job submission and the recovery phase.
const LATE_US: (u64, u64) = (2 * SECOND, 20 * SECOND);

/// Time into the recovery phase during which workers may still be lost.
const LAST_US: u64 = 45 * SECOND;
/// Number of worker connections broken during the recovery phase.
const LAST_CONNECTIONS: usize = 6;

impl World {
    /// Schedules the faults that only heavy-load seeds get.
    pub(super) fn make_outages(&mut self) {
        let percent = self
            .rng
            .between(OUTAGE_START_PERCENT.0, OUTAGE_START_PERCENT.1);
        let away_us = self.plan.end_us / 100 * percent;
        self.after(away_us, SimEvent::Fault(Fault::FullOutage));
        let before_us = self.rng.between(LATE_US.0, LATE_US.1);
        let late_us = self.plan.recovery_start_us.saturating_sub(before_us);
        self.after(late_us, SimEvent::Fault(Fault::LateJob));
        self.make_last_losses();
    }

    /// Schedules worker losses while the last job runs. No coordinator fails then, because a new
    /// leader would rebuild its scheduler and hide work that the old one lost.
    fn make_last_losses(&mut self) {
        let agent = self.rng.below(self.agents.len() as u64) as usize;
        let losses = std::iter::repeat_n(Fault::LosesConnection, LAST_CONNECTIONS);
        for fault in losses.chain([Fault::AgentDies(agent)]) {
            let wait = self.plan.recovery_start_us + self.rng.below(LAST_US);
            self.after(wait, SimEvent::Fault(fault));
        }
    }

    /// Injects one of the faults scheduled by this module.
    pub(super) fn outage(&mut self, fault: &Fault) {
        match fault {
            Fault::FullOutage => self.start_full_outage(),
            Fault::AgentDies(agent) => self.agent_dies(*agent),
            Fault::LateJob => self.late_job(),
            Fault::LosesConnection => self.loses_connection(),
            _ => {}
        }
    }

    /// Kills or pauses all coordinators, at most until the recovery phase.
    fn start_full_outage(&mut self) {
        let left_us = self.plan.recovery_start_us.saturating_sub(self.now);
        let length = self.rng.between(OUTAGE_US.0, OUTAGE_US.1).min(left_us);
        match self.rng.chance(500_000) {
            true => self.kill_all_hosts(length),
            false => self.pause_all_hosts(length),
        }
        for agent in 0..self.agents.len() {
            if self.rng.chance(WORKER_DIES) {
                let wait = self.rng.below(length);
                self.after(wait, SimEvent::Fault(Fault::AgentDies(agent)));
            }
        }
    }

    fn kill_all_hosts(&mut self, length: u64) {
        self.record_fault(Sometimes::AllKilled);
        self.faults.outage_until = self.now + length;
        for host in 0..self.hosts.len() {
            self.hosts[host].backlog = None;
            self.end_process(host, None);
            let wait = length + self.rng.below(RECOVERY_JITTER_US);
            self.after(wait, SimEvent::Start(host));
        }
    }

    fn pause_all_hosts(&mut self, length: u64) {
        self.record_fault(Sometimes::AllPaused);
        for host in 0..self.hosts.len() {
            let wait = length + self.rng.below(RECOVERY_JITTER_US);
            self.pause_for(host, wait);
        }
        // Agents time out connections that stay silent this long.
        let links: Vec<ConnectionId> = self.links.keys().copied().collect();
        for connection in links {
            self.host_gone(connection);
        }
    }

    /// Kills a worker's agent if it is running.
    pub(super) fn agent_dies(&mut self, agent: usize) {
        if self.agents[agent].core.is_some() {
            self.record_fault(Sometimes::AgentKilled);
            self.kill_agent(agent);
        }
    }

    /// Submits a job that will run during the recovery phase.
    fn late_job(&mut self) {
        self.checker.counters.hit(Sometimes::LateJob);
        let key = self.submitted;
        self.submitted += 1;
        if let Some(client) = self.clients.first_mut() {
            client.tasks.push_back(Request::Submit { key });
        }
    }
}
