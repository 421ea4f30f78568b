//! Classification of request errors by whether they can be retried.

use crate::exit::{Exit, Failure};
use evoring_protocol::client::{ClientReply, LeaderHint};
use evoring_protocol::transport::TransportError;
use evoring_protocol::{ErrorCode, RemoteError};
use std::net::SocketAddr;

/// Error of a single request attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestError {
    /// A retry may succeed; the failure is reported if the timeout expires. The request may or may
    /// not have been executed.
    Temporary(Failure),
    /// The coordinator responded but is temporarily unable to serve the request. A write may have
    /// been executed before it lost leadership or ran out of disk space; other requests were not.
    Unavailable(Failure),
    /// The coordinator is not the leader and did not execute the request.
    NotLeader {
        /// Address of the coordinator that responded.
        asked: SocketAddr,
        /// Current leader, if that coordinator knows it.
        leader: Option<LeaderHint>,
    },
    /// The request failed in a way that retrying cannot fix.
    Permanent(Failure),
}

impl RequestError {
    /// Converts a request error into the failure shown to the user when retries stop.
    pub fn into_failure(self) -> Failure {
        match self {
            Self::Temporary(failure) | Self::Unavailable(failure) | Self::Permanent(failure) => {
                failure
            }
            Self::NotLeader {
                asked,
                leader: None,
            } => Failure::new(
                Exit::Unreachable,
                format!(
                    "no leader is elected, according to the coordinator at {asked}: a majority may be down; see `evoring cluster status`"
                ),
            ),
            Self::NotLeader {
                asked,
                leader: Some(leader),
            } => Failure::new(
                Exit::Unreachable,
                format!(
                    "the leader, {} at {}, is not responding, and the coordinator at {asked} knows no other; see `evoring cluster status`",
                    leader.name, leader.address
                ),
            ),
        }
    }

    /// Creates a retryable error for a request that got no response.
    pub(super) fn unreachable(reason: impl Into<String>) -> Self {
        Self::Temporary(Failure::new(Exit::Unreachable, reason))
    }

    /// Classifies a coordinator's error reply as retryable or permanent. A read-only error is
    /// retryable only with several coordinators, where that leader steps down.
    pub(super) fn refused(error: &RemoteError, is_group: bool) -> Self {
        let failure = Failure::refused(error);
        match error.code {
            ErrorCode::NotReady | ErrorCode::Busy => Self::Unavailable(failure),
            ErrorCode::ReadOnly if is_group => Self::Unavailable(failure),
            _ => Self::Permanent(failure),
        }
    }

    /// Classifies a transport error as retryable or permanent. A wrong peer is retryable if the
    /// address came from a file, since the port may briefly belong to another process.
    pub(super) fn from_transport(error: &TransportError, is_announced: bool) -> Self {
        let failure = |exit| Failure::new(exit, error.to_string());
        match error {
            TransportError::OtherCluster { .. }
            | TransportError::ForeignServer { .. }
            | TransportError::WrongRole { .. }
                if is_announced =>
            {
                Self::Temporary(failure(Exit::Refused))
            }
            TransportError::OtherCluster { .. }
            | TransportError::ForeignServer { .. }
            | TransportError::WrongRole { .. }
            | TransportError::Expired { .. }
            | TransportError::Refused { .. }
            | TransportError::NoCertificate { .. }
            | TransportError::Codec { .. } => Self::Permanent(failure(Exit::Refused)),
            TransportError::Identity(_) => Self::Permanent(failure(Exit::Usage)),
            _ => Self::Temporary(failure(Exit::Unreachable)),
        }
    }

    /// Combines the errors of concurrent connection attempts; the result is permanent only if all
    /// are.
    pub(super) fn from_attempts(failures: &[TransportError], is_announced: bool) -> Self {
        let errors: Vec<Self> = failures
            .iter()
            .map(|failure| Self::from_transport(failure, is_announced))
            .collect();
        let all: Vec<String> = failures.iter().map(ToString::to_string).collect();
        let all = all.join("; ");
        let is_final = |error: &&Self| matches!(error, Self::Permanent(_));
        match errors.iter().find(|error| !is_final(error)) {
            Some(error) => Self::Temporary(Failure::new(error.clone().into_failure().exit, all)),
            None => match errors.into_iter().next() {
                Some(error) => Self::Permanent(Failure::new(error.into_failure().exit, all)),
                None => Self::unreachable("no address"),
            },
        }
    }
}

/// Returns the failure for a reply that does not match its request.
pub fn unexpected(request: &str, reply: &ClientReply) -> Failure {
    let text: String = format!("{reply:?}").chars().take(120).collect();
    Failure::new(
        Exit::Refused,
        format!(
            "unexpected reply to {request} from the coordinator: {text}; use the same build for the CLI and the cluster"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::transport::Role;
    use std::time::Duration;

    // The client gives up at once only if every coordinator's error is permanent.
    #[test]
    fn final_only_if_all_are() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let silent = || TransportError::ConnectTimeout {
            address,
            expected: Role::Coordinator,
            waited: Duration::from_secs(2),
        };
        let expired = || TransportError::Expired {
            address,
            whose: "the peer's",
        };
        let error = RequestError::from_attempts(&[expired(), silent()], false);
        let RequestError::Temporary(failure) = error else {
            panic!("{error:?}")
        };
        assert_eq!(failure.exit, Exit::Unreachable);
        assert!(failure.message.contains("has expired") && failure.message.contains("2.0 s"));
        let error = RequestError::from_attempts(&[expired(), expired()], false);
        assert!(
            matches!(&error, RequestError::Permanent(failure) if failure.exit == Exit::Refused),
            "{error:?}"
        );
    }

    // A not-leader reply is reported in terms of its cause, with or without a known leader.
    #[test]
    fn not_leader_message_names_the_cause() {
        let asked = SocketAddr::from(([127, 0, 0, 1], 1));
        let nobody = RequestError::NotLeader {
            asked,
            leader: None,
        };
        assert!(
            nobody
                .into_failure()
                .message
                .contains("no leader is elected")
        );
        let gone = RequestError::NotLeader {
            asked,
            leader: Some(LeaderHint {
                name: "c2".to_owned(),
                address: "h:1".to_owned(),
            }),
        };
        let failure = gone.into_failure();
        assert!(failure.message.contains("c2 at h:1, is not responding"));
        assert_eq!(failure.exit, Exit::Unreachable);
    }
}
