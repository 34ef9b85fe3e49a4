//! Backups of the metadata on the backends. A backup file is cut into parts, and each part is stored like a datafile,
//! with the id of the cluster as its volume id. The records of the parts are in the [label](crate::label), not in the
//! replicated state. Damaged parts are not repaired: the leader writes a new backup instead.

mod fingerprint;
pub(crate) mod writer;

use crate::label::{ClusterLabel, LabelError, StoredBackup};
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
    let mut file = File::create(path).map_err(StateMachineError::io("create", path))?;
    for part in &backup.parts {
        let object = StoredObject::open(clients, part, &label.key()).await?;
        for chunk in 0..object.header.chunks() {
            file.write_all(&object.chunk(chunk).await?)
                .map_err(StateMachineError::io("write", path))?;
        }
    }
    label.save_key(path)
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
