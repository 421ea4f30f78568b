//! Startup: recovers the state from the data directory, or bootstraps a new group.

use super::member_file::{self, Membership};
use super::random;
use super::settings::Settings;
use super::timed_disk::TimedDisk;
use crate::consensus::{Consensus, NodeConfig, bootstrap_write};
use crate::leader::{CoordinatorCore, LeaderConfig, SecretGenerator};
use crate::state::{State, TEST_NEXT_RECORDS};
use crate::storage::{LogStore, RedbStore, StoredLog};
use anyhow::Context as _;
use evoring_protocol::peer::GroupId;
use evoring_protocol::worker::COORDINATOR_BLOB_STORE;
use std::path::Path;
use std::sync::Arc;

/// Raft member ID of the coordinator that creates a group.
const FOUNDER: u64 = 1;

/// Raft log and replicated state recovered from disk, with which the coordinator starts.
pub(super) struct Recovered {
    pub consensus: Consensus,
    pub store: RedbStore,
    pub leader: CoordinatorCore,
    pub snapshot_bytes: u64,
}

/// Initializes the data directory as the first member of a new group.
pub(super) fn create(folder: &Path) -> anyhow::Result<Membership> {
    let own = Membership {
        group: GroupId(random()?),
        id: FOUNDER,
    };
    member_file::write(folder, &own)?;
    Ok(own)
}

/// Writes the initial log of a group's first member. Also runs if an interrupted start left the log
/// empty.
fn bootstrap_log(
    store: &mut RedbStore,
    settings: &Settings,
    own: Membership,
    name: &str,
    address: &str,
) -> anyhow::Result<()> {
    let mut state = State::bootstrap(own.group, name.to_owned(), address.to_owned());
    hold(&mut state, settings);
    store.write(&bootstrap_write(own.id, state.encode()))?;
    Ok(())
}

fn hold(state: &mut State, settings: &Settings) {
    if let Some(version) = settings.hold_version {
        state.read_up_to(version);
    } else if settings.test_next_version {
        state.read_up_to(TEST_NEXT_RECORDS);
    }
}

/// Loads the Raft log and snapshot from disk and builds the Raft and coordinator state machines.
pub(super) fn recover(
    settings: &Settings,
    own: Membership,
    name: String,
    address: String,
    disk: TimedDisk,
) -> anyhow::Result<Recovered> {
    let mut store = RedbStore::open_on(Arc::new(disk))?;
    let mut stored = store.load()?;
    if own.id == FOUNDER && stored == StoredLog::default() {
        bootstrap_log(&mut store, settings, own, &name, &address)?;
        stored = store.load()?;
    }
    let mut state = match &stored.snapshot {
        Some(snapshot) => {
            let mut state = State::decode(&snapshot.data).with_context(|| {
                format!(
                    "cannot decode the snapshot at index {} in {}",
                    snapshot.index,
                    settings.dir.display()
                )
            })?;
            state.begin_after(snapshot.index);
            state
        }
        // A new member starts empty and waits for the leader's snapshot.
        None => State::default(),
    };
    hold(&mut state, settings);
    let snapshot_bytes = stored
        .snapshot
        .as_ref()
        .map_or(0, |snapshot| snapshot.data.len() as u64);
    let config = NodeConfig {
        id: own.id,
        boot: u64::from_le_bytes(random()?),
        seed: u64::from_le_bytes(random()?),
    };
    let consensus = Consensus::new(config, stored)?;
    let leader = LeaderConfig {
        process: std::process::id(),
        blobs: match settings.replicate_blobs {
            true => COORDINATOR_BLOB_STORE.to_owned(),
            false => settings.blobs.clone(),
        },
        id: own.id,
        name,
        address,
        is_advertised: settings.advertise.is_some(),
    };
    Ok(Recovered {
        consensus,
        store,
        leader: CoordinatorCore::new(leader, state, SecretGenerator::new(random()?)),
        snapshot_bytes,
    })
}
