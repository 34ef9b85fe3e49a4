//! What the pods of the Helm chart do in the place of an admin: join the cluster, and keep cluster files in secrets.

use super::{KubernetesApi, Secret};
use anyhow::{Context as _, ensure};
use qsfs_admin::cluster_file::{self, ADMIN};
use qsfs_admin::internal::{IDENTITY_DIR, follow_was_interrupted};
use qsfs_admin::program;
use qsfs_proto::api::Role;
use qsfs_proto::clock::now_ms;
use qsfs_proto::context::Context;
use qsfs_proto::identity::{Identity, provisioner};
use qsfs_zstor::random::os_random;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::NamedTempFile;

const PROVISIONER: (Role, &str) = (Role::Client, provisioner::SUBJECT);
/// The field of the admin's secret that holds the cluster file of a local admin, which only joining pods use. While a
/// volume has retention, nobody else may create tokens for nodes. Its certificate is valid for hours, and is replaced
/// when half of that time is over.
const JOIN_FILE: &str = "join.toml";
const LOOK_EVERY: Duration = Duration::from_secs(30);

/// Which cluster files in a secret are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replaced {
    Outdated,
    All,
}

/// A pod of a metadata node or an agent that is about to start.
#[derive(Debug, Clone)]
pub struct JoiningPod {
    /// What the pod runs: `metad` or `agent`.
    pub role: String,
    /// The name of the pod. The metadata node whose name ends with `-0` may create the cluster.
    pub pod: String,
    /// The name of the Kubernetes node on which the pod runs.
    pub node: String,
    /// The label of that node whose value becomes the location.
    pub label: String,
    /// The data directory of the daemon.
    pub data: PathBuf,
    /// Further options for `qsfs metad join` or `qsfs agent join`.
    pub options: Vec<String>,
}

/// Writes the cluster file for the controller, signed by the authority in the data directory of a metadata node.
pub async fn write_provisioner_file(file: &Path, authority: &Path) -> anyhow::Result<()> {
    cluster_file::create(file, authority, PROVISIONER)
        .await
        .map(drop)
}

/// Keeps the cluster files of the admin and the controller current in their secrets. Runs until it is dropped.
pub async fn keep_secrets(api: &KubernetesApi, authority: &Path) {
    loop {
        for owner in [ADMIN, PROVISIONER] {
            // A failure must not end the process, or the pod of the metadata node would not be ready.
            if let Err(error) = keep_secret(api, authority, owner, Replaced::Outdated).await {
                tracing::warn!("secret qsfs-{} cannot be updated: {error:#}", owner.1);
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Gives the secrets new cluster files, whatever they hold. The thief of a node could have stored files of an authority
/// that seems newer than this one.
pub async fn replace_secrets(api: &KubernetesApi, authority: &Path) -> anyhow::Result<()> {
    for owner in [ADMIN, PROVISIONER] {
        keep_secret(api, authority, owner, Replaced::All)
            .await
            .with_context(|| format!("secret qsfs-{} cannot be replaced", owner.1))?;
    }
    Ok(())
}

/// Sets up the data directory of a pod by joining or creating the cluster. A directory that is already set up only
/// follows a new certificate authority. `admin` is the path of the admin's cluster file, which does not exist until the
/// first metadata node has created the cluster.
pub async fn join(api: &KubernetesApi, joining: &JoiningPod, admin: &Path) -> anyhow::Result<()> {
    let JoiningPod {
        role,
        pod,
        node,
        label,
        data,
        options,
    } = joining;
    if ["node.toml", "agent.toml"]
        .iter()
        .any(|file| data.join(file).exists())
    {
        return follow_authority(joining, admin).await;
    }
    let location = api.node_label(node, label).await?;
    let location = location.with_context(|| {
        format!("node {node} has no location; run `kubectl label node {node} {label}=NAME`")
    })?;
    let mut command = program::with_cluster(&data.join("cluster.toml"), &[role])?;
    let token;
    if admin.exists() {
        token = create_token(role, admin).await?;
        command.args(["join", "--token-file"]).arg(token.path());
    } else {
        ensure!(
            role == "metad" && pod.ends_with("-0"),
            "the first metadata node has not created the cluster yet; this pod tries again"
        );
        command.arg("bootstrap");
    }
    // The name gets a random suffix, so that a pod that has lost its disk joins as a new node.
    let name = format!("{pod}-{:04x}", os_random::<u16>());
    command
        .args([
            "--no-serve",
            "--name",
            &name,
            "--location",
            &location,
            "--data",
        ])
        .arg(data)
        .args(options);
    // The output of the command has tokens, which must not reach the log.
    program::run(&mut command).await.map(drop)
}

/// Lets a pod follow if the admin's cluster file has a newer authority than the pod, or if the pod has not finished.
async fn follow_authority(pod: &JoiningPod, admin: &Path) -> anyhow::Result<()> {
    // The daemon does not need that file, and reports the faults of its own certificate.
    let (Ok(cluster), Ok(own)) = (
        Context::load(admin),
        Identity::load(&pod.data.join(IDENTITY_DIR)),
    ) else {
        return Ok(());
    };
    if !cluster.identity().has_newer_authority_than(&own) && !follow_was_interrupted(&pod.data) {
        return Ok(());
    }
    let token = create_token(&pod.role, admin).await?;
    let mut command =
        program::with_cluster(&pod.data.join("cluster.toml"), &["certificate", "follow"])?;
    command.arg("--data").arg(&pod.data);
    command.arg("--token-file").arg(token.path());
    program::run(&mut command).await.map(drop)
}

/// Returns a file with a new token for this role.
async fn create_token(role: &str, admin: &Path) -> anyhow::Result<NamedTempFile> {
    // The secret of an older version has no such file.
    let local = admin.with_file_name(JOIN_FILE);
    let is_valid = |file: Context| {
        file.identity()
            .expires_ms()
            .is_ok_and(|ends_ms| ends_ms > now_ms())
    };
    let admin = if Context::load(&local).is_ok_and(is_valid) {
        &local
    } else {
        admin
    };
    let mut command = program::with_cluster(admin, &["token", "create", "--role", role])?;
    let token = NamedTempFile::new()?;
    fs::write(&token, program::run(&mut command).await?)?;
    Ok(token)
}

/// Creates the secret with the cluster files of `owner`, or renews these files.
async fn keep_secret(
    api: &KubernetesApi,
    authority: &Path,
    owner: (Role, &str),
    replaced: Replaced,
) -> anyhow::Result<()> {
    const FIELD: &str = "cluster.toml";
    let name = format!("qsfs-{}", owner.1);
    let dir = tempfile::tempdir()?;
    let file = dir.path().join(FIELD);
    let mut secret = api
        .get(&name)
        .await?
        .unwrap_or_else(|| Secret::new(&name, "cluster-file"));
    cluster_file::create(&file, authority, owner).await?;
    let mut has_changed = update_field(&mut secret, FIELD, &file, replaced)?;
    if owner == ADMIN {
        cluster_file::local_admin(authority)?.save(&file)?;
        has_changed |= update_field(&mut secret, JOIN_FILE, &file, replaced)?;
    }
    if has_changed {
        api.save(&mut secret).await?;
    }
    Ok(())
}

/// Puts the new cluster file `file` into a field if need be, and returns whether it has. `file` is overwritten.
fn update_field(
    secret: &mut Secret,
    field: &str,
    file: &Path,
    replaced: Replaced,
) -> anyhow::Result<bool> {
    if replaced == Replaced::Outdated && !secret.get(field).is_empty() {
        let new = Context::load(file)?;
        fs::write(file, secret.get(field))?;
        let old = Context::load(file)?;
        ensure!(
            old.cluster() == new.cluster(),
            "it belongs to another cluster"
        );
        ensure!(
            !old.identity().has_newer_authority_than(new.identity()),
            "it has a newer certificate authority than this node; delete this pod, which then follows"
        );
        if !is_due(&old, new.endpoints())?
            && !new.identity().has_newer_authority_than(old.identity())
        {
            return Ok(false);
        }
        new.save(file)?;
    }
    secret.set(field, &fs::read_to_string(file)?);
    Ok(true)
}

/// Whether a cluster file needs renewal: half of its certificate's life is over, or the file lacks one of `addresses`.
pub(crate) fn is_due(context: &Context, addresses: &[String]) -> anyhow::Result<bool> {
    let validity = context.identity().validity()?;
    Ok(now_ms() + validity.life_ms() / 2 > validity.ends_ms
        || addresses
            .iter()
            .any(|address| !context.endpoints().contains(address)))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use qsfs_proto::ca::CertificateAuthority;
    use qsfs_proto::internal::Signatures;
    use qsfs_zstor::id::ClusterId;

    /// A node that had not followed yet wrote its former authority back when the secret lacked one of its addresses.
    #[test]
    fn a_secret_goes_back_to_an_older_authority_only_on_request() {
        let cluster = ClusterId::from_bytes([1; 16]);
        let signatures = Signatures::default();
        let old = CertificateAuthority::create_with(cluster, signatures, None).unwrap();
        let new =
            CertificateAuthority::create_with(cluster, signatures, Some(&old.facts())).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.toml");
        let mut secret = Secret::new("qsfs-admin", "cluster-file");
        let mut update = |authority: &CertificateAuthority, address: &str, replaced| {
            let admin = authority.issue(ADMIN.0, ADMIN.1).unwrap();
            Context::new(vec![address.to_owned()], admin, None)
                .save(&file)
                .unwrap();
            update_field(&mut secret, JOIN_FILE, &file, replaced)
        };
        assert!(update(&old, "a:7400", Replaced::Outdated).unwrap());
        assert!(update(&new, "a:7400", Replaced::Outdated).unwrap());
        let refusal = update(&old, "b:7400", Replaced::Outdated).unwrap_err();
        assert!(refusal.to_string().contains("newer certificate authority"));
        assert!(update(&old, "a:7400", Replaced::All).unwrap());
        assert!(!update(&old, "a:7400", Replaced::Outdated).unwrap());
    }
}
