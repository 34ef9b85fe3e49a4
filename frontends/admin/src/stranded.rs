//! Reports stranded data to metad for a state directory whose mount cannot send the report.

use crate::cluster_choice::ClusterChoice;
use crate::{ClusterConnection, endpoints};
use qsfs_proto::api::MetadError;
use qsfs_volume::error::MountError;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::state::ClientFile;
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::stranded;
use std::path::Path;
use std::time::Duration;

/// Deadline of a report. It covers connecting to metad, and an election.
const REPORT_DEADLINE: Duration = Duration::from_secs(10);

/// Connects with the kit of a state directory, and returns that kit.
pub fn connect(
    state: &StateDir,
    cluster: Option<&Path>,
) -> anyhow::Result<(ClusterConnection, RecoveryKit)> {
    connect_in(&ClusterChoice::of_file(cluster), state)
}

/// [`connect`] for any choice of a cluster.
#[doc(hidden)]
pub fn connect_in(
    cluster: &ClusterChoice,
    state: &StateDir,
) -> anyhow::Result<(ClusterConnection, RecoveryKit)> {
    let kit = RecoveryKit::load(&state.kit())?;
    let (context, _) = cluster.load_for(Some(&kit))?;
    let context = endpoints::with_known(context, Some(&kit)).keeping_addresses_in_dir(state.root());
    Ok((ClusterConnection::without_file(context)?, kit))
}

/// Tells metad which stranded data a state directory has now. Does not connect if the directory has none and none was
/// reported.
pub async fn report(state: &StateDir, cluster: Option<&Path>) -> anyhow::Result<()> {
    report_in(&ClusterChoice::of_file(cluster), state).await
}

/// [`report`] for any choice of a cluster.
#[doc(hidden)]
pub async fn report_in(cluster: &ClusterChoice, state: &StateDir) -> anyhow::Result<()> {
    let data = stranded::find(state)?;
    let Some(file) =
        ClientFile::load(state)?.filter(|_| data.is_some() || stranded::is_reported(state))
    else {
        return Ok(());
    };
    let (connection, kit) = connect_in(cluster, state)?;
    let owner = (kit.volume_id, file.client(&state.client_file())?);
    match stranded::report(connection.client(), state, owner, data, REPORT_DEADLINE).await {
        // The volume is gone, or metad is too old for such reports.
        Err(MountError::Metad {
            reason: MetadError::NoSuchVolume(_) | MetadError::Invalid(_),
            ..
        }) => Ok(()),
        reported => Ok(reported?),
    }
}
