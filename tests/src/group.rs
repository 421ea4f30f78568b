//! Helpers for coordinator groups: leader discovery, merged event logs and fault injection.

use crate::cluster::{Cluster, kill, wait_for};
use crate::evidence::{current_leader, is_end, is_work, lost_leadership_at_work, merged};
use crate::network::Cut;
use evoring_protocol::event::{Event, EventKind};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::time::{Duration, Instant};

/// The coordinator that was the leader at some point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// Name of the coordinator.
    pub name: String,
    /// PID of the coordinator.
    pub process: i32,
}

/// A fault to inject into the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderFault {
    /// Kills the leader, which is restarted immediately.
    Kill,
    /// Kills all coordinators.
    KillAll,
    /// Kills the largest minority that includes the leader. It is restarted once a new leader has
    /// recorded progress.
    KillMinority,
    /// Suspends the leader with SIGSTOP and resumes it some time after a new leader is elected.
    Stop,
    /// Partitions the leader from the network until a new leader has recorded progress.
    Cut(Cut),
}

/// Cause of an outage of all coordinators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// The coordinators are killed with SIGKILL and restarted afterwards.
    Killed,
    /// The coordinators are suspended with SIGSTOP and resumed with SIGCONT.
    Stopped,
}

impl Outage {
    fn signal(self) -> Signal {
        match self {
            Self::Killed => Signal::KILL,
            Self::Stopped => Signal::STOP,
        }
    }
}

/// Time for which a suspended leader stays suspended after a new leader is elected.
const SUSPEND_TIME: Duration = Duration::from_secs(2);
/// Maximum time since last contact, in milliseconds, for a coordinator to count as alive.
const MAX_SILENCE_MS: u64 = 2_000;
/// Replication lag, in log entries, below which a follower counts as caught up.
const MAX_LAG: u64 = 50;
/// Maximum number of attempts to inject a fault while workers hold work.
const MAX_FAULT_ATTEMPTS: usize = 4;

impl Cluster {
    /// Returns the output of `evoring cluster status --json` if the leader served it.
    pub fn status(&self) -> Option<Value> {
        let view = self.json(&["cluster", "status"])?;
        let leader = named(&view, view["leader"].as_u64()?)?;
        (*leader == view["reported_by"]).then_some(view)
    }

    /// Waits for a leader.
    pub fn leader(&self) -> Leader {
        self.wait_for("a leader", || {
            let name = self.status()?["reported_by"].as_str()?.to_owned();
            let process = self.process_of(&name)?;
            Some(Leader { name, process })
        })
    }

    /// Returns the merged event files of all coordinators, whether or not they are running.
    ///
    /// # Panics
    /// Panics if a file cannot be parsed.
    pub fn merged_events(&self) -> Vec<Event> {
        let files: Vec<Vec<Event>> = self
            .coordinators()
            .iter()
            .map(|name| self.events_of(name))
            .collect();
        merged(&files)
    }

    /// Reads the event file of one coordinator.
    ///
    /// # Panics
    /// Panics if the file cannot be parsed.
    pub fn events_of(&self, coordinator: &str) -> Vec<Event> {
        let text = std::fs::read_to_string(self.dir_of(coordinator).join("events"));
        let text = text.unwrap_or_default();
        // The last line may be partially written.
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        let parse = |line: &str| {
            serde_json::from_str(line).unwrap_or_else(|e| panic!("{coordinator}: {line:?}: {e}"))
        };
        whole.lines().map(parse).collect()
    }

    /// Waits until every coordinator is a voter, reachable and caught up with the leader.
    pub fn wait_for_group(&self) {
        let count = self.coordinators().len();
        let mut last = Value::Null;
        let is_whole = wait_for(|| {
            last = self.status()?;
            is_healthy(&last, count).then_some(())
        });
        assert!(
            is_whole.is_some(),
            "the coordinator group did not become healthy: {last}\n{}",
            self.logs()
        );
    }

    /// Waits until the event files of all coordinators end with the same log entry.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_until_converged(&self) {
        let last = |name: &String| {
            let events = self.events_of(name);
            events.iter().rev().find_map(|event| event.entry)
        };
        self.wait_for("the same last entry in all event files", || {
            let lasts: Vec<Option<u64>> = self.coordinators().iter().map(last).collect();
            let is_same = lasts.windows(2).all(|pair| pair[0] == pair[1]);
            (is_same && lasts[0].is_some()).then_some(())
        });
    }

    /// Waits until a process other than `before` is the leader.
    fn wait_for_another_leader(&self, before: i32) {
        self.wait_for("another leader", || {
            let leader = current_leader(&self.merged_events())?;
            (leader.cast_signed() != before).then_some(())
        });
    }

    /// Injects a fault into the leader during `stage`, repeating until the events show a failover
    /// while workers held work.
    ///
    /// # Panics
    /// Panics if the stage completes first or the attempts are exhausted.
    pub fn inject_fault_in(&self, stage: &str, strike: LeaderFault) {
        self.wait_for(&format!("work in stage {stage}"), || {
            let events = self.merged_events();
            events.iter().any(|e| is_work(e, stage)).then_some(())
        });
        for strikes in 1.. {
            let leader = self.inject_fault(strike);
            let counts = self.wait_for("the effect of the injected fault", || {
                verdict(&self.merged_events(), stage, &leader)
            });
            if counts {
                return;
            }
            let is_over = self.merged_events().iter().any(|e| is_end(e, stage));
            assert!(
                strikes < MAX_FAULT_ATTEMPTS && !is_over,
                "injected {strike:?} {strikes} times in stage {stage}, but never while work was held\n{}",
                self.logs()
            );
        }
    }

    /// Injects a fault into the leader and waits for a failover. Returns the former leader.
    pub fn inject_fault(&self, strike: LeaderFault) -> Leader {
        let leader = self.leader();
        match strike {
            LeaderFault::Kill => kill(leader.process.into()),
            LeaderFault::KillAll => self.kill_leader_and_followers(&leader, usize::MAX),
            LeaderFault::KillMinority => {
                // Suspend the supervisor so that it does not restart the killed processes.
                self.signal_supervisor(Signal::STOP);
                self.kill_leader_and_followers(
                    &leader,
                    ((self.coordinators().len() - 1) / 2).saturating_sub(1),
                );
                self.wait_for_another_leader(leader.process);
                self.wait_for_progress();
                self.signal_supervisor(Signal::CONT);
            }
            LeaderFault::Stop => {
                signal(leader.process, Signal::STOP);
                self.wait_for_another_leader(leader.process);
                std::thread::sleep(SUSPEND_TIME);
                signal(leader.process, Signal::CONT);
            }
            LeaderFault::Cut(cut) => {
                self.network().cut(&leader.name, cut);
                self.wait_for_another_leader(leader.process);
                self.wait_for_progress();
                self.network().heal(&leader.name, cut);
            }
        }
        self.wait_for_another_leader(leader.process);
        leader
    }

    /// Kills the leader and at most `others` more coordinators.
    fn kill_leader_and_followers(&self, leader: &Leader, others: usize) {
        let names = self.coordinators();
        let processes = names.iter().filter_map(|name| self.process_of(name));
        let others = processes
            .filter(|process| *process != leader.process)
            .take(others);
        for process in [leader.process]
            .into_iter()
            .chain(others.collect::<Vec<_>>())
        {
            kill(process.into());
        }
    }

    /// Waits until another item result or checkpoint is recorded.
    pub fn wait_for_progress(&self) {
        let count = || {
            let events = self.merged_events();
            events
                .iter()
                .filter(|event| is_progress(&event.kind))
                .count()
        };
        let before = count();
        self.wait_for("progress", || (count() > before).then_some(()));
    }

    /// Takes all coordinators down for `outage`, calling `meanwhile` repeatedly during that time.
    ///
    /// # Panics
    /// Panics if a coordinator is not running at the start.
    pub fn without_coordinators(&self, how: Outage, outage: Duration, mut meanwhile: impl FnMut()) {
        let names = self.coordinators();
        let process = |name: &String| self.process_of(name).expect("a coordinator");
        let processes: Vec<i32> = names.iter().map(process).collect();
        let begin = Instant::now();
        // Suspend the supervisor so that it does not restart the killed processes.
        self.signal_supervisor(Signal::STOP);
        for process in &processes {
            signal(*process, how.signal());
        }
        while begin.elapsed() < outage {
            meanwhile();
            // This sleep is part of the simulated outage, not a wait for state.
            std::thread::sleep(Duration::from_millis(100));
        }
        if how == Outage::Stopped {
            for process in &processes {
                signal(*process, Signal::CONT);
            }
        }
        self.signal_supervisor(Signal::CONT);
    }
}

/// Returns whether the last fault hit while work was held, or `None` if that is not yet known.
fn verdict(events: &[Event], stage: &str, struck: &Leader) -> Option<bool> {
    let process = struck.process.cast_unsigned();
    if lost_leadership_at_work(events, stage, process) {
        return Some(true);
    }
    let is_start = |event: &Event| matches!(event.kind, EventKind::CoordinatorStarted { process: p, .. } if p != process);
    let start = events.iter().rposition(is_start)?;
    let since = &events[start..];
    let is_over = events.iter().any(|e| is_end(e, stage));
    // The stage has moved on to new work, so no earlier work is outstanding.
    (is_over || since.iter().any(|e| is_work(e, stage))).then_some(false)
}

/// Returns whether all `count` coordinators are voters, reachable and caught up with the leader.
fn is_healthy(view: &Value, count: usize) -> bool {
    let members = view["members"].as_array().map_or(&[][..], Vec::as_slice);
    let is_there = |member: &Value| {
        let is_heard = member["last_contact_ms"]
            .as_u64()
            .is_some_and(|ago| ago < MAX_SILENCE_MS);
        // A known, small lag shows that the member accepts entries from this leader.
        let is_close = member["lag"].as_u64().is_some_and(|lag| lag < MAX_LAG);
        is_heard && is_close && member["problem"].is_null()
    };
    let have = |role: &str| members.iter().filter(|m| m["role"] == role).count();
    have("leader") == 1 && have("voter") == count - 1 && members.iter().all(is_there)
}

fn is_progress(kind: &EventKind) -> bool {
    matches!(
        kind,
        EventKind::ItemsRecorded { .. } | EventKind::Checkpointed { .. }
    )
}

fn named(view: &Value, id: u64) -> Option<&Value> {
    let mut members = view["members"].as_array()?.iter();
    members
        .find(|member| member["id"] == id)
        .map(|member| &member["name"])
}

/// Sends a signal to a running process.
///
/// # Panics
/// Panics if the process does not exist.
pub fn signal(process: i32, signal: Signal) {
    let process = Pid::from_raw(process).expect("a process id");
    kill_process(process, signal).expect("the process is running");
}

/// Polls `look` until it returns a value. Intended for waits where cluster logs would not explain a
/// timeout.
///
/// # Panics
/// Panics after [`crate::cluster::TIMEOUT`].
pub fn wait_or_panic<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    wait_for(look).unwrap_or_else(|| panic!("timed out waiting for {what}"))
}
