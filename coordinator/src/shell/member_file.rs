//! The member file, which records this coordinator's group and member ID. It is written once, after
//! the log is created. A process without the file has no identity, even if the group remembers a
//! member at its address. A process with the file but no log has lost acknowledged entries and must
//! not start.

use crate::storage::{LOG_FILE, LogStore as _, RedbStore, StoredLog};
use anyhow::{Context as _, bail};
use evoring_protocol::peer::GroupId;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::Path;

const FILE: &str = "member.json";
/// Maximum size in bytes of `member.json`, which holds this coordinator's Raft identity.
const MAX_FILE_BYTES: u64 = 4 << 10;

/// The Raft group and member ID that a coordinator's data directory belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Membership {
    /// ID of the Raft group.
    pub group: GroupId,
    /// This coordinator's member ID in the group.
    pub id: u64,
}

/// Reads this coordinator's Raft group and member ID from its data directory. Returns `None` if it
/// has none yet, even if an interrupted first start left an empty log.
pub(super) fn read(folder: &Path) -> anyhow::Result<Option<Membership>> {
    let path = folder.join(FILE);
    let log = folder.join(LOG_FILE);
    let mut bytes = Vec::new();
    match File::open(&path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {
            if log.exists() && RedbStore::open(folder)?.load()? != StoredLog::default() {
                bail!(
                    "{} is missing although a log exists; it identifies this coordinator, so restore it from a backup, or remove the directory and join as a new coordinator",
                    path.display()
                );
            }
            return Ok(None);
        }
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    }
    let membership: Membership = serde_json::from_slice(&bytes).with_context(|| {
        format!(
            "{} is corrupt; restore it from a backup, or remove the directory and join as a new coordinator",
            path.display()
        )
    })?;
    if !log.exists() {
        bail!(
            "{} is missing, so the entries that member {} of group {} acknowledged are lost and it cannot restart with an empty log; remove that member (`evoring cluster remove {}`), empty the directory, restart and add it again",
            log.display(),
            membership.id,
            membership.group,
            membership.id
        );
    }
    Ok(Some(membership))
}

/// Creates an empty Raft log, then saves this coordinator's group and member ID atomically and
/// durably, so that a member always has a log.
pub(super) fn write(folder: &Path, membership: &Membership) -> anyhow::Result<()> {
    drop(RedbStore::open(folder)?);
    let path = folder.join(FILE);
    let unfinished = folder.join(format!("{FILE}.new"));
    let write = || -> std::io::Result<()> {
        let mut file = File::create(&unfinished)?;
        file.write_all(&serde_json::to_vec(membership)?)?;
        file.sync_all()?;
        std::fs::rename(&unfinished, &path)?;
        File::open(folder)?.sync_all()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    // The member file round-trips. A missing file is an error only next to a non-empty log; a
    // corrupt file or a missing log is always an error.
    #[test]
    fn identifies_the_data_directory() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read(folder.path()).unwrap(), None);
        let (group, id) = (GroupId([7; 16]), 3);
        let membership = Membership { group, id };
        write(folder.path(), &membership).unwrap();
        assert_eq!(read(folder.path()).unwrap(), Some(membership));
        let path = folder.path().join(FILE);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(read(folder.path()).unwrap(), None);
        std::fs::write(&path, b"{\"group\": 1}").unwrap();
        assert!(read(folder.path()).is_err());
        std::fs::remove_file(&path).unwrap();
        let mut log = RedbStore::open(folder.path()).unwrap();
        log.write(&crate::consensus::bootstrap_write(1, Vec::new()))
            .unwrap();
        drop(log);
        let error = read(folder.path()).unwrap_err().to_string();
        assert!(
            error.contains("is missing although a log exists"),
            "{error}"
        );
        write(folder.path(), &membership).unwrap();
        assert_eq!(read(folder.path()).unwrap(), Some(membership));
        std::fs::remove_file(folder.path().join(LOG_FILE)).unwrap();
        let error = read(folder.path()).unwrap_err().to_string();
        assert!(error.contains("evoring cluster remove 3"), "{error}");
    }
}
