//! The hourly backups of a large state, between its daily full ones: the rows that differ from the last full backup.

use super::{EXTENSION, copy_private, io, key_path, listed, started_ms};
use crate::node::NodeError;
use crate::state_machine::{StateMachine, snapshot};
use crate::stored_backup::differential;
use qsfs_disk::media::DiskMedia;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

pub(super) const CHANGES_EXTENSION: &str = "changes";
/// A smaller state is backed up in full every time.
pub(super) const BASE_BYTES_MIN: u64 = 4 << 20;
/// A full backup is written at least this often. Only that can be copied elsewhere as a single file.
const BASE_AGE_MAX_MS: u64 = 24 * 3_600_000;
/// A full backup is written if the changes have more than `1 / CHANGES_PART` of the size of their base.
const CHANGES_PART: u64 = 4;

/// Returns the full backup that a file of changes needs, or `None` for any other file.
pub(super) fn base_of(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?.to_str()?;
    let (_, base) = name.strip_suffix(CHANGES_EXTENSION)?.split_once('-')?;
    Some(path.with_file_name(format!("{base}{EXTENSION}")))
}

/// Writes and verifies the changes since the newest full backup. Returns `None` if a full backup is due.
pub(super) fn write(
    machine: &StateMachine,
    dir: &Path,
    now_ms: u64,
    base_bytes_min: u64,
) -> Result<Option<PathBuf>, NodeError> {
    let Some(base) = listed(dir, &[EXTENSION])?.pop() else {
        return Ok(None);
    };
    let bytes = |path: &Path| {
        fs::metadata(path)
            .map(|file| file.len())
            .map_err(io("measure", path))
    };
    let (base_ms, base_bytes) = (started_ms(&base), bytes(&base)?);
    if base_bytes < base_bytes_min || now_ms.saturating_sub(base_ms) >= BASE_AGE_MAX_MS {
        return Ok(None);
    }
    let path = dir.join(format!("{now_ms:020}-{base_ms:020}.{CHANGES_EXTENSION}"));
    let part = path.with_extension("part");
    let written = differential::subtract_from_state(&base, machine, &part).and_then(|rows| {
        snapshot::read_rows(&DiskMedia, &part, |_| Ok(()))?;
        Ok(rows)
    });
    let is_of_use = match written {
        // The full backup reports a state that has shrunk.
        Ok([old_rows, rows]) => rows >= old_rows / 2 && bytes(&part)? <= base_bytes / CHANGES_PART,
        Err(error) => {
            tracing::warn!(%error, "cannot back up only the changes, so a full backup is written");
            false
        }
    };
    if !is_of_use {
        drop(fs::remove_file(&part));
        return Ok(None);
    }
    publish(&part, &path)?;
    Ok(Some(path))
}

fn publish(part: &Path, path: &Path) -> Result<(), NodeError> {
    fs::set_permissions(part, fs::Permissions::from_mode(0o600)).map_err(io("protect", part))?;
    fs::rename(part, path).map_err(io("rename", part))?;
    super::sync_parent(path)
}

/// Returns the full backup for a file. For a file of changes, that backup is written to `dir`.
pub(crate) fn full_backup(path: &Path, dir: &Path) -> Result<PathBuf, NodeError> {
    let Some(base) = base_of(path) else {
        return Ok(path.to_owned());
    };
    require(
        path,
        &base,
        "it has only the changes since that full backup",
    )?;
    let full = dir.join(format!("{:020}.{EXTENSION}", started_ms(path)));
    let part = full.with_extension("part");
    differential::apply(&base, path, &part)?;
    publish(&part, &full)?;
    Ok(full)
}

/// Returns a full backup with its key for a file that a user has named. If the file has only changes, both are written
/// to the private directory `scratch`.
#[doc(hidden)]
pub fn full_backup_with_key(path: &Path, scratch: &Path) -> Result<PathBuf, NodeError> {
    if base_of(path).is_none() {
        return Ok(path.to_owned());
    }
    let key = key_path(path);
    require(
        path,
        &key,
        "copy DATA/ca-key.pem of any metad of its cluster there",
    )?;
    let full = full_backup(path, scratch)?;
    copy_private(&key, &key_path(&full))?;
    Ok(full)
}

fn require(path: &Path, needed: &Path, advice: &str) -> Result<(), NodeError> {
    match needed.exists() {
        true => Ok(()),
        false => Err(NodeError::Option(format!(
            "{} needs {}, which is missing; {advice}",
            path.display(),
            needed.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::super::{KEPT, all_kept, folder, verify, write_at};
    use super::*;
    use crate::raft::{LogEntry, LogId};
    use crate::state::command::{Command, Entry};
    use openraft::{CommittedLeaderId, EntryPayload};
    use qsfs_proto::api::Mutation;

    const HOUR_MS: u64 = 3_600_000;

    fn apply(machine: &StateMachine, command: Command) {
        let index = machine.applied() + 1;
        let entry = LogEntry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Normal(Entry::internal(1_000 + index, command).into()),
        };
        machine.apply(vec![entry]).unwrap();
    }

    fn add_row(machine: &StateMachine) {
        let agent = Mutation::RegisterAgent {
            location: "home".parse().unwrap(),
            node: format!("node{}", machine.applied()).parse().unwrap(),
        };
        apply(machine, Command::Mutation(agent));
    }

    fn node(rows: usize) -> (StateMachine, tempfile::TempDir) {
        let data = tempfile::tempdir().unwrap();
        let machine = StateMachine::open(data.path()).unwrap();
        apply(&machine, qsfs_metad_state::testing::genesis());
        (0..rows).for_each(|_| add_row(&machine));
        (machine, data)
    }

    fn hourly(machine: &StateMachine, data: &Path, hour: u64) -> PathBuf {
        add_row(machine);
        write_at(machine, data, hour * HOUR_MS, Some(0)).unwrap().0
    }

    /// A node wrote all its records every hour.
    #[test]
    fn an_hourly_backup_has_the_same_size_in_any_cluster_and_gives_the_whole_state() {
        let [small, large] = [90, 900].map(|rows| {
            let (machine, data) = node(rows);
            hourly(&machine, data.path(), 1);
            let changes = hourly(&machine, data.path(), 2);
            let copy = data.path().join("copy");
            machine.copy_to(&copy).unwrap();
            let scratch = tempfile::tempdir().unwrap();
            let whole = || full_backup_with_key(&changes, scratch.path());
            assert!(
                whole()
                    .unwrap_err()
                    .to_string()
                    .contains("changes.ca-key.pem")
            );
            fs::write(key_path(&changes), "key").unwrap();
            let whole = whole().unwrap();
            assert!(whole.starts_with(&scratch) && key_path(&whole).exists());
            assert!(fs::read(whole).unwrap() == fs::read(copy).unwrap());
            fs::metadata(changes).unwrap().len()
        });
        assert!(large < small + small / 4, "{small} and {large} bytes");
    }

    #[test]
    fn every_kept_backup_has_its_base_and_a_damaged_base_is_replaced() {
        let (machine, data) = node(600);
        let data = data.path();
        for hour in 1..=40 {
            let is_full = base_of(&hourly(&machine, data, hour)).is_none();
            assert_eq!(is_full, hour % 24 == 1, "hour {hour}");
        }
        let kept = all_kept(data).unwrap();
        assert_eq!(kept.len(), KEPT + 1);
        let base = base_of(&kept[KEPT]).unwrap();
        assert!(verify(&base_of(&kept[1]).unwrap()).is_ok() && verify(&base).is_ok());

        let mut damaged = fs::read(&base).unwrap();
        *damaged.last_mut().unwrap() ^= 1;
        fs::write(&base, damaged).unwrap();
        assert!(full_backup(&kept[KEPT], data).is_err());
        assert!(verify(&hourly(&machine, data, 41)).is_ok());
        // The clock has gone back.
        hourly(&machine, data, 42);
        let newest = hourly(&machine, data, 30);
        assert_eq!(all_kept(data).unwrap().pop(), Some(newest));
        assert_eq!(
            listed(&folder(data), &["part"]).unwrap(),
            [""; 0].map(PathBuf::from)
        );
    }
}
