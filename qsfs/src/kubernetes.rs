//! `qsfs kubernetes`: what the pods of the Helm chart do in the place of an admin.

pub(crate) mod api;
pub(crate) mod events;

use crate::certificate::{ADMIN, create_cluster_file};
use crate::{shutdown_signals, subcommand};
use anyhow::{Context as _, ensure};
use api::{ApiArguments, Secret};
use clap::{Args, Subcommand};
use qsfs_proto::api::Role;
use qsfs_proto::context::Context;
use qsfs_proto::identity::provisioner;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PROVISIONER: (Role, &str) = (Role::Client, provisioner::SUBJECT);
const LOOK_EVERY: Duration = Duration::from_secs(30);

/// Subcommands of `qsfs kubernetes`.
#[derive(Debug, Subcommand)]
pub(crate) enum KubernetesCommand {
    /// Join a pod to the cluster, with the zone of its node as location, unless it has joined
    Join(JoinArguments),
    /// Keep the cluster files in the secrets qsfs-admin and qsfs-provisioner current, until stopped
    Secrets {
        /// Data directory of a metadata node
        #[arg(long, value_name = "DATA")]
        authority: PathBuf,
        #[command(flatten)]
        api: ApiArguments,
    },
    /// Write the cluster file for `qsfs csi --controller`, which may manage only the volumes that it creates
    Certificate {
        /// Data directory of a metadata node
        #[arg(long, value_name = "DATA")]
        authority: PathBuf,
        /// File to write
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
    },
}

/// Arguments of `qsfs kubernetes join`.
#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    /// What the pod runs
    #[arg(value_parser = ["metad", "agent"])]
    role: String,
    /// Name of the pod; a metadata node whose name ends with -0 creates the cluster if the cluster file does not exist
    #[arg(long)]
    pod: String,
    /// Name of its Kubernetes node
    #[arg(long)]
    node: String,
    /// The label of the node that becomes the location
    #[arg(long, default_value = "topology.kubernetes.io/zone")]
    label: String,
    /// Data directory
    #[arg(long)]
    data: PathBuf,
    #[command(flatten)]
    api: ApiArguments,
    /// Further options of `metad join` or `agent join`
    #[arg(last = true)]
    options: Vec<String>,
}

/// Runs a subcommand of `qsfs kubernetes`.
pub(crate) async fn run(command: KubernetesCommand, cluster: Option<&Path>) -> anyhow::Result<()> {
    match command {
        KubernetesCommand::Join(arguments) => {
            join(
                &arguments,
                cluster.context("give the admin's cluster file with --cluster")?,
            )
            .await
        }
        KubernetesCommand::Certificate { authority, to } => {
            create_cluster_file(&to, &authority, PROVISIONER)
                .await
                .map(drop)
        }
        KubernetesCommand::Secrets { authority, api } => {
            let keep = async {
                loop {
                    for owner in [ADMIN, PROVISIONER] {
                        // If this ended, the pod of the metadata node would not be ready.
                        if let Err(error) = keep_secret(&api, &authority, owner).await {
                            tracing::warn!("secret qsfs-{} cannot be updated: {error:#}", owner.1);
                        }
                    }
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            };
            shutdown_signals::token()?.run_until_cancelled(keep).await;
            Ok(())
        }
    }
}

async fn join(arguments: &JoinArguments, admin: &Path) -> anyhow::Result<()> {
    let JoinArguments {
        role,
        pod,
        node,
        label,
        data,
        ..
    } = arguments;
    if ["node.toml", "agent.toml"]
        .iter()
        .any(|file| data.join(file).exists())
    {
        return Ok(());
    }
    let location = arguments.api.node_label(node, label).await?;
    let location = location.with_context(|| {
        format!("node {node} has no location; run `kubectl label node {node} {label}=NAME`")
    })?;
    let (mut command, token) = (
        subcommand::new(&data.join("cluster.toml"), &[role])?,
        tempfile::NamedTempFile::new()?,
    );
    if admin.exists() {
        fs::write(
            &token,
            subcommand::run(&mut subcommand::new(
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
    // A pod that has lost its disk joins as a new node.
    let name = format!("{pod}-{:04x}", rand::random::<u16>());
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
        .args(&arguments.options);
    // Its output has tokens, which must not reach the log.
    subcommand::run(&mut command).await.map(drop)
}

/// Creates the secret, or renews it.
async fn keep_secret(
    api: &ApiArguments,
    authority: &Path,
    owner: (Role, &str),
) -> anyhow::Result<()> {
    const FIELD: &str = "cluster.toml";
    let (name, dir) = (format!("qsfs-{}", owner.1), tempfile::tempdir()?);
    let file = dir.path().join(FIELD);
    let mut secret = api
        .get(&name)
        .await?
        .unwrap_or_else(|| Secret::new(&name, "cluster-file"));
    create_cluster_file(&file, authority, owner).await?;
    if !secret.get(FIELD).is_empty() {
        let new = Context::load(&file)?;
        fs::write(&file, secret.get(FIELD))?;
        let old = Context::load(&file)?;
        ensure!(
            old.cluster() == new.cluster(),
            "it belongs to another cluster"
        );
        if !is_due(&old, new.endpoints())? {
            return Ok(());
        }
        new.save(&file)?;
    }
    secret.set(FIELD, &fs::read_to_string(&file)?);
    api.save(&mut secret).await
}

/// Whether half of the life of its certificate is over, or it lacks one of these addresses.
pub(crate) fn is_due(context: &Context, addresses: &[String]) -> anyhow::Result<bool> {
    let validity = context.identity().validity()?;
    Ok(
        crate::units::now_ms() + validity.life_ms() / 2 > validity.ends_ms
            || addresses
                .iter()
                .any(|address| !context.endpoints().contains(address)),
    )
}
