//! What applied entries mean for the soft state.

use super::checks::Checks;
use super::gangs::GangWork;
use super::maps::MapWork;
use super::shares::Waiting;
use super::{Context, Scheduler};
use crate::state::{Body, Effect};
use evoring_jobs::driver::ItemRule;
use evoring_protocol::work::FailureCause;
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{DemandId, ItemIndex, JobId, Term};
use std::collections::BTreeSet;

impl Scheduler {
    pub(super) fn applied(&mut self, context: Context<'_>, effect: &Effect) {
        if !matches!(
            effect,
            Effect::ItemsRecorded { .. } | Effect::ItemsWait { .. } | Effect::Event(_)
        ) {
            self.gangs_changed = true;
        }
        match effect {
            Effect::DemandStarted { job, demand } => self.demand_started(context, *job, *demand),
            Effect::DemandEnded { job, demand } => self.demand_ended(*job, *demand),
            Effect::ItemsRecorded { job, demand, items } => {
                self.count_items(context, (*job, *demand), items);
                self.items_recorded(*job, *demand, items)
            }
            Effect::ItemsGivenUp { job, demand, items } => {
                self.count_items(context, (*job, *demand), items);
                self.give_up_items(context, *job, *demand, items);
            }
            Effect::ItemsWait { job, demand, items } => {
                self.count_items(context, (*job, *demand), &[]);
                if let Some(map) = self.maps.get_mut(&(*job, *demand)) {
                    for &item in items {
                        // A worker that was lost may be back with the result before its loss is committed.
                        if !map.holders.contains_key(&item) && !map.reported.contains(&item) {
                            map.put_back(item, context.now.mono_ms);
                        }
                    }
                    if !map.delayed.is_empty() {
                        self.delaying.insert((*job, *demand));
                    }
                    let shares = &mut self.workers.shares;
                    shares.waits(Waiting::Maps, *job, *demand, 1);
                }
            }
            Effect::ClassAssigned { job } => self.class_assigned(context, *job),
            Effect::RosterCommitted { job, demand } => self.start_roster(context, *job, *demand),
            Effect::RosterBroken { job, demand } => {
                self.stop_ranks(*job, *demand);
                if let Some(gang) = self.gangs.get_mut(&(*job, *demand)) {
                    gang.wait_again(context.now.mono_ms);
                    self.gang_waits(context, *job, *demand);
                }
            }
            Effect::Checkpointed { job, demand } => self.checkpointed(context, *job, *demand),
            Effect::JobEnded { job } => {
                let of_job = (*job, DemandId(0))..=(*job, DemandId(u32::MAX));
                let maps = self.maps.range(of_job.clone()).map(|(key, _)| key.1);
                let demands: BTreeSet<DemandId> = maps
                    .chain(self.gangs.range(of_job).map(|(key, _)| key.1))
                    .collect();
                for demand in demands {
                    self.demand_ended(*job, demand);
                }
                self.workers.shares.job_ended(*job);
                self.classes_proposed.remove(job);
                self.item_times.remove(job);
                self.exclusions.remove(job);
            }
            Effect::PriorityChanged { job } => {
                if let Some(known) = context
                    .state
                    .jobs()
                    .get(job)
                    .filter(|job| job.work().is_some())
                {
                    self.workers.shares.note_job(*job, known);
                }
            }
            Effect::WorkerDrained { worker } => {
                let workers = self.workers.iter().map(|(name, _)| name.clone());
                let of_machine =
                    workers.filter(|name| name == worker || name.machine() == worker.as_str());
                for name in of_machine.collect::<Vec<_>>() {
                    let is_drained = context.state.is_drained(&name);
                    self.workers.drain(&name, is_drained);
                }
                self.distrust_proposed.remove(worker);
                if context.state.distrusted().contains(worker) {
                    let leases = self.leases.iter();
                    let its = leases.filter(|(_, lease)| lease.worker == *worker);
                    for key in its.map(|(key, _)| *key).collect::<Vec<_>>() {
                        self.take_lease(context, key, "its worker gave wrong results");
                    }
                }
            }
            Effect::Event(_) | Effect::StoreBlob(_) => {}
        }
    }

    /// Puts a gang into the queue.
    fn gang_waits(&mut self, context: Context<'_>, job: JobId, demand: DemandId) {
        let state = context.state.demand(job, demand);
        if let Some(gang) = state.and_then(|state| state.gang()) {
            let shares = &mut self.workers.shares;
            shares.waits(Waiting::Gangs, job, demand, gang.min);
        }
    }

    pub(super) fn demand_started(&mut self, context: Context<'_>, job: JobId, demand: DemandId) {
        if let Some(known) = context
            .state
            .jobs()
            .get(&job)
            .filter(|job| job.work().is_some())
        {
            self.workers.shares.note_job(job, known);
        }
        match context.state.demand(job, demand).map(|state| &state.body) {
            Some(Body::Map(map)) => {
                let times = self.item_times.get(&job);
                let item_ms = times.and_then(|times| times.get(&map.call.kernel)).copied();
                let work =
                    MapWork::new(map.call.kernel.clone(), map.open_items().collect(), item_ms);
                let is_program = matches!(map.rule, ItemRule::Program { .. });
                let known = context.state.jobs().get(&job);
                let share = known.map_or(0.0, |job| job.policy.verify);
                let checks = (share > 0.0).then(|| Checks::new(share, map.evaluated));
                let work = MapWork {
                    checks,
                    is_program,
                    ..work
                };
                self.maps.insert((job, demand), work);
                self.count_items(context, (job, demand), &[]);
                let shares = &mut self.workers.shares;
                shares.waits(Waiting::Maps, job, demand, 1);
            }
            Some(Body::Gang(gang)) => {
                let work = GangWork::new(gang.roster.as_ref(), context.now.mono_ms);
                self.gangs.insert((job, demand), work);
                if gang.roster.is_none() {
                    self.gang_waits(context, job, demand);
                }
            }
            // It ended within the same entry.
            None => {}
        }
    }

    fn demand_ended(&mut self, job: JobId, demand: DemandId) {
        if let Some(map) = self.maps.get(&(job, demand)) {
            self.workers.shares.resize(job, map.size.bytes, 0);
        }
        let map = self.maps.get(&(job, demand));
        let holders = map
            .into_iter()
            .flat_map(|map| map.holders.values().flatten());
        let leases: BTreeSet<(Term, u64)> = holders.copied().collect();
        for key in leases {
            self.stop_lease(key);
        }
        self.maps.remove(&(job, demand));
        for what in [Waiting::Maps, Waiting::Gangs] {
            self.workers.shares.waits_no_more(what, job, demand);
        }
        if self.gangs.contains_key(&(job, demand)) {
            self.stop_ranks(job, demand);
            self.gangs.remove(&(job, demand));
        }
    }

    /// Tells a holder that its items have their results.
    fn stop_lease(&mut self, key: (Term, u64)) {
        let Some(running) = self.drop_lease(key) else {
            return;
        };
        if let Some(connection) = self.workers.connection(&running.worker) {
            self.send(
                connection,
                WorkerCommand::StopLease {
                    term: key.0,
                    number: key.1,
                },
            );
        }
    }

    fn items_recorded(&mut self, job: JobId, demand: DemandId, items: &[ItemIndex]) {
        let Some(map) = self.maps.get_mut(&(job, demand)) else {
            return;
        };
        let mut done = BTreeSet::new();
        for item in items {
            map.reported.remove(item);
            map.take_out(*item);
            map.failed.remove(item);
            for key in map.holders.remove(item).unwrap_or_default() {
                if let Some(running) = self.leases.get_mut(&key) {
                    running.open.remove(item);
                    if running.open.is_empty() {
                        done.insert(key);
                    }
                }
            }
        }
        for key in done {
            self.stop_lease(key);
        }
    }

    /// Stops whoever runs items that nobody wants any more; what else their leases hold goes to others.
    fn give_up_items(
        &mut self,
        context: Context<'_>,
        job: JobId,
        demand: DemandId,
        items: &[ItemIndex],
    ) {
        let Some(map) = self.maps.get(&(job, demand)) else {
            return;
        };
        let holders = items.iter().filter_map(|item| map.holders.get(item));
        let holders: BTreeSet<(Term, u64)> = holders.flatten().copied().collect();
        self.items_recorded(job, demand, items);
        for key in holders {
            let Some(running) = self.leases.get(&key) else {
                continue;
            };
            if let Some(connection) = self.workers.connection(&running.worker) {
                let (term, number) = key;
                self.send(connection, WorkerCommand::StopLease { term, number });
            }
            let reason = "an item of the same batch was given up";
            self.lose_lease(context, key, reason, FailureCause::Lost);
        }
    }

    /// With its class a job's maps may have been answered by the cache, in part.
    fn class_assigned(&mut self, context: Context<'_>, job: JobId) {
        let of_job = (job, DemandId(0))..=(job, DemandId(u32::MAX));
        for (key, work) in self.maps.range_mut(of_job) {
            if let Some(map) = context
                .state
                .demand(key.0, key.1)
                .and_then(|demand| demand.map())
            {
                work.pending.retain(|&item| map.attempt(item).is_some());
            }
        }
    }
}
