//! Finds the cluster file to use, and issues new cluster files with the authority of a local metadata node.

use crate::units;
use anyhow::Context as _;
use qsfs_metad::node::datadir::DataDir;
use qsfs_proto::api::Role;
use qsfs_proto::context::{CONTEXT_VARIABLE, Context, ContextError};
use qsfs_proto::identity::Identity;
use qsfs_volume::kit::RecoveryKit;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Role and subject of the admin certificate that `qsfs metad bootstrap` creates.
pub const ADMIN: (Role, &str) = (Role::Admin, "admin");

/// Advice for a cluster file whose certificate has expired.
pub const EXPIRED_ADVICE: &str = "for a client, create a token (`qsfs token create --role client`) and run `qsfs \
                                  certificate renew --token-file FILE`; for the admin, run `qsfs certificate renew \
                                  --authority DATA` on the machine of a metadata node";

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
/// cluster file, or if the cluster file at the default path belongs to another cluster.
pub fn resolve_identity(
    cluster: Option<&Path>,
    kit: Option<&RecoveryKit>,
) -> anyhow::Result<(Context, Option<PathBuf>)> {
    let path = match (Context::locate(cluster), kit) {
        (Ok(path), _) => path,
        (Err(ContextError::NotFound(_)), Some(kit)) => return Ok((kit.context(), None)),
        (Err(error), _) => return Err(error.into()),
    };
    let context = Context::load(&path)?;
    let named = cluster.is_some()
        || std::env::var_os(CONTEXT_VARIABLE).is_some_and(|path| !path.is_empty());
    match kit {
        Some(kit) if !named && kit.cluster != context.cluster() => Ok((kit.context(), None)),
        _ => Ok((context, Some(std::path::absolute(path)?))),
    }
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
    if let Some(lifetime) = qsfs_metad::configured_life(data).await? {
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
