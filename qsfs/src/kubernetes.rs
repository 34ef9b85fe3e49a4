//! `qsfs kubernetes`: what the pods of the Helm chart do in the place of an admin.

use crate::shutdown_signals;
use anyhow::Context as _;
use clap::{Args, Subcommand};
use qsfs_admin::internal::ClusterChoice;
use qsfs_csi::kubernetes::{self, JoiningPod, KubernetesApi};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum KubernetesCommand {
    /// Join a pod to the cluster, or let it follow a new authority; the zone of its node becomes its location
    Join(JoinArguments),
    /// Keep the cluster files in the secrets qsfs-admin and qsfs-provisioner current, until stopped
    Secrets {
        /// Data directory of a metadata node
        #[arg(long, value_name = "DATA")]
        authority: PathBuf,
        /// Replace the files now, whatever authority they have, and exit
        #[arg(long)]
        replace: bool,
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

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    /// What the pod runs
    #[arg(value_parser = ["metad", "agent"])]
    role: String,
    /// Name of the pod; a metadata node whose name ends with -0 creates the cluster if the cluster file does not exist
    #[arg(long)]
    pod: String,
    /// Name of the Kubernetes node that runs the pod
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

/// How to reach the API. In a pod, only the namespace is needed.
#[derive(Debug, Clone, Args)]
pub(crate) struct ApiArguments {
    /// Kubernetes namespace of the secrets
    #[arg(long, default_value = "qsfs-kits")]
    namespace: String,
    /// Host of the Kubernetes API
    #[arg(long, value_name = "HOST", env = "KUBERNETES_SERVICE_HOST")]
    api_host: Option<String>,
    /// Port of the Kubernetes API
    #[arg(
        long,
        value_name = "PORT",
        env = "KUBERNETES_SERVICE_PORT",
        default_value_t = 443
    )]
    api_port: u16,
    /// Directory with the files token and ca.crt
    #[arg(
        long,
        value_name = "DIR",
        env = "QSFS_SERVICE_ACCOUNT",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    service_account: PathBuf,
}

impl ApiArguments {
    pub(crate) fn client(self) -> KubernetesApi {
        KubernetesApi {
            namespace: self.namespace,
            host: self.api_host,
            port: self.api_port,
            service_account: self.service_account,
        }
    }
}

pub(crate) async fn run(command: KubernetesCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    match command {
        KubernetesCommand::Join(arguments) => {
            let admin = cluster
                .file()
                .context("give the admin's cluster file with --cluster")?;
            let given = cluster
                .addresses()
                .iter()
                .map(|address| format!("--metad={address}"));
            let pod = JoiningPod {
                role: arguments.role,
                pod: arguments.pod,
                node: arguments.node,
                label: arguments.label,
                data: arguments.data,
                options: given.chain(arguments.options).collect(),
            };
            kubernetes::join(&arguments.api.client(), &pod, admin).await
        }
        KubernetesCommand::Certificate { authority, to } => {
            kubernetes::write_provisioner_file(&to, &authority).await
        }
        KubernetesCommand::Secrets {
            authority,
            replace,
            api,
        } => {
            let api = api.client();
            if replace {
                return qsfs_csi::internal::replace_secrets(&api, &authority).await;
            }
            shutdown_signals::token()?
                .run_until_cancelled(kubernetes::keep_secrets(&api, &authority))
                .await;
            Ok(())
        }
    }
}
