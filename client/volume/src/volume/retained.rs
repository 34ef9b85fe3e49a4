//! What opening a retained state needs in addition to opening a follower.

use crate::cluster::{Cluster, RetainedCluster};
use crate::error::MountError;
use crate::recover::history::LocalHistory;
use crate::store::layout::StateDir;
use crate::store::saved_records::SavedRecords;
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_proto::api::MetadError;
use qsfs_proto::client::MetadClient;
use qsfs_proto::clock::format_utc;
use qsfs_zstor::id::VolumeName;
use std::sync::Arc;

/// Refuses the state directory of a writer, which may hold the only copy of some changes.
pub(super) fn check_state_dir(dir: &StateDir) -> Result<(), MountError> {
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    if SavedRecords::exist(&media, dir) || LocalHistory::read(&media, dir)?.has_unpushed() {
        return Err(MountError::StateFile {
            step: "open a retained state with state directory",
            path: dir.root().to_owned(),
            reason: "a writer of the volume has used it; choose another --state-dir".to_owned(),
        });
    }
    Ok(())
}

/// Returns the cluster as it shows the retained state with this number.
pub(super) async fn cluster_at(
    metad: &MetadClient,
    name: &VolumeName,
    number: u64,
) -> Result<Arc<dyn Cluster>, MountError> {
    let find = async {
        let states = metad.history(metad.volume(name).await?.id).await?;
        let found = states.into_iter().find(|state| state.number == number);
        found.ok_or_else(|| MetadError::NotFound(format!("state {number} of volume {name}")))
    };
    let state = find.await;
    let state = state.map_err(MountError::metad("look up the retained state"))?;
    let time = format_utc(state.time_ms);
    tracing::info!(volume = %name, state = number, %time, "opening a retained state, read-only");
    Ok(Arc::new(RetainedCluster::new(metad, state)))
}
