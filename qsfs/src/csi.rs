//! `qsfs csi`: run the driver for the Container Storage Interface.

use crate::kubernetes::ApiArguments;
use crate::shutdown_signals;
use crate::volume::{self, VolumeSettingArguments};
use clap::{Args, Parser};
use qsfs_admin::internal::ClusterChoice;
use qsfs_csi::{ClassParameters, DriverOptions};
use qsfs_fs::namespace::KeepRule;
use qsfs_web::HttpAddress;
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::Geometry;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct CsiArguments {
    /// Create and delete volumes and snapshots; needs a cluster file
    #[arg(long, required_unless_present = "node")]
    pub(crate) controller: bool,
    /// Mount volumes on this node; needs root
    #[arg(long)]
    node: bool,
    /// Unix socket to serve on
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT", value_parser = socket_path)]
    endpoint: PathBuf,
    /// Name of this node in Kubernetes [default: host name]
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// Socket of another `qsfs csi --node` with the same state directory, which starts the mounts, so that they outlive
    /// this container
    #[arg(long, value_name = "SOCKET", value_parser = socket_path)]
    mounter: Option<PathBuf>,
    /// Take the mounts and the socket from a running driver, without unmounting; --metrics answers when that is done
    #[arg(long, requires = "node", conflicts_with = "mounter")]
    replace: bool,
    /// Directory for keys, caches, and data that is not pushed yet
    #[arg(long, value_name = "DIR", default_value = "/var/lib/qsfs-csi")]
    state_dir: PathBuf,
    /// Size of the cache of each mount
    #[arg(long, value_name = "SIZE", default_value = "10GiB", value_parser = crate::units::parse_size)]
    cache_limit: u64,
    /// Post the problems of volumes as Kubernetes events of their pods
    #[arg(long, requires = "node")]
    events: bool,
    /// Address at which Prometheus gets the metrics of all mounts of this node, such as :9400
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "off")]
    metrics: HttpAddress,
    #[command(flatten)]
    api: ApiArguments,
}

fn socket_path(text: &str) -> std::io::Result<PathBuf> {
    std::path::absolute(text.trim_start_matches("unix://"))
}

/// The parameters of a storage class: the options of `volume create`, and the rule of `snapshot schedule`.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct ClassArguments {
    #[arg(long)]
    policy: Option<Geometry>,
    #[arg(long, value_parser = volume::parse_survive)]
    survive: Option<RequiredSurvival>,
    #[arg(long, value_parser = crate::snapshot::parse_keep)]
    snapshot_schedule: Option<KeepRule>,
    #[arg(long, value_parser = volume::parse_retain)]
    retain: Option<Duration>,
    #[command(flatten)]
    settings: VolumeSettingArguments,
}

fn parse_parameters(options: &[String]) -> anyhow::Result<ClassParameters> {
    let arguments = ClassArguments::try_parse_from(options).map_err(|error| {
        // Adapt the message of clap to a storage class, whose parameters have no dashes and no usage line.
        let text = error.to_string().replace("--", "").replace("error: ", "");
        anyhow::anyhow!("{}", text.split("Usage:").next().unwrap_or_default().trim())
    })?;
    Ok(ClassParameters {
        policy: arguments.policy,
        survive: arguments.survive,
        snapshot_schedule: arguments.snapshot_schedule,
        settings: arguments.settings.change(),
        retain: arguments.retain,
    })
}

pub(crate) async fn run(arguments: CsiArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let options = DriverOptions {
        controller: arguments.controller,
        node: arguments.node,
        endpoint: arguments.endpoint,
        node_id: arguments.node_id,
        mounter: arguments.mounter,
        replace: arguments.replace,
        state_dir: arguments.state_dir,
        cache_limit: arguments.cache_limit,
        events: arguments.events,
        metrics: arguments.metrics,
        api: arguments.api.client(),
        cluster: cluster.file().map(Path::to_owned),
        parse_parameters,
    };
    qsfs_csi::internal::serve_with(
        options,
        cluster.addresses().to_vec(),
        shutdown_signals::token()?,
    )
    .await
}
