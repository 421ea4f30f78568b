//! A coordinator's view of its Raft group: the leader, member health and supported versions.

use super::proposals::Waiter;
use super::{Action, CoordinatorCore, LeaderConfig};
use crate::consensus::PeerProgress;
use crate::scheduler::{ConnectionId, Now};
use crate::state::{Command, Member};
use evoring_jobs::kinds::known_kinds;
use evoring_protocol::client::{ClusterView, LeaderHint, MemberRole, MemberView};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::peer::PeerHealth;
use evoring_protocol::worker::WorkerCommand;
use raft::eraftpb::ConfState;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Age in milliseconds after which another coordinator's health report is ignored as stale.
const HEALTH_TTL_MS: u64 = 5_000;
/// Minimum interval between leadership transfers by a read-only leader, in milliseconds.
const TRANSFER_INTERVAL_MS: u64 = 2_000;

/// Status of the Raft group, as reported by consensus.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct GroupReport {
    /// Current Raft term of this coordinator.
    pub term: u64,
    /// Index of the last committed Raft log entry.
    pub commit: u64,
    /// Index of the last entry in this coordinator's Raft log.
    pub last: u64,
    /// Latest Raft membership configuration whose commit is durable on this node's disk.
    pub membership: ConfState,
    /// Raft membership configuration as of the last applied log entry.
    pub applied: ConfState,
    /// Replication progress of each member; empty unless this node is the leader.
    pub progress: BTreeMap<u64, PeerProgress>,
}

impl GroupReport {
    /// Returns the IDs of all Raft nodes; empty before Raft first reports them. An added node
    /// counts once the change is applied, and a removed node until the change is durable.
    pub fn nodes(&self) -> BTreeSet<u64> {
        let mut nodes = Self::nodes_of(&self.membership);
        nodes.extend(Self::nodes_of(&self.applied));
        nodes
    }

    /// Returns the IDs of all voters and learners in a configuration, including outgoing voters.
    pub fn nodes_of(membership: &ConfState) -> BTreeSet<u64> {
        let lists = [
            &membership.voters,
            &membership.voters_outgoing,
            &membership.learners,
            &membership.learners_next,
        ];
        lists.into_iter().flatten().copied().collect()
    }
}

/// This coordinator's local, non-replicated knowledge of its Raft group.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub report: GroupReport,
    leader: Option<u64>,
    health: BTreeMap<u64, (u64, PeerHealth)>,
    problems: BTreeMap<u64, String>,
    /// Coordinators that have stored their node IDs but are not yet recorded as joined in the Raft
    /// log, with the term in which that was last proposed.
    joining: BTreeMap<u64, Option<u64>>,
    /// Earliest monotonic time of the next leadership transfer, in milliseconds.
    next_transfer_ms: u64,
    /// Raft term and version of the last proposal to upgrade the log format.
    version_proposed: (u64, u16),
    /// Raft term and job kinds of the last proposal to enable new kinds of jobs.
    kinds_proposed: (u64, Vec<String>),
}

impl Group {
    /// Stores the latest Raft status and drops the health data of removed coordinators.
    pub(super) fn update_report(&mut self, report: GroupReport, members: &BTreeMap<u64, Member>) {
        let nodes = report.nodes();
        // A member that Raft has not added yet may already have a connection problem.
        let is_known = |id: &u64| nodes.contains(id) || members.contains_key(id);
        self.health.retain(|id, _| is_known(id));
        self.problems.retain(|id, _| is_known(id));
        self.report = report;
    }

    pub(super) fn record_health(&mut self, id: u64, health: PeerHealth, now: Now) {
        self.health.insert(id, (now.mono_ms, health));
    }

    pub(super) fn record_connectivity(&mut self, id: u64, problem: Option<String>) {
        match problem {
            Some(problem) => self.problems.insert(id, problem),
            None => self.problems.remove(&id),
        };
    }
}

impl Group {
    /// Returns the most up-to-date other voter that recently reported a healthy disk.
    fn healthiest_voter(&self, own: u64, now: Now) -> Option<u64> {
        let is_well = |id: &u64| {
            let heard = self.health.get(id);
            heard.is_some_and(|(last_contact_ms, health)| {
                now.mono_ms - last_contact_ms <= HEALTH_TTL_MS && health.read_only_reason.is_none()
            })
        };
        let voters = self.report.membership.voters.iter().copied();
        let matched = |id: &u64| {
            self.report
                .progress
                .get(id)
                .map(|progress| progress.matched)
        };
        voters
            .filter(|id| *id != own && is_well(id))
            .max_by_key(|id| (matched(id), *id))
    }
}

/// Returns whether a node is a Raft voter whose promotion is complete. During joint consensus the
/// old quorum is still required, so the node adds no fault tolerance yet.
fn has_vote(membership: &ConfState, id: u64) -> bool {
    let outgoing = &membership.voters_outgoing;
    let was_voter = outgoing.is_empty() || outgoing.contains(&id);
    was_voter && membership.voters.contains(&id)
}

impl LeaderConfig {
    /// Returns whether this coordinator's address should replace the one in the replicated state.
    /// An address that was not configured explicitly does so only if just the port differs.
    fn replaces(&self, known: &str) -> bool {
        let (own, known_at) = (self.address.parse(), known.parse());
        let is_same_machine = |own: SocketAddr, known: SocketAddr| own.ip() == known.ip();
        let is_found =
            matches!((own, known_at), (Ok(own), Ok(known)) if is_same_machine(own, known));
        known != self.address && (self.is_advertised || is_found)
    }
}

impl CoordinatorCore {
    /// Transfers Raft leadership to a healthy coordinator if this one is read-only (full disk).
    pub(super) fn transfer_if_read_only(&mut self, now: Now) {
        let is_due = now.mono_ms >= self.group.next_transfer_ms;
        if self.scheduler.is_none() || self.read_only().is_none() || !is_due {
            return;
        }
        if let Some(to) = self.group.healthiest_voter(self.config.id, now) {
            self.group.next_transfer_ms = now.mono_ms + TRANSFER_INTERVAL_MS;
            self.out.push(Action::TransferLeader { to });
        }
    }

    /// Returns whether clients and workers should be redirected because this node is not the
    /// leader. The sole member of a group makes them wait instead, since it is about to be elected.
    /// A joining node always redirects: it has either no configuration yet (permanently, if it is
    /// removed first) or a known leader.
    pub(super) fn should_redirect(&self) -> bool {
        let is_alone = self.state.members().len() <= 1 && self.nodes().contains(&self.config.id);
        self.leader_term.is_none() && (self.knows_leader() || !is_alone)
    }

    /// Returns the IDs of all nodes in the Raft group; empty until Raft first reports them.
    pub fn nodes(&self) -> BTreeSet<u64> {
        self.group.report.nodes()
    }

    /// Returns whether another coordinator is known to be the leader.
    pub fn knows_leader(&self) -> bool {
        self.group.leader.is_some_and(|id| id != self.config.id)
    }

    pub(super) fn leader_hint(&self) -> Option<LeaderHint> {
        let id = self.group.leader.filter(|id| *id != self.config.id)?;
        let member = self.state.members().get(&id)?;
        Some(LeaderHint {
            name: member.name.clone(),
            address: member.address.clone(),
        })
    }

    pub(super) fn leader_changed(&mut self, leader: Option<u64>) {
        self.group.leader = leader;
        if leader.is_some_and(|id| id != self.config.id) {
            for connection in std::mem::take(&mut self.pending_hellos).into_keys() {
                self.redirect_worker(connection, "another coordinator is the leader");
            }
        }
    }

    /// Redirects a worker to the leader and closes its connection.
    pub(super) fn redirect_worker(&mut self, connection: ConnectionId, reason: &str) {
        let leader = self.leader_hint();
        self.out.push(Action::Send {
            connection,
            command: WorkerCommand::NotLeader { leader },
        });
        self.out.push(Action::Close {
            connection,
            reason: reason.to_owned(),
        });
    }

    /// Notes that a joining coordinator has stored its Raft node ID; it may vote once that is in
    /// the log. It reports this only once, so the note is kept until then.
    pub(super) fn joined(&mut self, id: u64, now: Now) {
        if self.state.members().contains_key(&id) {
            self.group.joining.entry(id).or_default();
            self.record_joined(now);
        }
    }

    /// Proposes `MemberJoined` for each joining coordinator, once per Raft term, because proposals
    /// of earlier terms may be lost.
    fn record_joined(&mut self, now: Now) {
        let members = self.state.members();
        let waits = |id: &u64| members.get(id).is_some_and(|member| !member.has_joined);
        self.group.joining.retain(|id, _| waits(id));
        let Some(term) = self.leader_term.filter(|_| self.scheduler.is_some()) else {
            return;
        };
        for (&id, proposed) in &mut self.group.joining {
            if proposed.replace(term) != Some(term) {
                self.proposals
                    .add(Command::MemberJoined { id }, Waiter::None, now);
            }
        }
    }

    /// Proposes, on becoming the leader, unrecorded joins of other coordinators and any change of
    /// this coordinator's address.
    pub(super) fn record_own_address(&mut self, now: Now) {
        self.record_joined(now);
        let Some(member) = self.state.members().get(&self.config.id) else {
            return;
        };
        if self.config.replaces(&member.address) {
            let (name, address) = (member.name.clone(), self.config.address.clone());
            self.proposals
                .add(Command::AddMember { name, address }, Waiter::None, now);
        }
    }

    /// Returns a recent health report from every other coordinator, or `None` if one is missing.
    /// Removed ones count until they leave the Raft configuration, since they still apply entries.
    fn peer_health(&self, now: Now) -> Option<Vec<&PeerHealth>> {
        let mut ids = self.nodes();
        ids.extend(self.state.members().keys());
        ids.remove(&self.config.id);
        let told = |id: &u64| {
            let (last_contact_ms, health) = self.group.health.get(id)?;
            (now.mono_ms - last_contact_ms <= HEALTH_TTL_MS).then_some(health)
        };
        ids.iter().map(told).collect()
    }

    /// Raises the log format version and enables job kinds once every member has reported
    /// supporting them (`GROUP-2`, `GROUP-3`).
    pub(super) fn raise_version(&mut self, now: Now) {
        if self.scheduler.is_none() || self.state.members().is_empty() {
            return;
        }
        self.accept_kinds(now);
        let versions = |others: Vec<&PeerHealth>| {
            let others = others.into_iter().map(|health| health.version);
            others.chain([self.state.reads()]).collect()
        };
        let all: Option<Vec<u16>> = self.peer_health(now).map(versions);
        #[cfg(evoring_injected_bugs)]
        let all = match is_injected(InjectedBug::VersionRaisedEarly) {
            true => Some(vec![self.state.reads()]),
            false => all,
        };
        let Some(version) = all.and_then(|versions| versions.into_iter().min()) else {
            return;
        };
        // A proposal from an earlier term may have been lost.
        let proposal = (self.term(), version);
        if version > self.state.version() && proposal != self.group.version_proposed {
            self.group.version_proposed = proposal;
            self.proposals
                .add(Command::RaiseVersion { version }, Waiter::None, now);
        }
    }

    fn accept_kinds(&mut self, now: Now) {
        let Some(others) = self.peer_health(now) else {
            return;
        };
        let is_new = |kind: &String| {
            !self.state.accepts(kind) && others.iter().all(|health| health.kinds.contains(kind))
        };
        let kinds: Vec<String> = known_kinds().into_iter().filter(is_new).collect();
        // A proposal from an earlier term may have been lost.
        let proposal = (self.term(), kinds.clone());
        if !kinds.is_empty() && proposal != self.group.kinds_proposed {
            self.group.kinds_proposed = proposal;
            self.proposals
                .add(Command::AcceptKinds { kinds }, Waiter::None, now);
        }
    }

    /// Builds the cluster status that is shown to users.
    pub(super) fn cluster(&self, now: Now) -> ClusterView {
        let report = &self.group.report;
        let mut members: BTreeMap<u64, MemberView> = BTreeMap::new();
        for (&id, member) in self.state.members() {
            members.insert(id, self.member_view(id, &member.name, &member.address, now));
        }
        for id in report.nodes() {
            members
                .entry(id)
                .or_insert_with(|| self.member_view(id, "", "", now));
        }
        ClusterView {
            reported_by: self.config.name.clone(),
            group: self.state.group().to_string(),
            version: self.state.version(),
            term: report.term,
            leader: self.group.leader,
            commit: report.commit,
            members: members.into_values().collect(),
        }
    }

    fn member_view(&self, id: u64, name: &str, address: &str, now: Now) -> MemberView {
        let report = &self.group.report;
        let is_wanted = self.state.members().contains_key(&id);
        let role = match () {
            () if !is_wanted => MemberRole::Leaving,
            () if self.group.leader == Some(id) => MemberRole::Leader,
            () if has_vote(&report.membership, id) => MemberRole::Voter,
            () if GroupReport::nodes_of(&report.membership).contains(&id) => MemberRole::Learner,
            () => MemberRole::Joining,
        };
        let matched = match id == self.config.id {
            true => Some(report.last),
            false => report.progress.get(&id).map(|progress| progress.matched),
        };
        let health = self.group.health.get(&id);
        MemberView {
            id,
            name: name.to_owned(),
            address: address.to_owned(),
            role,
            matched,
            health: health.map(|(_, health)| health.clone()),
            last_contact_ms: health
                .map(|(last_contact_ms, _)| now.mono_ms.saturating_sub(*last_contact_ms)),
            problem: self.group.problems.get(&id).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{GroupReport, has_vote};
    use crate::consensus::CommittedEntry;
    use crate::leader::{
        Action, CoordinatorCore, Denial, Event, LeaderConfig, SecretGenerator, Ticket,
    };
    use crate::scheduler::{ConnectionId, Now, TICK_MS};
    use crate::state::{Batch, Command, NEWEST_RECORDS, State, TEST_NEXT_RECORDS};
    use evoring_protocol::WorkerId;
    use evoring_protocol::numerics::NumericsClass;
    use evoring_protocol::peer::GroupId;
    use evoring_protocol::worker::{Hello, WorkerCommand};
    use raft::eraftpb::ConfState;

    /// Test coordinator whose Raft log entries are committed by the test itself.
    struct TestCoordinator {
        leader: CoordinatorCore,
        index: u64,
        now: Now,
    }

    impl TestCoordinator {
        fn feed(&mut self, event: Event) -> Vec<Command> {
            let actions = self.leader.handle(event, self.now).unwrap();
            let entries = actions.into_iter().filter_map(|action| match action {
                Action::Propose { data, .. } => Some(data),
                _ => None,
            });
            let decoded = |data: Vec<u8>| Batch::decode(&data, TEST_NEXT_RECORDS).unwrap();
            entries.flat_map(|data| decoded(data).commands).collect()
        }

        fn commit(&mut self, term: u64, commands: Vec<Command>) -> Vec<Command> {
            self.index += 1;
            let batch = Batch {
                time_ms: 0,
                commands,
            };
            let entry = CommittedEntry {
                index: self.index,
                term,
                proposal: None,
                data: batch.encode(NEWEST_RECORDS),
            };
            self.feed(Event::Committed(vec![entry]))
        }

        fn tick(&mut self) -> Vec<Command> {
            self.now.mono_ms += TICK_MS;
            self.feed(Event::Tick)
        }
    }

    fn coordinator() -> TestCoordinator {
        let mut state = State::bootstrap(GroupId([1; 16]), "a".into(), "a:1".into());
        state.read_up_to(TEST_NEXT_RECORDS);
        assert_eq!(state.version(), NEWEST_RECORDS);
        let config = LeaderConfig::for_test("a", "a:1");
        let now = Now {
            mono_ms: 0,
            wall_ms: 0,
        };
        TestCoordinator {
            leader: CoordinatorCore::new(config, state, SecretGenerator::new([1; 32])),
            index: 1,
            now,
        }
    }

    fn hello() -> Hello {
        Hello {
            build: "test".into(),
            worker: WorkerId::new("w").unwrap(),
            incarnation: 1,
            process: 1,
            host: "h".into(),
            slots: 1,
            numerics: NumericsClass("cpu".into()),
            kernels: Vec::new(),
            metrics: None,
            leases: Vec::new(),
            ranks: Vec::new(),
        }
    }

    /// Builds a Raft status event in which the group consists of these voters.
    fn report(voters: &[u64]) -> Event {
        let membership = ConfState {
            voters: voters.to_vec(),
            ..ConfState::default()
        };
        Event::Group(Box::new(GroupReport {
            applied: membership.clone(),
            membership,
            ..GroupReport::default()
        }))
    }

    const KEY: Command = Command::SetLeaseKey { key: [2; 32] };

    /// A log format upgrade lost in a leader change is proposed again in the next Raft term.
    #[test]
    fn a_lost_version_is_proposed_again() {
        let mut coordinator = coordinator();
        let raise = Command::RaiseVersion {
            version: TEST_NEXT_RECORDS,
        };
        for term in 1..=2 {
            coordinator.feed(Event::Elected { term });
            coordinator.commit(term, vec![KEY]);
            assert_eq!(
                coordinator.tick(),
                std::slice::from_ref(&raise),
                "term {term}"
            );
            assert_eq!(coordinator.tick(), []);
            coordinator.feed(Event::SteppedDown);
        }
    }

    /// A command of the next log format version is rejected until the cluster has upgraded to it,
    /// and is invalid in a log entry of the current version.
    #[test]
    fn a_new_command_needs_the_new_version() {
        let mut coordinator = coordinator();
        coordinator.feed(Event::Elected { term: 1 });
        coordinator.commit(1, vec![KEY]);
        let write = |ticket| Event::Write {
            ticket: Ticket(ticket),
            command: Command::OfNextVersion,
        };
        let actions = coordinator
            .leader
            .handle(write(1), coordinator.now)
            .unwrap();
        let actions = format!("{actions:?}");
        assert!(actions.contains("NotReady"), "{actions}");
        let raise = coordinator.tick();
        coordinator.commit(1, raise);
        let proposed = [coordinator.feed(write(2)), coordinator.tick()].concat();
        assert_eq!(proposed, [Command::OfNextVersion]);
        let batch = Batch {
            time_ms: 0,
            commands: proposed,
        };
        assert!(Batch::decode(&batch.encode(NEWEST_RECORDS), TEST_NEXT_RECORDS).is_err());
    }

    /// The log format is not upgraded while a removed coordinator is still in the Raft
    /// configuration, because it applies entries and may need to vote (simulation seed 5816).
    #[test]
    fn a_leaving_member_holds_the_version() {
        let mut coordinator = coordinator();
        let add = Command::AddMember {
            name: "b".into(),
            address: "b:1".into(),
        };
        coordinator.feed(report(&[1, 2]));
        coordinator.feed(Event::Elected { term: 1 });
        coordinator.commit(1, vec![KEY, add]);
        assert_eq!(coordinator.tick(), []);
        coordinator.commit(1, vec![Command::RemoveMember { id: 2 }]);
        assert_eq!(coordinator.tick(), []);
        coordinator.feed(report(&[1]));
        let raise = Command::RaiseVersion {
            version: TEST_NEXT_RECORDS,
        };
        assert_eq!(coordinator.tick(), std::slice::from_ref(&raise));
    }

    /// A joining coordinator redirects workers and clients, both before and after it learns the
    /// configuration. The sole member of a group makes them wait until it is the leader (found by
    /// simulation seed 1116).
    #[test]
    fn joining_node_redirects() {
        let connection = ConnectionId(7);
        let is_sent_away = |leader: &mut CoordinatorCore, now| {
            let hello = Event::Hello {
                connection,
                hello: hello(),
            };
            let write = Event::Write {
                ticket: Ticket(1),
                command: KEY,
            };
            let mut actions = leader.handle(hello, now).unwrap();
            actions.extend(leader.handle(write, now).unwrap());
            let is_said = |action: &Action| {
                matches!(
                    action,
                    Action::Send {
                        command: WorkerCommand::NotLeader { leader: None },
                        ..
                    }
                )
            };
            let is_denied = |action: &Action| {
                matches!(
                    action,
                    Action::Reply {
                        outcome: Err(Denial::NotLeader(None)),
                        ..
                    }
                )
            };
            let said = actions.iter().any(is_said);
            assert_eq!(actions.iter().any(is_denied), said);
            said
        };
        let TestCoordinator { leader, now, .. } = &mut coordinator();
        leader.handle(report(&[1]), *now).unwrap();
        assert!(!is_sent_away(leader, *now));
        let config = LeaderConfig {
            id: 2,
            ..LeaderConfig::for_test("b", "b:1")
        };
        let mut joiner =
            CoordinatorCore::new(config, State::default(), SecretGenerator::new([1; 32]));
        assert!(is_sent_away(&mut joiner, *now));
        joiner.handle(report(&[]), *now).unwrap();
        assert!(is_sent_away(&mut joiner, *now));
        joiner.handle(Event::Leader(Some(1)), *now).unwrap();
        joiner.handle(report(&[1, 2]), *now).unwrap();
        assert!(is_sent_away(&mut joiner, *now));
    }

    /// Connection errors are kept for coordinators that Raft has not added yet, and dropped for
    /// removed ones.
    #[test]
    fn problems_of_members_alone_are_kept() {
        let mut coordinator = coordinator();
        let added = ["b", "c"].map(|name| Command::AddMember {
            name: name.into(),
            address: format!("{name}:1"),
        });
        coordinator.commit(1, added.to_vec());
        let known = |coordinator: &TestCoordinator| {
            coordinator.leader.group.problems.keys().copied().collect()
        };
        for id in [2, 3] {
            let problem = Some("cannot be reached".to_owned());
            coordinator.feed(Event::Contact { id, problem });
        }
        coordinator.feed(Event::Group(Box::default()));
        let before: Vec<u64> = known(&coordinator);
        assert_eq!(before, [2, 3]);
        coordinator.commit(1, vec![Command::RemoveMember { id: 3 }]);
        coordinator.feed(Event::Group(Box::default()));
        let after: Vec<u64> = known(&coordinator);
        assert_eq!(after, [2]);
    }

    /// A coordinator's join is proposed once per Raft term until committed, although it is reported
    /// only once. It is never proposed for non-members.
    #[test]
    fn lost_join_is_proposed_again() {
        let mut coordinator = coordinator();
        let add = Command::AddMember {
            name: "b".into(),
            address: "b:1".into(),
        };
        coordinator.feed(Event::Elected { term: 1 });
        coordinator.commit(1, vec![KEY, add]);
        let joined = Command::MemberJoined { id: 2 };
        let first = coordinator.feed(Event::Joined { id: 2 });
        assert_eq!(first, std::slice::from_ref(&joined));
        assert_eq!(coordinator.feed(Event::Joined { id: 2 }), []);
        assert_eq!(coordinator.feed(Event::Joined { id: 3 }), []);
        coordinator.feed(Event::SteppedDown);
        assert_eq!(coordinator.feed(Event::Joined { id: 2 }), []);
        coordinator.feed(Event::Elected { term: 2 });
        let again = coordinator.commit(2, vec![KEY]);
        assert_eq!(again, std::slice::from_ref(&joined));
        coordinator.commit(2, vec![joined]);
        coordinator.feed(Event::SteppedDown);
        coordinator.feed(Event::Elected { term: 3 });
        assert_eq!(coordinator.commit(3, vec![KEY]), []);
        assert_eq!(coordinator.feed(Event::Joined { id: 2 }), []);
    }

    /// A coordinator promoted to voter counts as one only after Raft's joint consensus ends.
    #[test]
    fn votes_count_after_the_change() {
        let membership = |voters: &[u64], outgoing: &[u64]| ConfState {
            voters: voters.to_vec(),
            voters_outgoing: outgoing.to_vec(),
            ..ConfState::default()
        };
        for (membership, expected) in [
            (membership(&[1, 2], &[]), [true, true, false]),
            (membership(&[1, 2, 3], &[1, 2]), [true, true, false]),
            (membership(&[1, 2, 3], &[]), [true, true, true]),
        ] {
            assert_eq!([1, 2, 3].map(|id| has_vote(&membership, id)), expected);
        }
    }

    /// A leader publishes its address if it was configured explicitly or only the port changed.
    /// Otherwise the address given by the operator stays.
    #[test]
    fn publishes_own_address() {
        let config = |address: &str, is_advertised| LeaderConfig {
            is_advertised,
            ..LeaderConfig::for_test("a", address)
        };
        for (own, known, if_found) in [
            ("10.0.0.2:7400", "10.0.0.2:7400", None),
            ("10.0.0.2:7401", "10.0.0.2:7400", Some(true)),
            ("10.0.0.2:7400", "192.0.2.9:7400", Some(false)),
            ("10.0.0.2:7400", "c2.example:7400", Some(false)),
            ("[::1]:7401", "[::1]:7400", Some(true)),
        ] {
            let told = |is_advertised| config(own, is_advertised).replaces(known);
            assert_eq!(told(false), if_found == Some(true), "{own} {known}");
            assert_eq!(told(true), if_found.is_some(), "{own} {known}");
        }
    }
}
