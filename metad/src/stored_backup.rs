//! Backups of the metadata on the backends. A backup file is cut into parts, and each part is stored like a datafile,
//! with the id of the cluster as its volume id. The records of the parts are in the [label](crate::label), not in the
//! replicated state. Most backups are differential. Damaged parts are not repaired: the leader writes a new full backup
//! instead.

pub(crate) mod differential;
mod fingerprint;
mod outgoing;
pub(crate) mod writer;

use crate::label::{ClusterLabel, LabelError, StoredBackup, other};
use crate::state::row::{Table, decode};
use crate::state_machine::{StateMachineError, snapshot};
use qsfs_disk::media::DiskMedia;
use qsfs_proto::api::{Head, Volume};
use qsfs_shards::{ShardClients, StoredObject};
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::Path;

/// Fetches a backup to a file in a private directory, with the key of the certificate authority beside it.
pub async fn fetch(
    label: &ClusterLabel,
    backup: &StoredBackup,
    clients: &ShardClients,
    path: &Path,
) -> Result<(), LabelError> {
    fetch_without_key(label, backup, clients, path).await?;
    label.save_key(path)
}

/// Like [`fetch`], for a backup that is only read. The key of the certificate authority is written nowhere.
#[doc(hidden)]
pub async fn fetch_without_key(
    label: &ClusterLabel,
    backup: &StoredBackup,
    clients: &ShardClients,
    path: &Path,
) -> Result<(), LabelError> {
    match backup.base_ms() {
        None => fetch_parts(label, backup, clients, &[], path).await?,
        Some(base_ms) => {
            let base = label.backups.iter().find(|other| other.time_ms == base_ms);
            let base = base.ok_or_else(|| other("the full backup that it continues is gone"))?;
            let [base_path, difference] =
                ["base", "difference"].map(|name| path.with_added_extension(name));
            let combined = async {
                fetch_parts(label, backup, clients, differential::MAGIC, &difference).await?;
                fetch_parts(label, base, clients, &[], &base_path).await?;
                Ok::<_, LabelError>(differential::apply(&base_path, &difference, path)?)
            };
            let combined = combined.await;
            for temporary in [base_path, difference] {
                let _ = std::fs::remove_file(temporary);
            }
            combined?;
        }
    }
    Ok(())
}

/// Writes the parts of a backup to a file, without the `prefix` with which they must begin.
async fn fetch_parts(
    label: &ClusterLabel,
    backup: &StoredBackup,
    clients: &ShardClients,
    mut prefix: &[u8],
    path: &Path,
) -> Result<(), LabelError> {
    let mut file = File::create(path).map_err(StateMachineError::io("create", path))?;
    for part in &backup.parts {
        let object = StoredObject::open(clients, part, &label.key()).await?;
        for chunk in 0..object.header.chunks() {
            let plain = object.chunk(chunk).await?;
            let rest = plain.strip_prefix(std::mem::take(&mut prefix));
            let rest =
                rest.ok_or_else(|| other("it has an unknown format; use a newer version of qsfs"))?;
            file.write_all(rest)
                .map_err(StateMachineError::io("write", path))?;
        }
    }
    Ok(())
}

/// Reads the encoding records and the heads of the volumes from a backup file.
pub fn records(path: &Path) -> Result<(Vec<EncodingRecord>, BTreeMap<VolumeId, Head>), LabelError> {
    let mut records = Vec::new();
    let mut heads = BTreeMap::new();
    snapshot::read_rows(&DiskMedia, path, |rows| {
        for (key, value) in rows {
            let value = value.unwrap_or_default();
            if key.starts_with(&[Table::Record as u8]) {
                records.push(decode(&key, &value)?);
            } else if key.starts_with(&[Table::Volume as u8]) {
                let volume: Volume = decode(&key, &value)?;
                heads.insert(volume.id, volume.head);
            }
        }
        Ok(())
    })?;
    Ok((records, heads))
}
