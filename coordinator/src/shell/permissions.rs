//! Authorization of client requests, first by certificate role and then by job ownership.
//! `docs/security.md` has the table.

use evoring_protocol::client::ClientRequest;
use evoring_protocol::transport::Peer;
use evoring_protocol::{ErrorCode, JobId, RemoteError, Role};

/// Category of a client request, which determines the roles that may send it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Requests that submit a job.
    Submit,
    /// Requests that modify the given job or exchange messages with it.
    Change(JobId),
    /// Requests that read the given job's logs.
    Read(JobId),
    /// Administrative requests: those that manage workers, coordinators, credentials or quotas.
    Manage,
    /// Read-only requests that list or inspect jobs and workers.
    View,
    /// Requests that read the coordinators' status or renew the client's own certificate.
    Status,
    /// Requests that upload a blob.
    Upload,
    /// Requests that download a blob by its digest.
    Download,
}

impl Kind {
    pub(super) fn of(request: &ClientRequest) -> Self {
        match request {
            ClientRequest::Submit { .. } => Self::Submit,
            ClientRequest::Cancel { job }
            | ClientRequest::SetPriority { job, .. }
            | ClientRequest::Label { job, .. }
            | ClientRequest::SendToJob { job, .. }
            | ClientRequest::Subscribe { job, .. } => Self::Change(*job),
            ClientRequest::Logs { job, .. } => Self::Read(*job),
            ClientRequest::AddMember { .. }
            | ClientRequest::RemoveMember { .. }
            | ClientRequest::TransferLeadership
            | ClientRequest::Drain { .. }
            | ClientRequest::CreateToken { .. }
            | ClientRequest::AssignToken { .. }
            | ClientRequest::RevokeToken { .. }
            | ClientRequest::Revoke { .. }
            | ClientRequest::SetQuota { .. } => Self::Manage,
            ClientRequest::Jobs
            | ClientRequest::Show { .. }
            | ClientRequest::Explain { .. }
            | ClientRequest::Follow { .. }
            | ClientRequest::Curves { .. }
            | ClientRequest::Events { .. }
            | ClientRequest::Workers
            | ClientRequest::Owners
            | ClientRequest::Access => Self::View,
            ClientRequest::Status | ClientRequest::Cluster | ClientRequest::Renew { .. } => {
                Self::Status
            }
            ClientRequest::Upload { .. } | ClientRequest::UploadChunk(_) => Self::Upload,
            ClientRequest::Blob { .. } => Self::Download,
        }
    }

    /// Returns whether `role` may send this kind of request; job ownership is checked separately.
    /// Workers and coordinators may send only what they need to operate.
    fn is_allowed_for(self, role: Role) -> bool {
        match role {
            Role::Operator => true,
            Role::Submitter => self != Self::Manage,
            Role::Viewer => matches!(
                self,
                Self::Read(_) | Self::View | Self::Status | Self::Download
            ),
            Role::Worker | Role::Coordinator => {
                matches!(self, Self::Status | Self::Upload | Self::Download)
            }
            Role::Unauthenticated => false,
        }
    }

    /// Returns the job that this kind of request acts on, whose ownership must be checked, if any.
    pub(super) fn job(self) -> Option<JobId> {
        match self {
            Self::Change(job) | Self::Read(job) => Some(job),
            _ => None,
        }
    }
}

/// Checks that `role` may send `request`.
///
/// # Errors
/// Returns [`ErrorCode::Forbidden`] if it may not.
pub(super) fn check_role(role: Role, request: &ClientRequest) -> Result<(), RemoteError> {
    let kind = Kind::of(request);
    if kind.is_allowed_for(role) {
        return Ok(());
    }
    let message = match role {
        _ if kind == Kind::Manage => "only operators can manage machines, quotas and cluster membership; run this on a coordinator machine, or log in with a token created there by `evoring token --role operator`".to_owned(),
        Role::Viewer => format!(
            "a certificate with role {role} is read-only and cannot make changes; use one with role submitter"
        ),
        _ => format!(
            "a certificate with role {role} cannot send client requests; use one with role submitter or viewer"
        ),
    };
    Err(RemoteError::new(ErrorCode::Forbidden, message))
}

/// The jobs that a client may modify and read the output of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum JobScope {
    /// The client may modify and read every job, as operators can.
    All,
    /// The client may modify only the jobs that belong to the named user.
    OwnedBy(String),
}

impl JobScope {
    /// Returns whether the client may modify a job that belongs to `owner`.
    pub(super) fn contains(&self, owner: Option<&str>) -> bool {
        match self {
            Self::All => true,
            Self::OwnedBy(own) => owner == Some(own),
        }
    }

    /// Returns whether the output of a job of `owner` may be read. Jobs submitted by operators are
    /// readable by all.
    pub(super) fn can_read(&self, owner: Option<&str>) -> bool {
        owner.is_none() || self.contains(owner)
    }

    /// Checks that a request of this kind is allowed for a job of `owner`.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Forbidden`] if the job belongs to another owner.
    pub(super) fn check(
        &self,
        kind: Kind,
        job: JobId,
        owner: Option<&str>,
    ) -> Result<(), RemoteError> {
        let Self::OwnedBy(own) = self else {
            return Ok(());
        };
        if self.contains(owner) || matches!(kind, Kind::Read(_)) && self.can_read(owner) {
            return Ok(());
        }
        let owner = owner.unwrap_or("the operators");
        let message = format!(
            "job {job} belongs to {owner}, and you are {own}: only its owner and operators can modify it or read its output"
        );
        Err(RemoteError::new(ErrorCode::Forbidden, message))
    }
}

/// Returns whether the request is one that a worker needs to leave the cluster: draining or
/// revoking itself, or listing workers to see whether it is still busy.
pub(super) fn is_leaving(peer: &Peer, request: &ClientRequest) -> bool {
    let is_itself = match request {
        ClientRequest::Drain {
            worker,
            is_drained: true,
        } => worker.as_str() == peer.name,
        ClientRequest::Revoke { role, name } => *role == Role::Worker && *name == peer.name,
        ClientRequest::Workers => true,
        _ => false,
    };
    is_itself && peer.role == Role::Worker
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::{Digest, RequestKey, SubmissionKey, WorkerId};

    const DOCUMENTED: &str = include_str!("../../../docs/security.md");

    /// Returns a sample of the `ClientRequest` variant after `request`, to enumerate all variants.
    /// The exhaustive match ensures that none is skipped.
    fn after(request: &ClientRequest) -> Option<ClientRequest> {
        use ClientRequest as R;
        let (job, digest, text) = (JobId(1), Digest([0; 32]), || "x".to_owned());
        Some(match request {
            R::Submit { .. } => R::Cancel { job },
            R::Cancel { .. } => R::SetPriority {
                job,
                priority: 1,
                request: RequestKey([0; 16]),
            },
            R::SetPriority { .. } => R::Label {
                job,
                key: text(),
                value: text(),
                request: RequestKey([0; 16]),
            },
            R::Label { .. } => R::SendToJob {
                job,
                message: Vec::new(),
            },
            R::SendToJob { .. } => R::Subscribe { job, after: 0 },
            R::Subscribe { .. } => R::Logs { job, follow: false },
            R::Logs { .. } => R::Jobs,
            R::Jobs => R::Show { job },
            R::Show { .. } => R::Explain { job },
            R::Explain { .. } => R::Follow { job },
            R::Follow { .. } => R::Curves { job },
            R::Curves { .. } => R::Events {
                from: 1,
                follow: false,
                cursor: None,
            },
            R::Events { .. } => R::Workers,
            R::Workers => R::Owners,
            R::Owners => R::Access,
            R::Access => R::Status,
            R::Status => R::Cluster,
            R::Cluster => R::Renew {
                public_key: Vec::new(),
            },
            R::Renew { .. } => R::Upload { digest, bytes: 1 },
            R::Upload { .. } => R::UploadChunk(Vec::new()),
            R::UploadChunk(_) => R::Blob { digest },
            R::Blob { .. } => R::Drain {
                worker: WorkerId::new("w").unwrap(),
                is_drained: true,
            },
            R::Drain { .. } => R::AddMember {
                name: text(),
                address: text(),
            },
            R::AddMember { .. } => R::RemoveMember { id: 1 },
            R::RemoveMember { .. } => R::TransferLeadership,
            R::TransferLeadership => R::CreateToken {
                secret: digest,
                role: Role::Worker,
                uses: None,
                lifetime_ms: 1,
            },
            R::CreateToken { .. } => R::AssignToken {
                secret: digest,
                owner: text(),
            },
            R::AssignToken { .. } => R::RevokeToken { secret: digest },
            R::RevokeToken { .. } => R::Revoke {
                role: Role::Worker,
                name: text(),
            },
            R::Revoke { .. } => R::SetQuota {
                owner: text(),
                slots: None,
            },
            R::SetQuota { .. } => return None,
        })
    }

    fn all() -> impl Iterator<Item = ClientRequest> {
        let first = ClientRequest::Submit {
            key: SubmissionKey([0; 16]),
            file: String::new(),
            text: String::new(),
            refuse_unless_fits: false,
        };
        std::iter::successors(Some(first), after)
    }

    /// Returns the permissions that `docs/security.md` lists for `request`, per role in
    /// [`Role::ALL`].
    fn documented(request: &ClientRequest) -> Vec<&'static str> {
        let name: String = format!("{request:?}")
            .chars()
            .take_while(|c| c.is_alphanumeric())
            .collect();
        let is_about = |line: &&str| line.contains(&format!("`{name}`"));
        let mut rows = DOCUMENTED
            .lines()
            .filter(|line| line.starts_with("| "))
            .filter(is_about);
        let row = rows
            .next()
            .unwrap_or_else(|| panic!("docs/security.md has no row for {name}"));
        assert_eq!(rows.next(), None, "{name} has two rows");
        row.split('|')
            .map(str::trim)
            .skip(3)
            .take(Role::ALL.len())
            .collect()
    }

    /// The table in `docs/security.md` matches the checks for every request and role: any job, own
    /// jobs only, or forbidden.
    #[test]
    fn requests_and_roles_are_as_documented() {
        let columns = "| coordinator | worker | submitter | viewer | operator |";
        assert!(DOCUMENTED.contains(columns), "the order of Role::ALL");
        for request in all() {
            for (role, said) in Role::ALL.into_iter().zip(documented(&request)) {
                let refusal = check_role(role, &request).err();
                assert!(
                    refusal
                        .as_ref()
                        .is_none_or(|error| error.code == ErrorCode::Forbidden)
                );
                let reach = match role {
                    Role::Operator => JobScope::All,
                    _ => JobScope::OwnedBy("alice".to_owned()),
                };
                let kind = Kind::of(&request);
                let may = |owner| match kind.job() {
                    _ if refusal.is_some() => false,
                    Some(job) => reach.check(kind, job, owner).is_ok(),
                    None => true,
                };
                let reads = matches!(kind, Kind::Read(_));
                let allowed = match (may(Some("alice")), may(Some("bob")), may(None)) {
                    (true, true, true) => "yes",
                    (true, false, of_nobody) if of_nobody == reads => "own",
                    (false, false, false) => "–",
                    other => panic!("{other:?}"),
                };
                assert_eq!(allowed, said, "{role}: {request:?}");
            }
            let refusal = check_role(Role::Unauthenticated, &request);
            assert!(refusal.is_err());
        }
    }

    // A worker may drain and revoke itself, but no other worker.
    #[test]
    fn workers_may_leave() {
        let cluster = evoring_protocol::ClusterId([1; 8]);
        let [own, other] = ["w1", "w2"].map(str::to_owned);
        let peer = |role, name: &str| Peer {
            role,
            name: name.to_owned(),
            cluster,
        };
        for (name, is_allowed) in [(own, true), (other, false)] {
            let drain = ClientRequest::Drain {
                worker: WorkerId::new(&name).unwrap(),
                is_drained: true,
            };
            let role = Role::Worker;
            for request in [drain, ClientRequest::Revoke { role, name }] {
                assert_eq!(is_leaving(&peer(role, "w1"), &request), is_allowed);
                assert!(!is_leaving(&peer(Role::Viewer, "w1"), &request));
            }
        }
    }
}
