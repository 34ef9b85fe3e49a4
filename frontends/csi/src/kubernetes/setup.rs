//! What the pods of the Helm chart do in the place of an admin: join the cluster, and keep cluster files in secrets.

use super::{KubernetesApi, Secret};
use anyhow::{Context as _, ensure};
use qsfs_admin::cluster_file::{self, ADMIN};
use qsfs_admin::program;
use qsfs_proto::api::Role;
use qsfs_proto::clock::now_ms;
use qsfs_proto::context::Context;
use qsfs_proto::identity::provisioner;
use qsfs_zstor::random::os_random;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PROVISIONER: (Role, &str) = (Role::Client, provisioner::SUBJECT);
/// The field of the admin's secret that holds the cluster file of a local admin, which only joining pods use. While a
/// volume has retention, nobody else may create tokens for nodes. Its certificate is valid for hours, and is replaced
/// when half of that time is over.
const JOIN_FILE: &str = "join.toml";
const LOOK_EVERY: Duration = Duration::from_secs(30);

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
            if let Err(error) = keep_secret(api, authority, owner).await {
                tracing::warn!("secret qsfs-{} cannot be updated: {error:#}", owner.1);
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Sets up the data directory of a pod by joining or creating the cluster, unless the directory is already set up.
/// `admin` is the path of the admin's cluster file, which does not exist until the first metadata node has created the
/// cluster.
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
        return Ok(());
    }
    let location = api.node_label(node, label).await?;
    let location = location.with_context(|| {
        format!("node {node} has no location; run `kubectl label node {node} {label}=NAME`")
    })?;
    let mut command = program::with_cluster(&data.join("cluster.toml"), &[role])?;
    let token = tempfile::NamedTempFile::new()?;
    if admin.exists() {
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
        fs::write(
            &token,
            program::run(&mut program::with_cluster(
                admin,
                &["token", "create", "--role", role],
            )?)
            .await?,
        )?;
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

/// Creates the secret with the cluster files of `owner`, or renews those that are due.
async fn keep_secret(
    api: &KubernetesApi,
    authority: &Path,
    owner: (Role, &str),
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
    let mut has_changed = update_field(&mut secret, FIELD, &file)?;
    if owner == ADMIN {
        cluster_file::local_admin(authority)?.save(&file)?;
        has_changed |= update_field(&mut secret, JOIN_FILE, &file)?;
    }
    if has_changed {
        api.save(&mut secret).await?;
    }
    Ok(())
}

/// Puts the new cluster file `file` into a field that is empty or due. Returns whether it has. `file` is overwritten.
fn update_field(secret: &mut Secret, field: &str, file: &Path) -> anyhow::Result<bool> {
    if !secret.get(field).is_empty() {
        let new = Context::load(file)?;
        fs::write(file, secret.get(field))?;
        let old = Context::load(file)?;
        ensure!(
            old.cluster() == new.cluster(),
            "it belongs to another cluster"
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
