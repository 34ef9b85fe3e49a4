//! Finds the cluster file to use, and issues new cluster files with the authority of a local metadata node.

#[doc(hidden)]
#[expect(deprecated, reason = "the former path")]
pub use crate::compat::replace_with;

use crate::cluster_choice::ClusterChoice;
use crate::units;
use anyhow::Context as _;
use qsfs_metad_storage::internal::certificate::configured_life;
use qsfs_metad_storage::internal::datadir::DataDir;
use qsfs_proto::api::Role;
use qsfs_proto::context::{CONTEXT_VARIABLE, Context, ContextError};
use qsfs_proto::identity::{Identity, KeyRequest, LOCAL_ADMIN, local_admin_name};
use qsfs_volume::kit::RecoveryKit;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Role and subject of the admin certificate that `qsfs metad bootstrap` creates.
pub const ADMIN: (Role, &str) = (Role::Admin, "admin");

/// Advice for a cluster file whose certificate has expired.
pub const EXPIRED_ADVICE: &str = "for a client, create a token (`qsfs token create --role client`) and run `qsfs \
                                  certificate renew --token-file FILE`; for the admin, run `qsfs certificate renew \
                                  --authority DATA` on the machine of a metadata node";

/// Lifetime of the certificate of a local admin. It suffices for a command that waits for a drain.
const LOCAL_ADMIN_LIFE: Duration = Duration::from_secs(12 * 3_600);

/// Loads the cluster file and returns it with its path. The clients of the returned context save the addresses that
/// they learn in the file, or else in the user's state directory.
pub fn load(cluster: Option<&Path>) -> Result<(Context, Option<PathBuf>), ContextError> {
    ClusterChoice::of_file(cluster).load()
}

/// Returns the path of the cluster file if the user has named one, with `--cluster` or `$QSFS_CLUSTER`.
pub fn named(cluster: Option<&Path>) -> Option<PathBuf> {
    let variable = std::env::var_os(CONTEXT_VARIABLE).filter(|path| !path.is_empty());
    cluster.map(Path::to_owned).or(variable.map(PathBuf::from))
}

/// Issues the short-lived certificate of a local admin, with the authority in the data directory of a metad.
pub fn local_admin(data: &Path) -> anyhow::Result<Context> {
    let (node, _, authority) = DataDir::read(data)?;
    let request = KeyRequest::with(authority.facts().signatures)?;
    let name = local_admin_name(node.name.as_str());
    let who = (Role::Admin, LOCAL_ADMIN);
    let certificate =
        authority.sign_named(request.csr_pem(), who, Some(&name), LOCAL_ADMIN_LIFE)?;
    let identity = request.finish(certificate, authority.ca_pem().to_owned())?;
    let endpoints = [vec![node.advertise], DataDir::peers_of(data)?].concat();
    Ok(Context::new(endpoints, identity, None))
}

/// Returns the path of the user's own cluster file, usually `~/.config/qsfs/cluster.toml`.
pub fn user_path() -> anyhow::Result<PathBuf> {
    let config = std::env::var_os("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .filter(|dir| dir.is_absolute())
        .or_else(|| std::env::home_dir().map(|home| home.join(".config")))
        .context("HOME is not set; give the cluster file with --cluster FILE")?;
    Ok(config.join("qsfs/cluster.toml"))
}

/// Determines the identity to use, and the cluster file it comes from. The identity of the kit is used if there is no
/// cluster file, if the cluster file is limited to another volume, or if the cluster file at the default path belongs
/// to another cluster.
pub fn resolve_identity(
    cluster: Option<&Path>,
    kit: Option<&RecoveryKit>,
) -> anyhow::Result<(Context, Option<PathBuf>)> {
    ClusterChoice::of_file(cluster).load_for(kit)
}

/// Writes a cluster file for this role and subject, signed by the authority in the data directory of a metad.
pub async fn create(
    path: &Path,
    data: &Path,
    (role, subject): (Role, &str),
) -> anyhow::Result<Identity> {
    let (node, metad, authority) = DataDir::read(data)?;
    let lifetime = certificate_lifetime(data, &metad).await?;
    let identity = authority.issue_for(role, subject, lifetime)?;
    let mut endpoints = vec![node.advertise];
    endpoints.extend(DataDir::peers_of(data)?);
    Context::new(endpoints, identity.clone(), None).save(path)?;
    Ok(identity)
}

/// Returns the lifetime of a certificate signed with the authority of a local metad: the cluster's setting, or, if the
/// cluster does not answer, the lifetime of the current certificate.
pub async fn certificate_lifetime(data: &Path, present: &Identity) -> anyhow::Result<Duration> {
    if let Some(lifetime) = configured_life(data).await? {
        return Ok(lifetime);
    }
    let life_ms = present.validity()?.life_ms();
    tracing::warn!(
        "the cluster does not answer: the new certificate is valid for {} like the current one, which may differ \
         from the cluster's setting",
        units::seconds(life_ms / 1_000)
    );
    Ok(Duration::from_millis(life_ms))
}
