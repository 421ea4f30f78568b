//! Recording and replay of a search's events and actions. Drivers are pure, so the same events
//! always produce the same actions.

use crate::driver::{Driver as _, DriverAction, DriverEvent};
use crate::kind::JobDriver;
use evoring_protocol::Digest;
use evoring_protocol::bounded::bytes;
use serde::{Deserialize, Serialize};

/// Artifact directory for the chunks of a job's replay log (its driver's events).
const HISTORY_DIR: &str = "history/";
/// Minimum size in bytes of each chunk of a job's replay log, except the last.
const CHUNK_BYTES: usize = 1 << 20;

/// Returns whether an artifact name denotes a chunk of a job's replay log.
pub fn is_chunk(name: &str) -> bool {
    name.starts_with(HISTORY_DIR)
}

/// Writer of a running job's replay log of driver events. Part of the replicated state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Recorder {
    /// Tail of the replay log that has not been stored as an artifact yet.
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
    bytes: Vec<u8>,
    /// Number of replay log chunks stored as artifacts so far.
    chunks: u32,
}

/// A recorded driver step: an event and the digest of the resulting actions.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct RecordedStep {
    event: DriverEvent,
    actions: Digest,
}

fn append<T: Serialize>(to: &mut Vec<u8>, what: &T) {
    // Serializing plain data into a `Vec` cannot fail.
    *to = postcard::to_extend(what, std::mem::take(to))
        .unwrap_or_else(|e| panic!("cannot encode a history step: {e}"));
}

fn digest(actions: &[DriverAction]) -> Digest {
    let mut bytes = Vec::new();
    append(&mut bytes, &actions);
    Digest::of(&bytes)
}

impl Recorder {
    /// Starts a job's replay log with its driver's initial state.
    pub fn new(driver: &JobDriver) -> Self {
        let mut bytes = Vec::new();
        append(&mut bytes, driver);
        Self { bytes, chunks: 0 }
    }

    /// Appends a driver event and the digest of the resulting actions to the replay log.
    pub fn add(&mut self, event: &DriverEvent, actions: &[DriverAction]) {
        append(&mut self.bytes, event);
        append(&mut self.bytes, &digest(actions));
    }

    /// Takes the buffered replay log and its artifact name, if it fills a chunk or `is_last`.
    pub fn take_chunk(&mut self, is_last: bool) -> Option<(String, Vec<u8>)> {
        let is_due = self.bytes.len() >= CHUNK_BYTES || is_last && !self.bytes.is_empty();
        is_due.then(|| {
            self.chunks += 1;
            let name = format!("{HISTORY_DIR}{:06}", self.chunks);
            (name, std::mem::take(&mut self.bytes))
        })
    }
}

/// Error from replaying a job's recorded driver events.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// A chunk of the job's replay log could not be decoded.
    #[error("{0}: byte {1} of {2}: {3}")]
    Malformed(String, usize, usize, String),
    /// The driver's actions differ from the recording.
    #[error("step {step}, {event}: replayed actions differ from the recording")]
    Differs {
        /// 1-based number of the first replayed event whose actions differ from the recording.
        step: u64,
        /// Description of the replayed event whose actions differ from the recording.
        event: String,
    },
}

/// Replayer that feeds a job's recorded events to its driver and checks the actions.
#[derive(Debug, Default)]
pub struct Replay {
    driver: Option<JobDriver>,
    /// Number of driver events replayed.
    pub steps: u64,
    /// Number of map item results in the replayed events.
    pub results: u64,
    /// Outcome of the replayed job ("finished" or "failed: …"), once reached.
    pub outcome: Option<String>,
}

impl Replay {
    /// Replays the next chunk, calling the callback with each step's number, event and actions.
    ///
    /// # Errors
    /// Returns an error if the chunk is malformed or the actions differ from the recording.
    pub fn replay_chunk(
        &mut self,
        name: &str,
        bytes: &[u8],
        mut heard: impl FnMut(u64, &DriverEvent, &[DriverAction]),
    ) -> Result<(), ReplayError> {
        let malformed = |rest: &[u8], reason: &dyn std::fmt::Display| {
            let at = bytes.len() - rest.len();
            ReplayError::Malformed(name.to_owned(), at, bytes.len(), reason.to_string())
        };
        let mut rest = bytes;
        if self.driver.is_none() {
            let first = postcard::take_from_bytes::<JobDriver>(rest);
            let (driver, after) = first.map_err(|error| malformed(rest, &error))?;
            (self.driver, rest) = (Some(driver), after);
        }
        while let Some(driver) = self.driver.as_mut().filter(|_| !rest.is_empty()) {
            let next = postcard::take_from_bytes::<RecordedStep>(rest);
            let (RecordedStep { event, actions }, after) =
                next.map_err(|error| malformed(rest, &error))?;
            self.steps += 1;
            let taken = driver.on(&event).map_err(|error| malformed(rest, &error))?;
            if digest(&taken) != actions {
                let event = describe(&event);
                let step = self.steps;
                return Err(ReplayError::Differs { step, event });
            }
            self.results += match &event {
                DriverEvent::MapFinished { results, .. } => results.len() as u64,
                DriverEvent::Results { results, .. } => results.len() as u64,
                _ => 0,
            };
            let last = taken.iter().find_map(|action| match action {
                DriverAction::Finish { .. } => Some("finished".to_owned()),
                DriverAction::Fail { error } => Some(format!("failed: {error}")),
                _ => None,
            });
            self.outcome = self.outcome.take().or(last);
            heard(self.steps, &event, &taken);
            rest = after;
        }
        Ok(())
    }
}

/// Returns a human-readable description of a job driver's input event.
pub fn describe(event: &DriverEvent) -> String {
    match event {
        DriverEvent::Start => "job started".to_owned(),
        DriverEvent::GangFinished { demand, .. } => format!("training {demand} finished"),
        DriverEvent::MapFinished { results, .. } => format!("{} results", results.len()),
        DriverEvent::Results { results, .. } => format!("{} results", results.len()),
        DriverEvent::DemandFailed { error, .. } => format!("failure: {error}"),
        DriverEvent::Retracted { results, .. } => format!("{} results retracted", results.len()),
        DriverEvent::ClientMessage(message) => format!("client message of {} bytes", message.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Demand;
    use crate::fake::compute;
    use crate::job_file::parse;
    use evoring_protocol::DemandId;

    const JOB: &str = "name = \"x\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\npopulation_size = 8\ngenerations = 5\n";

    /// Runs a small search to completion and returns the named chunks of its replay log.
    fn recorded() -> Vec<(String, Vec<u8>)> {
        let mut driver = parse("x.toml", JOB).unwrap().driver;
        let mut recorder = Recorder::new(&driver);
        let mut events = vec![DriverEvent::Start];
        while let Some(event) = events.pop() {
            let actions = driver.on(&event).unwrap();
            recorder.add(&event, &actions);
            for action in actions {
                if let DriverAction::Run {
                    demand,
                    what: Demand::Map { items, call, .. },
                    ..
                } = action
                {
                    let results = items
                        .iter()
                        .map(|item| compute(&call.kernel, &call.payload, item).unwrap());
                    events.push(DriverEvent::MapFinished {
                        demand,
                        results: results.collect(),
                        evaluated: 8,
                        cache_hits: 0,
                    });
                }
            }
        }
        recorder.take_chunk(true).into_iter().collect()
    }

    fn replayed(pieces: &[(String, Vec<u8>)]) -> Result<Replay, ReplayError> {
        let mut replay = Replay::default();
        for (name, bytes) in pieces {
            replay.replay_chunk(name, bytes, |_, _, _| {})?;
        }
        Ok(replay)
    }

    /// Replay reproduces a search and detects every altered action digest and most altered results.
    #[test]
    fn replay_reproduces_history() {
        let pieces = recorded();
        assert!(pieces.len() == 1 && is_chunk(&pieces[0].0));
        let replay = replayed(&pieces).unwrap();
        assert_eq!((replay.steps, replay.results), (7, 48));
        assert_eq!(replay.outcome.as_deref(), Some("finished"));
        let first = Recorder::new(&parse("x.toml", JOB).unwrap().driver)
            .bytes
            .len();
        let is_noticed = |place: &usize| {
            let mut wrong = pieces.clone();
            wrong[0].1[*place] ^= 1;
            replayed(&wrong).is_err()
        };
        let end = pieces[0].1.len();
        assert!((end - 32..end).all(|place| is_noticed(&place)));
        let places = (first..end).step_by(7);
        let noticed = places.clone().filter(is_noticed).count();
        assert!(noticed * 2 > places.len(), "{noticed} of {}", places.len());
        assert_eq!(
            describe(&DriverEvent::GangFinished {
                demand: DemandId(3),
                result: Vec::new()
            }),
            "training 3 finished"
        );
    }
}
