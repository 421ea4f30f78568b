//! `map.calls`: a job to which a client streams remote function calls, receiving each result as it
//! completes.

use super::call::{Item, ProgramResult, Start};
use super::job_file::ProgramSection;
use crate::calls::{decode, encode};
use crate::conversation::Conversation;
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent, ResultStatus};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError};
use crate::step::{Demands, Step, error};
use evoring_protocol::bounded::pieces;
use evoring_protocol::limits::MAP_ITEMS;
use evoring_protocol::{DemandId, Digest, ItemIndex};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const STAGE: &str = "calls";

/// Client message that submits or cancels remote function calls in a `map.calls` job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRequest {
    /// Sequence number of the client's message, from 1. Duplicates are ignored.
    pub number: u64,
    /// Number of the job's responses that the client has read so far.
    pub read: u64,
    /// Remote function calls to run, numbered from 0 in order of arrival across all messages.
    pub calls: Calls,
    /// Sequence numbers of the remote function calls to cancel.
    pub cancelled: Vec<u64>,
    /// Whether the client will submit nothing more; the job then finishes once all calls complete.
    pub is_last: bool,
}

/// Remote function calls submitted in one client message, inline or as an uploaded file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Calls {
    /// Serialized remote function calls, sent inline in the message.
    Texts(
        #[serde(serialize_with = "pieces::serialize")]
        #[serde(deserialize_with = "pieces::at_most::<_, { usize::MAX }, { usize::MAX }>")]
        Vec<Vec<u8>>,
    ),
    /// Digest and line count of an uploaded file with one remote function call per line.
    Lines(Digest, u32),
}

impl Calls {
    fn count(&self) -> u32 {
        match self {
            Self::Texts(texts) => texts.len() as u32,
            Self::Lines(_, count) => *count,
        }
    }
}

/// Response to the client with each completed function call's [`crate::driver::ProgramOutcome`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reply {
    /// Sequence numbers of the completed remote function calls.
    pub calls: Vec<u64>,
    /// Serialized outcome of each completed function call, in the order of `calls`.
    #[serde(serialize_with = "pieces::serialize")]
    #[serde(deserialize_with = "pieces::at_most::<_, { usize::MAX }, { usize::MAX }>")]
    pub outcomes: Vec<Vec<u8>>,
}

/// Consecutively numbered remote function calls that are scheduled as one parallel map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Batch {
    /// Sequence number of the batch's first remote function call.
    first: u64,
    /// Number of remote function calls in the batch.
    items: u32,
    /// Number of the batch's function calls that have not completed.
    open: u32,
    /// Whether newly submitted function calls may still be appended to the batch.
    grows: bool,
}

/// Driver of `map.calls`, which runs a client's remote function calls in batches. Inline calls
/// share a growing batch; each uploaded file gets its own.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CallsDriver {
    program: ProgramSection,
    demands: Demands,
    conversation: Conversation,
    batches: BTreeMap<DemandId, Batch>,
    /// Number of remote function calls that the client has submitted.
    submitted: u64,
    completed: u64,
    is_last: bool,
    is_over: bool,
}

impl CallsDriver {
    fn add(&mut self, calls: &Calls) -> Result<Vec<DriverAction>, DriverError> {
        let count = calls.count();
        if count == 0 {
            return Ok(Vec::new());
        }
        // Check before allocating.
        if count > MAP_ITEMS as u32 {
            return Err(error(format!("{count} calls, at most {MAP_ITEMS} at once")));
        }
        let first = self.submitted;
        self.submitted += u64::from(count);
        let items = match calls {
            Calls::Texts(texts) => {
                let items = texts.iter().map(|text| encode(&Item::Text(text.clone())));
                items.collect()
            }
            Calls::Lines(..) => (0..count).map(|line| encode(&Item::Line(line))).collect(),
        };
        let mut actions = Vec::new();
        // A map's calls are consecutive, so only the newest map can be extended.
        let newest = self.batches.iter_mut().next_back();
        if let Some((&demand, batch)) = newest.filter(|(_, batch)| batch.grows) {
            let fits = batch.items + count <= MAP_ITEMS as u32;
            if fits && matches!(calls, Calls::Texts(_)) {
                batch.items += count;
                batch.open += count;
                return Ok(vec![DriverAction::Extend { demand, items }]);
            }
            batch.grows = false;
            actions.extend(self.close_if_done(demand)?);
        }
        let input = match calls {
            Calls::Texts(_) => None,
            Calls::Lines(digest, _) => Some(*digest),
        };
        let what = self.program.open_map(items, input);
        let mut step = Step {
            actions,
            demands: &mut self.demands,
        };
        let demand = step.run(STAGE, "calls".to_owned(), what);
        let batch = Batch {
            first,
            items: count,
            open: count,
            grows: input.is_none(),
        };
        let actions = step.actions;
        self.batches.insert(demand, batch);
        Ok(actions)
    }

    /// Closes a batch of function calls if all have completed and no more can be appended.
    fn close_if_done(&mut self, demand: DemandId) -> Result<Option<DriverAction>, DriverError> {
        let is_done = |batch: &Batch| batch.open == 0 && !batch.grows;
        if !self.batches.get(&demand).is_some_and(is_done) {
            return Ok(None);
        }
        self.batches.remove(&demand);
        self.demands.close(demand)?;
        Ok(Some(DriverAction::Close { demand }))
    }

    fn cancel(&mut self, calls: &[u64]) -> Result<Vec<DriverAction>, DriverError> {
        let mut items: BTreeMap<DemandId, Vec<ItemIndex>> = BTreeMap::new();
        for &number in calls {
            let holds = |batch: &Batch| {
                let item = number.checked_sub(batch.first);
                item.is_some_and(|item| item < batch.items.into())
            };
            if let Some((&demand, batch)) = self.batches.iter().find(|(_, batch)| holds(batch)) {
                let item = ItemIndex((number - batch.first) as u32);
                items.entry(demand).or_default().push(item);
            }
        }
        let actions = items.into_iter();
        Ok(actions
            .map(|(demand, items)| DriverAction::Cancel { demand, items })
            .collect())
    }

    fn on_client_message(&mut self, message: &[u8]) -> Result<Vec<DriverAction>, DriverError> {
        let telling: CallRequest = decode(message).map_err(|reason| error(reason.to_string()))?;
        if !self.conversation.receive(telling.number, telling.read) {
            return Ok(Vec::new());
        }
        let mut actions = self.add(&telling.calls)?;
        actions.extend(self.cancel(&telling.cancelled)?);
        self.is_last |= telling.is_last;
        actions.extend(self.finish());
        Ok(actions)
    }

    fn on_results(
        &mut self,
        demand: DemandId,
        results: &[(ItemIndex, Vec<u8>)],
    ) -> Result<Vec<DriverAction>, DriverError> {
        let unknown = || error(format!("unknown demand {demand}"));
        let batch = self.batches.get_mut(&demand).ok_or_else(unknown)?;
        batch.open = batch.open.saturating_sub(results.len() as u32);
        self.completed += results.len() as u64;
        // Canceled calls have no outcome.
        let heard = results.iter().filter(|(_, outcome)| !outcome.is_empty());
        let (calls, outcomes) = heard
            .map(|(index, outcome)| (batch.first + u64::from(index.0), outcome.clone()))
            .unzip();
        let reply = Reply { calls, outcomes };
        if !reply.calls.is_empty() {
            self.conversation.respond(encode(&reply));
        }
        let mut actions = Vec::from_iter(self.close_if_done(demand)?);
        actions.extend(self.finish());
        Ok(actions)
    }

    /// Finishes the job once the client has sent its last message and read all call results.
    fn finish(&mut self) -> Vec<DriverAction> {
        let is_done = self.completed == self.submitted && self.conversation.is_acknowledged();
        if !self.is_last || !is_done {
            return Vec::new();
        }
        self.is_over = true;
        let close = self.batches.keys();
        let mut actions: Vec<_> = close
            .map(|&demand| DriverAction::Close { demand })
            .collect();
        actions.push(DriverAction::StageFinished(STAGE.to_owned()));
        actions.push(DriverAction::Finish {
            metrics: vec![("calls".to_owned(), self.submitted as f64)],
        });
        actions
    }
}

impl Kind for CallsDriver {
    const NAME: &'static str = "map.calls";
    const VERSION: u16 = 1;
    const USES_GPUS: bool = true;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        Some(Self {
            program: ProgramSection::read(file, &[("ahead", Start::Pipelined)])?,
            demands: Demands::default(),
            conversation: Conversation::default(),
            batches: BTreeMap::new(),
            submitted: 0,
            completed: 0,
            is_last: false,
            is_over: false,
        })
    }

    fn report(_: &str, _: &dyn Files) -> Result<Report, ReportError> {
        Ok(Report::default())
    }
}

impl Driver for CallsDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    // Results are not sanitized: Python's calls may return `NaN`, which is not JSON.
    fn result_status(&self, result: &[u8]) -> ResultStatus {
        ProgramResult::status_of(result)
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        match event {
            _ if self.is_over => Ok(Vec::new()),
            DriverEvent::Start => Ok(vec![DriverAction::StageStarted(STAGE.to_owned())]),
            DriverEvent::ClientMessage(message) => self.on_client_message(message),
            DriverEvent::Results { demand, results } => self.on_results(*demand, results),
            DriverEvent::DemandFailed { demand, error } => {
                self.is_over = true;
                Ok(vec![self.demands.fail(*demand, error)?])
            }
            other => Err(error(format!("unexpected {other:?}"))),
        }
    }

    fn conversation(&self) -> Option<&Conversation> {
        Some(&self.conversation)
    }
}
