//! Assigns gangs and map items to worker slots.
//!
//! The scheduler is a pure state machine: it takes events and the time, and returns actions. Its
//! state is not replicated; a new leader rebuilds it from the replicated state and from the
//! workers' handshakes. [`Scheduler`] only routes events between components that own their state:
//!
//! | Component | State |
//! |---|---|
//! | `table::WorkerTable` | workers, their health, slot states, index of idle slots |
//! | `shares::FairShares` | usage and queue order per owner; updated by the worker table |
//! | `maps::MapScheduler` | item queues, leases, verification votes, per-job exclusions |
//! | `gangs::GangTable` | lifecycle and progress of each gang |
//! | `gangs::GangQueue` | scheduling passes and slot reservations |
//! | `preemption::Preemptor` | preemption notices |
//! | `classes::ClassAssigner` | proposed numerics classes |
//! | `timers::Timers` | grace period and ticks |
//!
//! # Invariants
//!
//! - `SCHED-1`: a slot gets no work before its worker's handshake. A new leader assigns nothing
//!   until all known workers have reconnected or the grace period has expired.
//! - `SCHED-2`: a slot runs one lease or one rank; a gang gets all its slots at once or none.
//! - `SCHED-3`: the first result of an item is used. Any lease with a valid MAC may deliver it,
//!   regardless of its age.
//! - `SCHED-4`: a report is acknowledged only once it is applied, and therefore durable, or if it
//!   changes nothing.
//! - `SCHED-5`: a roster that lost a member is ended before any member gets other work.
//! - `SCHED-6`: a gang spans hosts only if that gives it more slots, and only hosts whose agents can
//!   reach each other. The ranks on one host are consecutive.
//! - `SCHED-7`: failed work is retried after a backoff, on another worker if one is available. A
//!   worker with repeated failures is quarantined.
//! - `SCHED-8`: slots go to the owner that uses the smallest fraction of its share, and within an
//!   owner by priority, then by submission order. A later job backfills unused slots, but its gangs
//!   do not take slots that an earlier job has just used.
//! - `SCHED-9`: an owner that waits below its share preempts owners above theirs. A preempted gang
//!   first gets time to write a checkpoint.
//! - `SCHED-10`: if a job requests verification, a sample of its results is compared with those of
//!   a second worker before being recorded.
//! - `SCHED-11`: the behavior of a user program can exclude a worker from that job only.

mod classes;
mod context;
mod estimate;
mod events;
mod explain;
mod gangs;
mod handshake;
mod maps;
mod memory;
mod preemption;
mod reasons;
mod reservations;
mod shares;
mod table;
mod timers;
mod view;

pub use events::{Action, ConnectionId, Event, Now};
pub use reasons::{DemandName, Exclusion, Reason, Shortage, WAITS_FOR};
pub use table::{Failures, SlotState, Worker};
pub use timers::{GRACE_MS, HEARTBEAT_MS, LOST_MS, TICK_MS};

use crate::state::{Command, DemandBody, Effect, State, WorkerRegistration};
use classes::ClassAssigner;
use context::{Context, DemandKey, truncated};
use evoring_protocol::event::EventKind;
use evoring_protocol::work::{FailureCause, HeldRank, Lease};
use evoring_protocol::worker::{Hello, RunningWork, WorkerCommand, WorkerReport};
use evoring_protocol::{JobId, SlotIndex, Term, WorkerId};
use gangs::{GangQueue, GangTable};
use maps::MapScheduler;
use preemption::Preemptor;
use std::collections::BTreeSet;
use table::WorkerTable;
use timers::Timers;

/// Assigns gangs and map items to worker slots during one Raft leader's term.
#[derive(Debug)]
pub struct Scheduler {
    term: Term,
    /// Address of the blob store, passed to workers in the handshake.
    blobs: String,
    is_writable: bool,
    timers: Timers,
    workers: WorkerTable,
    classes: ClassAssigner,
    maps: MapScheduler,
    gangs: GangTable,
    gang_queue: GangQueue,
    preemptor: Preemptor,
}

impl Scheduler {
    /// Creates the scheduler for a new Raft term. All items count as unassigned until workers
    /// reconnect and list their leases.
    pub fn new(term: Term, blobs: String, state: &State, now: Now) -> Self {
        let mut scheduler = Self {
            term,
            blobs,
            is_writable: true,
            timers: Timers::new(now.mono_ms),
            workers: WorkerTable::default(),
            classes: ClassAssigner::default(),
            maps: MapScheduler::new(term),
            gangs: GangTable::default(),
            gang_queue: GangQueue::new(),
            preemptor: Preemptor::default(),
        };
        let cx = Context::new(state, now);
        for (job, _, work) in state.active_jobs() {
            for &demand in work.demands.keys() {
                scheduler.add_demand(&cx, (job, demand));
            }
        }
        scheduler
    }

    /// Handles one event, fills idle slots, and returns the resulting actions in order.
    pub fn handle(&mut self, event: Event<'_>, state: &State, now: Now) -> Vec<Action> {
        let mut context = Context::new(state, now);
        let cx = &mut context;
        self.workers.set_time(now.mono_ms);
        match event {
            Event::Hello { connection, hello } => self.hello(cx, connection, hello),
            Event::Report { connection, report } => self.report(cx, connection, report),
            Event::Disconnected { connection, reason } => {
                self.disconnected(cx, connection, &reason)
            }
            Event::Applied(effects) => effects.iter().for_each(|effect| self.applied(cx, effect)),
            Event::Writable(is_writable) => self.is_writable = is_writable,
            Event::Tick => self.tick(cx),
        }
        self.end_grace(cx);
        self.place(cx);
        context.into_actions()
    }

    /// Returns the monotonic time of an early [`Event::Tick`], if waiting gangs may be able to start.
    pub fn deadline_ms(&self) -> Option<u64> {
        let deadline_ms = || self.gang_queue.deadline_ms(&self.workers);
        self.may_assign().then(deadline_ms).flatten()
    }

    fn may_assign(&self) -> bool {
        self.is_writable && !self.timers.is_in_grace()
    }

    /// Assigns waiting work to idle slots: gangs first, then map items.
    fn place(&mut self, cx: &mut Context<'_>) {
        if !self.may_assign() {
            return;
        }
        let (workers, classes, queue) =
            (&mut self.workers, &mut self.classes, &mut self.gang_queue);
        if queue.begin_pass(workers, cx.now.mono_ms) {
            let first_map = self.maps.first_runnable(cx, workers, queue.reservations());
            queue.run_pass(cx, workers, &mut self.gangs, classes, first_map);
        }
        self.maps.place(cx, workers, classes, queue.reservations());
    }

    fn tick(&mut self, cx: &mut Context<'_>) {
        let now_ms = cx.now.mono_ms;
        // Heartbeats that arrived during a stall are still queued behind this tick.
        if self.timers.tick_after_stall(now_ms) {
            self.workers.mark_all_seen(now_ms);
        }
        if !self.timers.begin_sweep(now_ms) {
            return;
        }
        for connection in self.workers.silent_since(now_ms.saturating_sub(LOST_MS)) {
            self.evict(cx, connection, &format!("no heartbeat for {LOST_MS} ms"));
        }
        self.workers.expire_timers(now_ms);
        let slots = self.workers.slot_count();
        let shares = self.workers.shares_mut();
        self.maps.queue_mut().expire_backoffs(shares, now_ms);
        shares.update_entitlements(slots, cx.state.owners().quotas());
        self.maps.queue_mut().expire_leases(cx, &mut self.workers);
        if !self.may_assign() {
            return;
        }
        let reservations = self.gang_queue.reservations();
        self.maps
            .speculate(cx, &mut self.workers, &mut self.classes, reservations);
        if self.workers.idle_count() > 0 {
            for key in self.gangs.begin_resize_checks(now_ms) {
                self.resize(cx, key, false);
            }
        }
        self.preemptor
            .run(cx, &mut self.workers, &mut self.gangs, &mut self.maps);
    }

    /// Ends a new leader's wait for workers when due, declaring absent ones lost (`SCHED-1`).
    fn end_grace(&mut self, cx: &mut Context<'_>) {
        let known = cx.state.workers().keys();
        let absent = known.filter(|worker| !self.workers.is_connected(worker));
        if !self
            .timers
            .end_grace(cx.now.mono_ms, || absent.clone().next().is_none())
        {
            return;
        }
        self.gangs.end_rosters_missing_workers(cx, &self.workers);
        for worker in absent {
            cx.event(EventKind::WorkerLost {
                worker: worker.clone(),
                held_items: 0,
                held_ranks: 0,
                reason: format!("did not reconnect to the new leader within {GRACE_MS} ms"),
            });
        }
    }

    /// Stops a gang's ranks so that it restarts with more of them or off a drained worker.
    fn resize(&mut self, cx: &mut Context<'_>, key: DemandKey, at_checkpoint: bool) {
        let Some(gang) = self.gangs.get(key) else {
            return;
        };
        let (maps, may_grow) = (self.maps.queue().waiting_jobs(), !self.timers.is_in_grace());
        let (queue, workers) = (&self.gang_queue, &self.workers);
        let plan = queue.plan_resize(cx, workers, (key, gang), maps, at_checkpoint, may_grow);
        if let Some((number, end)) = plan {
            self.gangs.end_roster(cx, key, number, end);
        }
    }

    /// Registers a worker and adopts the work that it is still running.
    fn hello(&mut self, cx: &mut Context<'_>, connection: ConnectionId, hello: Hello) {
        if let Err(error) = handshake::validate(&hello, &self.workers) {
            cx.send(connection, WorkerCommand::Refuse(error.clone()));
            return cx.close(connection, &error.message);
        }
        self.gang_queue.mark_changed();
        let name = &hello.worker;
        let (leases, ranks) = handshake::work_to_keep(cx, &hello);
        self.replace_connection(cx, &hello, &leases, &ranks);
        let workers = &mut self.workers;
        workers.connect(connection, &hello, cx.now.mono_ms);
        if cx.state.is_drained(name) {
            workers.drain(name, true);
        }
        let recover = |lease| self.maps.queue_mut().recover(cx, workers, lease);
        let held_items = leases.iter().map(recover).sum();
        for held in &ranks {
            // A rank with a recorded result has already exited.
            let gang = cx.gang((held.job, held.demand));
            if !gang.is_some_and(|gang| gang.results.contains_key(&held.rank)) {
                workers.set(name, held.slot, SlotState::Rank(held.clone()));
            }
        }
        let welcome = WorkerCommand::Welcome {
            term: self.term,
            heartbeat_ms: HEARTBEAT_MS,
            blobs: self.blobs.clone(),
            leases_to_keep: leases.iter().map(|it| (it.term, it.number)).collect(),
            ranks_to_keep: ranks.clone(),
        };
        cx.send(connection, welcome);
        cx.event(EventKind::WorkerJoined {
            worker: name.clone(),
            process: hello.process,
            slots: hello.slots,
            held_items,
            held_ranks: ranks.len() as u32,
        });
        self.gangs.end_rosters_missing_ranks(cx, name, &ranks);
        let admission = WorkerRegistration {
            host: hello.host,
            slots: hello.slots,
            numerics: hello.numerics,
        };
        if cx.state.workers().get(name) != Some(&admission) {
            let worker = hello.worker;
            cx.propose(Command::AdmitWorker { worker, admission });
        }
    }

    /// Closes a reconnecting worker's old connection and fails the work that it no longer runs.
    fn replace_connection(
        &mut self,
        cx: &mut Context<'_>,
        hello: &Hello,
        leases: &[Lease],
        ranks: &[HeldRank],
    ) {
        let old = self.workers.by_name(&hello.worker);
        let Some((old, connection)) = old.and_then(|old| Some((old, old.connection?))) else {
            return;
        };
        if old.incarnation == hello.incarnation {
            cx.close(
                connection,
                "replaced by a newer connection of the same agent",
            );
            self.fail_work(cx, &hello.worker, leases, ranks, "the worker reconnected");
        } else {
            let reason = "the worker's agent restarted";
            cx.close(connection, "replaced by a newer agent of the same name");
            self.report_lost(cx, &hello.worker, reason);
            self.fail_work(cx, &hello.worker, leases, ranks, reason);
        }
    }

    /// Closes a connection and treats its worker as lost.
    fn evict(&mut self, cx: &mut Context<'_>, connection: ConnectionId, reason: &str) {
        cx.close(connection, reason);
        self.disconnected(cx, connection, reason);
    }

    fn disconnected(&mut self, cx: &mut Context<'_>, connection: ConnectionId, reason: &str) {
        let Some((name, _)) = self.workers.by_connection(connection) else {
            return;
        };
        let name = name.clone();
        self.gang_queue.mark_changed();
        self.report_lost(cx, &name, reason);
        let reason = format!("worker {name} was lost: {reason}");
        self.fail_work(cx, &name, &[], &[], &reason);
        self.workers.disconnect(&name);
    }

    fn report_lost(&self, cx: &mut Context<'_>, worker: &WorkerId, reason: &str) {
        cx.event(EventKind::WorkerLost {
            worker: worker.clone(),
            held_items: self.maps.queue().items_held_by(worker),
            held_ranks: self.workers.ranks_of(worker).count() as u32,
            reason: reason.to_owned(),
        });
    }

    /// Fails all work of a worker except the given leases and ranks.
    fn fail_work(
        &mut self,
        cx: &mut Context<'_>,
        worker: &WorkerId,
        leases: &[Lease],
        ranks: &[HeldRank],
        reason: &str,
    ) {
        let (workers, maps) = (&mut self.workers, self.maps.queue_mut());
        maps.fail_leases_of(cx, workers, worker, leases, reason);
        self.gangs.fail_ranks_of(cx, workers, worker, ranks, reason);
    }

    fn report(&mut self, cx: &mut Context<'_>, connection: ConnectionId, report: WorkerReport) {
        let (workers, now_ms) = (&mut self.workers, cx.now.mono_ms);
        let Some((name, _)) = workers.by_connection(connection) else {
            return cx.close(connection, "this worker was declared lost; reconnect");
        };
        let name = name.clone();
        workers.mark_seen(connection, now_ms);
        match report {
            WorkerReport::Hello(_) => self.evict(cx, connection, "duplicate handshake"),
            WorkerReport::LinkAddress { address } => {
                workers.set_peer_address(&name, address);
                self.gang_queue.mark_changed();
            }
            WorkerReport::PeerUnreachable { address } => {
                if let Some((worker, pause_ms)) = workers.record_unreachable(address, now_ms) {
                    tracing::warn!(%worker, from = %name, %address, pause_ms, "worker unreachable from a peer; multi-host gangs paused (is UDP blocked?)");
                }
            }
            WorkerReport::Heartbeat { executors } => {
                for (process, slot) in executors.into_iter().zip((0u32..).map(SlotIndex)) {
                    if workers.record_executor(&name, slot, process) {
                        let worker = name.clone();
                        cx.event(EventKind::ExecutorStarted {
                            worker,
                            slot,
                            process,
                        });
                    }
                }
            }
            WorkerReport::Results {
                sequence,
                lease,
                outcomes,
            } => {
                match self
                    .maps
                    .record_outcomes(cx, workers, &name, &lease, outcomes)
                {
                    Ok(command) => cx.acknowledge(connection, sequence, command),
                    Err(reason) => self.evict(cx, connection, &reason),
                }
            }
            WorkerReport::Rank {
                sequence,
                held,
                event,
            } => {
                let command = self.gangs.record_event(cx, workers, &name, &held, event);
                cx.acknowledge(connection, sequence, command);
            }
            WorkerReport::Progress { held, progress } => {
                self.gangs
                    .record_progress(cx, workers, &name, &held, progress);
            }
            WorkerReport::ExecutorExited {
                slot,
                process,
                status,
                last_lines,
                running: ran,
            } => {
                let exit = (truncated(&status), truncated(&last_lines));
                self.executor_exited(cx, &name, slot, process, exit, ran);
            }
            WorkerReport::Log { job, lines } => {
                let lines = lines.iter().map(|line| truncated(line)).collect();
                let worker = Some(name);
                cx.emit(Action::Log { job, worker, lines });
            }
        }
    }

    /// Fails the lease or rank that an executor process was running when it exited. The slot's
    /// other work is unaffected: the agent keeps it for the next executor.
    fn executor_exited(
        &mut self,
        cx: &mut Context<'_>,
        name: &WorkerId,
        slot: SlotIndex,
        process: u32,
        (status, last_lines): (String, String),
        ran: Option<RunningWork>,
    ) {
        let (workers, maps) = (&mut self.workers, self.maps.queue_mut());
        if workers.slot(name, slot).is_none() {
            return;
        }
        let (lease, rank) = match ran {
            Some(RunningWork::Lease { term, number }) => {
                let lease = maps.leases().get((term, number));
                let lease = lease.filter(|lease| lease.worker == *name && lease.slot == slot);
                (lease.map(|it| ((term, number), it.open.len() as u32)), None)
            }
            Some(RunningWork::Rank(held)) if held.slot == slot && workers.holds(name, &held) => {
                (None, Some(held))
            }
            _ => (None, None),
        };
        let mut reason = format!("the executor of worker {name} slot {slot} exited ({status})");
        if !last_lines.is_empty() {
            reason = format!("{reason}: {last_lines}");
        }
        cx.event(EventKind::ExecutorExited {
            worker: name.clone(),
            slot,
            process,
            held_items: lease.map_or(0, |(_, items)| items),
            held_ranks: u32::from(rank.is_some()),
            status,
        });
        if let Some((id, _)) = lease {
            workers.record_failure(name, cx.now.mono_ms);
            maps.fail_lease(cx, workers, id, &reason, FailureCause::Failed);
        }
        if let Some(held) = &rank {
            self.gangs.executor_exited(cx, workers, name, held, reason);
        }
        self.gang_queue.mark_changed();
        workers.restart(name, slot, cx.now.mono_ms, rank);
    }

    /// Updates the scheduler's components for one effect of an applied Raft log entry.
    fn applied(&mut self, cx: &mut Context<'_>, effect: &Effect) {
        if !matches!(
            effect,
            Effect::ItemsRecorded { .. } | Effect::ItemsPending { .. } | Effect::Event(_)
        ) {
            self.gang_queue.mark_changed();
        }
        let (workers, maps) = (&mut self.workers, &mut self.maps);
        match *effect {
            Effect::DemandStarted { job, demand } => self.add_demand(cx, (job, demand)),
            Effect::DemandEnded { job, demand } => self.remove_demand(cx, (job, demand)),
            Effect::ItemsRecorded {
                job,
                demand,
                ref items,
            } => {
                maps.update_size(cx, workers.shares_mut(), (job, demand), items);
                maps.queue_mut().complete(cx, workers, (job, demand), items);
            }
            Effect::ItemsCanceled {
                job,
                demand,
                ref items,
            } => {
                maps.update_size(cx, workers.shares_mut(), (job, demand), items);
                maps.queue_mut().abandon(cx, workers, (job, demand), items);
            }
            Effect::ItemsPending {
                job,
                demand,
                ref items,
            } => {
                let (shares, key) = (workers.shares_mut(), (job, demand));
                maps.update_size(cx, shares, key, &[]);
                maps.queue_mut().retry(shares, key, items, cx.now.mono_ms);
            }
            Effect::ClassAssigned { job } => maps.queue_mut().drop_cached(cx, job),
            Effect::RosterCommitted { job, demand } => {
                self.preemptor.cancel_notice((job, demand));
                self.gangs.start_roster(cx, workers, (job, demand));
            }
            Effect::RosterBroken { job, demand } => {
                self.preemptor.cancel_notice((job, demand));
                self.gangs.requeue(cx, workers, (job, demand));
            }
            Effect::Checkpointed { job, demand } => {
                let key = (job, demand);
                self.gangs.record_checkpoint(key);
                match self.preemptor.notice(key) {
                    Some(_) => self.preemptor.preempt(cx, &mut self.gangs, key),
                    None => self.resize(cx, key, true),
                }
            }
            Effect::JobEnded { job } => self.remove_job(cx, job),
            Effect::PriorityChanged { job } => self.update_job(cx, job),
            Effect::WorkerDrained { ref worker } => {
                let names = workers.iter().map(|(name, _)| name);
                let affected = names.filter(|it| *it == worker || it.machine() == worker.as_str());
                for name in affected.cloned().collect::<Vec<_>>() {
                    workers.drain(&name, cx.state.is_drained(&name));
                }
                maps.trust_applied(cx, workers, worker);
            }
            Effect::Event(_) | Effect::StoreBlob(_) => {}
        }
    }

    /// Registers an active job for fair-share accounting, or updates its priority.
    fn update_job(&mut self, cx: &Context<'_>, id: JobId) {
        if let Some(job) = cx.state.jobs().get(&id).filter(|job| job.work().is_some()) {
            self.workers.shares_mut().update_job(id, job);
        }
    }

    fn add_demand(&mut self, cx: &Context<'_>, key: DemandKey) {
        self.update_job(cx, key.0);
        let shares = self.workers.shares_mut();
        match cx.demand(key).map(|state| &state.body) {
            Some(DemandBody::Map(map)) => self.maps.insert(cx, shares, key, map),
            Some(DemandBody::Gang(gang)) => self.gangs.insert(shares, key, gang, cx.now.mono_ms),
            // The demand ended within the same log entry.
            None => {}
        }
    }

    fn remove_demand(&mut self, cx: &mut Context<'_>, key: DemandKey) {
        self.maps.remove(cx, &mut self.workers, key);
        self.gangs.remove(cx, &mut self.workers, key);
        self.preemptor.remove(key);
    }

    fn remove_job(&mut self, cx: &mut Context<'_>, job: JobId) {
        let maps = self.maps.queue().of_job(job).map(|(key, _)| *key);
        let gangs = self.gangs.of_job(job).map(|(key, _)| *key);
        for key in maps.chain(gangs).collect::<BTreeSet<_>>() {
            self.remove_demand(cx, key);
        }
        self.workers.shares_mut().job_ended(job);
        self.classes.remove_job(job);
        self.maps.remove_job(job);
    }
}

#[cfg(test)]
mod tests;
