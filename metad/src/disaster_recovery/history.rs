//! Carries retained states from a stored backup into the backup that `qsfs recover` restores.

use crate::label::{LabelError, write_rows};
use crate::state::kv::MemoryKv;
use crate::state::records::is_index_row;
use crate::state::retention::import::{self, RecoveredVolume};
use crate::state_machine::{StateMachineError, snapshot};
use qsfs_disk::media::DiskMedia;
use std::path::Path;

fn read(path: &Path, is_wanted: impl Fn(&[u8]) -> bool) -> Result<MemoryKv, StateMachineError> {
    let mut kv = MemoryKv::default();
    snapshot::read_rows(&DiskMedia, path, |rows| {
        kv.commit(rows.into_iter().filter(|(key, _)| is_wanted(key)));
        Ok(())
    })?;
    Ok(kv)
}

/// Reads the rows of a backup file that describe the history of the volumes and of the cluster.
pub fn read_history(backup: &Path) -> Result<MemoryKv, LabelError> {
    Ok(read(backup, import::needs_row)?)
}

/// Adds volumes to a file from [`ClusterLabel::write_backup`](crate::label::ClusterLabel::write_backup), which has no
/// records of them. `history` is from [`read_history`], or empty if there is no backup.
pub fn add_history(
    file: &Path,
    history: &MemoryKv,
    volumes: &[RecoveredVolume],
) -> Result<(), LabelError> {
    let mut kv = read(file, |key| !is_index_row(key))?;
    import::import(&mut kv, history, volumes)?;
    std::fs::remove_file(file).map_err(StateMachineError::io("remove", file))?;
    write_rows(&kv, file)
}
