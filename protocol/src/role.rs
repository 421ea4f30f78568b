//! Authorization roles within a cluster.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Role of a process or user, stored in its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Role of a process that replicates the Raft log, schedules work and serves all other roles.
    Coordinator,
    /// Role of a machine that runs the tasks that the coordinator assigns.
    Worker,
    /// A user or program that can submit and cancel jobs.
    Submitter,
    /// A user or program with read-only access.
    Viewer,
    /// An administrator: a submitter who also manages cluster membership.
    Operator,
    /// A peer without a certificate. It can only exchange a join token for one.
    Unauthenticated,
}

impl Role {
    /// All roles that can appear in a certificate.
    pub const ALL: [Self; 5] = [
        Self::Coordinator,
        Self::Worker,
        Self::Submitter,
        Self::Viewer,
        Self::Operator,
    ];

    /// Returns the name used in certificates and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Worker => "worker",
            Self::Submitter => "submitter",
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Unauthenticated => "newcomer",
        }
    }

    /// Parses a role name. Returns `None` unless the role can appear in a certificate.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    /// Returns whether processes with this role can accept connections.
    pub fn can_listen(self) -> bool {
        matches!(self, Self::Coordinator | Self::Worker)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
