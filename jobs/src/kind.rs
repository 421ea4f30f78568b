//! Job kind registry entries, and the type-erased job driver kept in the replicated state.

use crate::calls::{self, CallError};
use crate::command::JobCommand;
use crate::conversation::Conversation;
use crate::driver::{Demand, Driver, DriverAction, DriverError, DriverEvent, ResultStatus};
use crate::report::{Files, Report, ReportError};
use evoring_jobs_api::job_file::Section;
use evoring_protocol::bounded::bytes;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize, Serializer};
use std::any::Any;
use std::fmt;

pub use evoring_jobs_api::kind::Kind;

/// Registry entry of a job kind.
pub struct KindEntry {
    /// Value of the `kind` key in job files.
    pub name: &'static str,
    /// Version of the driver's serialized state.
    version: u16,
    /// CLI subcommand that the kind provides, if any.
    pub command: Option<JobCommand>,
    /// Whether jobs of this kind can use a slot's GPU.
    pub(crate) uses_gpus: bool,
    pub(crate) read: fn(&mut Section<'_>, &str) -> Option<(JobDriver, u32)>,
    pub(crate) decode: fn(&[u8]) -> Result<JobDriver, CallError>,
    pub(crate) report: fn(&str, &dyn Files) -> Result<Report, ReportError>,
}

impl KindEntry {
    /// Creates the registry entry for `K`.
    pub const fn of<K: Kind>() -> Self {
        Self {
            name: K::NAME,
            version: K::VERSION,
            command: K::COMMAND,
            uses_gpus: K::USES_GPUS,
            read: |file, name| {
                let job = K::read(file, name)?;
                let slots = job.slots();
                Some((JobDriver::new(job), slots))
            },
            decode: |bytes| calls::decode::<K>(bytes).map(JobDriver::new),
            report: K::report,
        }
    }

    /// Returns the job kind's `name/version` ID, which coordinators compare for compatibility.
    pub fn id(&self) -> String {
        format!("{}/{}", self.name, self.version)
    }
}

/// Type-erased job driver. It is serialized as the kind's ID plus opaque state, so changing one
/// kind does not affect decoding of the others.
pub struct JobDriver(Box<dyn ErasedKind>);

/// Object-safe form of [`Kind`].
trait ErasedKind: Driver + fmt::Debug + Send + Sync {
    fn id(&self) -> String;
    fn encode(&self) -> Vec<u8>;
    fn copy(&self) -> Box<dyn ErasedKind>;
    fn as_any(&self) -> &dyn Any;
}

impl<K: Kind> ErasedKind for K {
    fn id(&self) -> String {
        KindEntry::of::<K>().id()
    }

    fn encode(&self) -> Vec<u8> {
        calls::encode(self)
    }

    fn copy(&self) -> Box<dyn ErasedKind> {
        Box::new(self.clone())
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

impl JobDriver {
    /// Wraps the driver of a specific job kind, erasing its type.
    pub fn new<K: Kind>(driver: K) -> Self {
        Self(Box::new(driver))
    }

    /// Returns the `name/version` ID of the driver's kind.
    pub fn id(&self) -> String {
        self.0.id()
    }

    /// Returns the names of the worker kernels that a job requests first when it starts.
    ///
    /// # Errors
    /// Returns an error if the driver fails to start.
    pub fn first_kernels(&self) -> Result<Vec<KernelName>, DriverError> {
        let actions = self.clone().on(&DriverEvent::Start)?;
        let kernel = |action| match action {
            DriverAction::Run {
                what: Demand::Gang { call, .. } | Demand::Map { call, .. },
                ..
            } => Some(call.kernel),
            _ => None,
        };
        Ok(actions.into_iter().filter_map(kernel).collect())
    }

    /// Returns the concrete driver if it has type `K`.
    pub fn downcast<K: Kind>(&self) -> Option<&K> {
        self.0.as_any().downcast_ref()
    }
}

impl Driver for JobDriver {
    fn stages(&self) -> Vec<String> {
        self.0.stages()
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let outcome = self.0.on(event);
        outcome.map_err(|DriverError(message)| {
            DriverError(format!("driver {}: {message}", self.0.id()))
        })
    }

    fn sanitize_result(&self, result: Vec<u8>) -> Vec<u8> {
        self.0.sanitize_result(result)
    }

    fn result_status(&self, result: &[u8]) -> ResultStatus {
        self.0.result_status(result)
    }

    fn conversation(&self) -> Option<&Conversation> {
        self.0.conversation()
    }
}

impl Clone for JobDriver {
    fn clone(&self) -> Self {
        Self(self.0.copy())
    }
}

impl PartialEq for JobDriver {
    fn eq(&self, other: &Self) -> bool {
        self.0.id() == other.0.id() && self.0.encode() == other.0.encode()
    }
}

impl fmt::Debug for JobDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Serialized job driver: its job kind's `name/version` ID and opaque state.
#[derive(Serialize, Deserialize)]
pub(crate) struct SerializedDriver {
    kind: String,
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
    state: Vec<u8>,
}

impl SerializedDriver {
    /// Deserializes the job driver, whose job kind must be in `kinds`.
    pub(crate) fn driver<E: serde::de::Error>(&self, kinds: &[KindEntry]) -> Result<JobDriver, E> {
        let Some(entry) = kinds.iter().find(|entry| entry.id() == self.kind) else {
            let kind: String = self.kind.chars().take(80).collect();
            let message = format!("job kind {kind:?} is not supported by this build");
            return Err(E::custom(message));
        };
        (entry.decode)(&self.state).map_err(E::custom)
    }
}

impl Serialize for JobDriver {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let written = SerializedDriver {
            kind: self.0.id(),
            state: self.0.encode(),
        };
        written.serialize(to)
    }
}
