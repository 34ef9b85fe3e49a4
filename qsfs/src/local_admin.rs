//! `qsfs --local-admin`: runs a command with a certificate that is made from the key of the certificate authority. The
//! certificate exists only in the memory of this process.

use crate::metad::DATA_DIR;
use anyhow::{Context as _, bail};
use qsfs_admin::cluster_file;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::context::Context;
use std::path::{Path, PathBuf};

/// Data directory of the first metadata node, below the data directory of `qsfs dev`.
const DEV_NODE: &str = "metad-1/data";

/// Returns the data directory of a metadata node, if `dir` is one or is that of a dev cluster.
fn node_in(dir: &Path) -> Option<PathBuf> {
    let candidates = [dir.to_owned(), dir.join(DEV_NODE)];
    candidates
        .into_iter()
        .find(|data| data.join("node.toml").exists())
}

/// Returns the identity of a local admin of the node in `data`. The default is the node beside the cluster file that
/// the user has named, or else the node of the service.
pub(crate) fn context(data: Option<&Path>, cluster: &ClusterChoice) -> anyhow::Result<Context> {
    let named = cluster.named_file();
    let dir = data.map(|data| node_in(data).unwrap_or_else(|| data.to_owned()));
    let dir = dir.or_else(|| node_in(named.as_deref()?.parent()?));
    let dir = dir.unwrap_or_else(|| DATA_DIR.into());
    let admin = cluster_file::local_admin(&dir).with_context(|| {
        format!(
            "--local-admin cannot read a metadata node in {}; run the command as root on the machine of such a node, \
             and name another data directory with --local-admin=DATA",
            dir.display()
        )
    })?;
    // A cluster file is not needed, but it may say where this machine keeps its kits.
    let (own, other) = match Context::find(cluster.file()) {
        Ok(file) if file.cluster() == admin.cluster() => (Some(file), None),
        found => (None, found.ok()),
    };
    if let (None, Some(path), Some(other)) = (data, &named, other) {
        bail!(
            "{} is for cluster {}, but the metadata node in {} belongs to cluster {}; name the node with \
             --local-admin=DATA",
            path.display(),
            other.cluster(),
            dir.display(),
            admin.cluster()
        );
    }
    let state_dir = own.and_then(|file| file.state_dir().map(Path::to_owned));
    Ok(Context::new(
        admin.endpoints().to_vec(),
        admin.identity().clone(),
        state_dir,
    ))
}
