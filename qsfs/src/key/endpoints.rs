//! The addresses of the metadata nodes for a kit, with a warning on standard error if they may be outdated.

use qsfs_admin::ClusterConnection;
pub(crate) use qsfs_admin::endpoints::{refresh, unreachable_advice, with_known};
use qsfs_fuse_client::kit::RecoveryKit;

pub(crate) async fn for_kit(
    connection: &ClusterConnection,
    old: Option<&RecoveryKit>,
) -> Vec<String> {
    qsfs_admin::endpoints::for_kit(connection, old, crate::output::notice).await
}
