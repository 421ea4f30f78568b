//! A compromised worker. It has a valid certificate, eavesdrops on all workers' reports, and sends
//! forged versions of them alongside its own.
//!
//! Forged data contains [`FORGED`] so that the `identity` invariant can detect it in the log.
//! Reports about its own work are honest, since wrong results are the concern of result
//! verification.

use super::counters::Sometimes;
use super::rng::SimRng;
use super::world::World;
use evoring_protocol::work::{Checkpoint, FailureCause, HeldRank, ItemOutcome, Lease, WorkError};
use evoring_protocol::worker::{RankEvent, RunningWork, WorkerReport};
use evoring_protocol::{Digest, SlotIndex, WorkerId};

/// Marker embedded in all forged data.
pub(super) const FORGED: &[u8; 16] = b"made up by rogue";
/// Index of the compromised agent.
const ROGUE: usize = 0;
/// A slot index that no worker has. The agent's real slots are used for its honest work.
const UNUSED_SLOT: SlotIndex = SlotIndex(77);
/// Probability (parts per million) of forging a copy of an observed report.
const FORGERY_PPM: u64 = 30_000;
/// First sequence number of forged reports, high enough that their acknowledgments never match
/// honest reports.
const FIRST_SEQUENCE: u64 = 1 << 60;

/// State of the compromised worker.
pub(super) struct Rogue {
    /// Separate PRNG, so that forging does not consume the main random stream.
    dice: SimRng,
    sequence: u64,
    /// Last observed lease of another worker. The next field is the last observed rank.
    lease: Option<Lease>,
    rank: Option<HeldRank>,
}

impl Rogue {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            dice: SimRng::new(seed ^ 0x0bad_0bad),
            sequence: FIRST_SEQUENCE,
            lease: None,
            rank: None,
        }
    }

    /// Forges a report based on one observed from another worker.
    fn forge(&mut self, heard: &WorkerReport, own: &WorkerId) -> Option<WorkerReport> {
        self.sequence += 1;
        let sequence = self.sequence;
        match heard {
            WorkerReport::Results {
                lease, outcomes, ..
            } => {
                self.lease = Some(lease.clone());
                let mut lease = lease.clone();
                match self.dice.below(4) {
                    0 => {
                        return Some(ended(
                            UNUSED_SLOT,
                            RunningWork::Lease {
                                term: lease.term,
                                number: lease.number,
                            },
                        ));
                    }
                    1 => lease.worker = own.clone(),
                    2 => {
                        lease.worker = own.clone();
                        lease.number += 1;
                    }
                    _ => {}
                }
                let outcomes = outcomes
                    .iter()
                    .map(|outcome| self.outcome(outcome))
                    .collect();
                Some(WorkerReport::Results {
                    sequence,
                    lease,
                    outcomes,
                })
            }
            WorkerReport::Rank { held, .. } => {
                self.rank = Some(held.clone());
                let held = held.clone();
                let event = match self.dice.below(4) {
                    0 => return Some(ended(UNUSED_SLOT, RunningWork::Rank(held))),
                    1 => RankEvent::Finished {
                        result: FORGED.to_vec(),
                    },
                    2 => RankEvent::Failed(forged_error()),
                    _ => RankEvent::Checkpointed(forged_checkpoint(self.dice.below(20))),
                };
                Some(WorkerReport::Rank {
                    sequence,
                    held,
                    event,
                })
            }
            _ => None,
        }
    }

    fn outcome(&mut self, outcome: &ItemOutcome) -> ItemOutcome {
        let result = match self.dice.chance(500_000) {
            true => Ok(FORGED.to_vec()),
            false => Err(forged_error()),
        };
        ItemOutcome {
            index: outcome.index,
            result,
        }
    }
}

fn forged_error() -> WorkError {
    WorkError {
        message: String::from_utf8_lossy(FORGED).into_owned(),
        cause: FailureCause::Permanent,
    }
}

fn forged_checkpoint(step: u64) -> Checkpoint {
    let mut digest = [0; 32];
    digest[..FORGED.len()].copy_from_slice(FORGED);
    Checkpoint {
        step: evoring_protocol::Step(step),
        digest: Digest(digest),
    }
}

fn ended(slot: SlotIndex, ran: RunningWork) -> WorkerReport {
    let text = String::from_utf8_lossy(FORGED).into_owned();
    WorkerReport::ExecutorExited {
        slot,
        process: 1,
        status: text.clone(),
        last_lines: text,
        running: Some(ran),
    }
}

impl World {
    /// Lets the compromised worker observe a report and possibly send a forgery. Its own hello is
    /// altered to claim the observed lease and rank.
    pub(super) fn rogue_observe(&mut self, speaker: usize, report: &mut WorkerReport) {
        let (is_calm, own) = (
            self.now >= self.plan.recovery_start_us,
            self.agents.get(ROGUE),
        );
        let Some(rogue) = self.rogue.as_mut().filter(|_| !is_calm) else {
            return;
        };
        let Some(own) = own.filter(|_| rogue.dice.chance(FORGERY_PPM) || is_hello(report)) else {
            return;
        };
        if let WorkerReport::Hello(hello) = report {
            if speaker == ROGUE {
                hello.leases.extend(rogue.lease.take());
                hello.ranks.extend(rogue.rank.take());
            }
            return;
        }
        let forged = match speaker == ROGUE {
            true => None,
            false => rogue.forge(report, &own.name),
        };
        if let (Some(forged), Some(connection)) = (forged, own.connection) {
            self.checker.counters.hit(Sometimes::ReportForged);
            self.link_up(connection, forged);
        }
    }
}

fn is_hello(report: &WorkerReport) -> bool {
    matches!(report, WorkerReport::Hello(_))
}
