//! Sets and shows the storage limit of a volume.

use crate::output::notice;
use crate::units;
use qsfs_admin::ClusterConnection;
use qsfs_proto::api::{Intent, Mutation};
use qsfs_proto::internal::VolumeStorage;
use qsfs_zstor::id::VolumeId;
use serde_json::{Value, json};

/// Sets the limit, if the user has given one.
pub(super) async fn set(
    connection: &ClusterConnection,
    volume: VolumeId,
    limit_bytes: Option<u64>,
) -> anyhow::Result<()> {
    let Some(limit_bytes) = limit_bytes else {
        return Ok(());
    };
    connection
        .apply(Mutation::SetStorageLimit {
            volume,
            limit_bytes,
        })
        .await?;
    let backends = connection.client().backends().await?;
    if limit_bytes > 0
        && backends
            .iter()
            .any(|backend| !backend.address.tls && backend.intent != Intent::Retire)
    {
        notice(
            "warning: attached 0-dbs do not enforce the limit, so a modified client can fill them",
        );
    }
    Ok(())
}

pub(super) fn to_json(storage: VolumeStorage) -> Value {
    json!({"limit_bytes": storage.limit_bytes, "stored_bytes": storage.stored_bytes, "free_bytes": storage.free_bytes})
}

pub(super) fn line(storage: VolumeStorage) -> String {
    format!(
        "storage limit {}: {} stored, {} free for shards\n",
        units::bytes(storage.limit_bytes),
        units::bytes(storage.stored_bytes),
        units::bytes(storage.free_bytes)
    )
}
