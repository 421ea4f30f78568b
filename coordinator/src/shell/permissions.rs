//! Who may ask what (`docs/security.md` has the table): first the role in the certificate decides, then whose job it is.

use evoring_protocol::client::ClientRequest;
use evoring_protocol::transport::Peer;
use evoring_protocol::{ErrorCode, JobId, RemoteError, Role};

/// What a request does, as far as that matters for who may send it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Makes a job.
    Submit,
    /// Changes a job, or talks with it.
    Change(JobId),
    /// Reads what a job's programs wrote.
    Read(JobId),
    /// Changes machines, or who belongs to the cluster and counts on what.
    Manage,
    /// Looks at jobs and workers.
    Look,
    /// Looks at the group of coordinators, or is about the asker's own certificate.
    Ask,
    /// Brings a blob.
    Upload,
    /// Takes a blob, whose digest the asker knows.
    Download,
}

impl Kind {
    pub(super) fn of(request: &ClientRequest) -> Self {
        match request {
            ClientRequest::Submit { .. } => Self::Submit,
            ClientRequest::Cancel { job }
            | ClientRequest::SetPriority { job, .. }
            | ClientRequest::Label { job, .. }
            | ClientRequest::Tell { job, .. }
            | ClientRequest::Listen { job, .. } => Self::Change(*job),
            ClientRequest::Logs { job, .. } => Self::Read(*job),
            ClientRequest::AddMember { .. }
            | ClientRequest::RemoveMember { .. }
            | ClientRequest::TransferLeadership
            | ClientRequest::Drain { .. }
            | ClientRequest::MakeToken { .. }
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
            | ClientRequest::Access => Self::Look,
            ClientRequest::Status | ClientRequest::Cluster | ClientRequest::Renew { .. } => {
                Self::Ask
            }
            ClientRequest::Store { .. } | ClientRequest::Piece(_) => Self::Upload,
            ClientRequest::Blob { .. } => Self::Download,
        }
    }

    /// Whether a client of this role may send such requests, those about jobs at least for its own. Workers and other
    /// coordinators ask for what they need for themselves.
    fn is_allowed_for(self, role: Role) -> bool {
        match role {
            Role::Operator => true,
            Role::Submitter => self != Self::Manage,
            Role::Viewer => matches!(
                self,
                Self::Read(_) | Self::Look | Self::Ask | Self::Download
            ),
            Role::Worker | Role::Coordinator => {
                matches!(self, Self::Ask | Self::Upload | Self::Download)
            }
            Role::Newcomer => false,
        }
    }

    /// The job, if it matters whose it is.
    pub(super) fn job(self) -> Option<JobId> {
        match self {
            Self::Change(job) | Self::Read(job) => Some(job),
            _ => None,
        }
    }
}

/// Checks the role in the client's certificate.
///
/// # Errors
/// [`ErrorCode::Forbidden`] if it may not send this request.
pub(super) fn check_role(role: Role, request: &ClientRequest) -> Result<(), RemoteError> {
    let kind = Kind::of(request);
    if kind.is_allowed_for(role) {
        return Ok(());
    }
    let message = match role {
        _ if kind == Kind::Manage => "machines, quotas and who belongs to a cluster are its operators': type this on a machine with a coordinator, or log in with a token that `evoring token --role operator` made there".to_owned(),
        Role::Viewer => format!(
            "a certificate of the role {role} may only look at things, and this request changes something; use one of the role submitter"
        ),
        _ => format!(
            "a certificate of the role {role} may not ask what clients ask; use one of the role submitter or viewer"
        ),
    };
    Err(RemoteError::new(ErrorCode::Forbidden, message))
}

/// Whose jobs somebody may change, and read what their programs wrote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reach {
    /// Everybody's.
    All,
    /// This owner's.
    Of(String),
}

impl Reach {
    /// Whether a job of this owner is within it.
    pub(super) fn has(&self, owner: Option<&str>) -> bool {
        match self {
            Self::All => true,
            Self::Of(own) => owner == Some(own),
        }
    }

    /// Whether what a job of this owner wrote may be read: what operators submit is for everybody.
    pub(super) fn reads(&self, owner: Option<&str>) -> bool {
        owner.is_none() || self.has(owner)
    }

    /// Checks whose the job is that a request is about.
    ///
    /// # Errors
    /// [`ErrorCode::Forbidden`] if it is somebody else's.
    pub(super) fn check(
        &self,
        kind: Kind,
        job: JobId,
        owner: Option<&str>,
    ) -> Result<(), RemoteError> {
        let Self::Of(own) = self else { return Ok(()) };
        if self.has(owner) || matches!(kind, Kind::Read(_)) && self.reads(owner) {
            return Ok(());
        }
        let owner = owner.unwrap_or("the operators");
        let message = format!(
            "job {job} belongs to {owner}, and you are {own}: its owner and operators may change it and read what it wrote"
        );
        Err(RemoteError::new(ErrorCode::Forbidden, message))
    }
}

/// Whether a worker says that it goes itself, or looks whether it still computes.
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

    /// One request of each sort, in turn. The match names all of them, so that none can be left out.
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
            R::Label { .. } => R::Tell {
                job,
                message: Vec::new(),
            },
            R::Tell { .. } => R::Listen { job, after: 0 },
            R::Listen { .. } => R::Logs { job, follow: false },
            R::Logs { .. } => R::Jobs,
            R::Jobs => R::Show { job },
            R::Show { .. } => R::Explain { job },
            R::Explain { .. } => R::Follow { job },
            R::Follow { .. } => R::Curves { job },
            R::Curves { .. } => R::Events {
                from: 1,
                follow: false,
                of: None,
            },
            R::Events { .. } => R::Workers,
            R::Workers => R::Owners,
            R::Owners => R::Access,
            R::Access => R::Status,
            R::Status => R::Cluster,
            R::Cluster => R::Renew {
                public_key: Vec::new(),
            },
            R::Renew { .. } => R::Store { digest, bytes: 1 },
            R::Store { .. } => R::Piece(Vec::new()),
            R::Piece(_) => R::Blob { digest },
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
            R::TransferLeadership => R::MakeToken {
                secret: digest,
                role: Role::Worker,
                uses: None,
                lifetime_ms: 1,
            },
            R::MakeToken { .. } => R::AssignToken {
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

    /// What the table says of a request: a cell for each of [`Role::ALL`].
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

    /// Claim: for every request and every role the table in `docs/security.md` says what is so: anybody's jobs, the
    /// own ones, or refused with what to do.
    /// Method: each request by each role, for a job of its owner and for one of another.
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
                    Role::Operator => Reach::All,
                    _ => Reach::Of("alice".to_owned()),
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
            let refusal = check_role(Role::Newcomer, &request);
            assert!(refusal.is_err());
        }
    }

    // Claim: a worker may end its own part in the cluster, and nobody else's. Method: each request about itself and
    // about another.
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
