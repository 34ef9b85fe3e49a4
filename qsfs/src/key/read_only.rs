//! `qsfs key export-kit --read-only`.

use crate::output::notice;
use anyhow::Context as _;
use qsfs_admin::{ClusterConnection, CommandError};
use qsfs_proto::api::Intent;
use qsfs_volume::kit::RecoveryKit;

/// Returns the kit with a new certificate that may only read, and says where that limit ends.
pub(super) async fn narrow(
    connection: &ClusterConnection,
    kit: RecoveryKit,
) -> anyhow::Result<RecoveryKit> {
    let metad = connection.client();
    let volume = metad.volume_by_id(kit.volume_id).await?;
    kit.verify(&volume)
        .map_err(|error| CommandError::new(error.kind(), error.to_string()))?;
    let name = volume.name.as_str();
    let backends = metad.backends().await?;
    let identity = connection.read_only_kit_identity(volume.id).await;
    let identity = identity.context("getting a read-only certificate")?;
    // The status cannot tell an excluded kit from the kit of a new volume, which the label does not have yet.
    notice(&format!(
        "the kit has the key of the volume, so with the disk of a backend its holder could become an admin, unless \
         you have run `qsfs volume set {name} --kit-recovers-cluster no`"
    ));
    let mut in_use = backends
        .iter()
        .filter(|backend| backend.intent != Intent::Retire);
    if in_use.any(|backend| !backend.address.tls && backend.address.password.is_some()) {
        notice(
            "the holder of the kit does not get the passwords of attached 0-dbs, and reads their shards only if their \
             namespaces are public",
        );
    }
    Ok(RecoveryKit { identity, ..kit })
}
