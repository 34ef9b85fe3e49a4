//! `qsfs csi`: the driver for the Container Storage Interface.
//!
//! Calls keep nothing in memory, so every call can be repeated after a crash. The controller's state is in metad and in
//! Kubernetes secrets, and that of a node in its mount table and its state directory.

mod calls;
mod controller;
mod create;
mod events;
mod kits;
mod mount_metrics;
mod mounts;
mod node;
mod problems;
mod requests;
mod services;
mod snapshots;
mod upkeep;
mod volume_dir;

use crate::http::HttpAddress;
use crate::kubernetes::api::ApiArguments;
use crate::{metrics, shutdown_signals};
use anyhow::{Context as _, ensure};
use calls::Calls;
use clap::Args;
use qsfs_csi::{
    controller_server::ControllerServer, identity_server::IdentityServer, node_server::NodeServer,
};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::{UnixListener, UnixStream};

/// The field of a secret that holds the recovery kit.
const KIT: &str = "kit";
/// The first address that `--metrics auto` tries. The other daemons have the ports below it.
const DEFAULT_METRICS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 18_200);

/// Arguments of `qsfs csi`.
#[derive(Debug, Args)]
pub(crate) struct CsiArguments {
    /// Create and delete volumes and snapshots; needs a cluster file
    #[arg(long, required_unless_present = "node")]
    controller: bool,
    /// Mount volumes on this node; needs root
    #[arg(long)]
    node: bool,
    /// Unix socket to serve on
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT", value_parser = socket_path)]
    endpoint: PathBuf,
    /// Name of this node in Kubernetes [default: host name]
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// Socket of another `qsfs csi --node` with the same state directory, which starts the mounts, so that they outlive this container
    #[arg(long, value_name = "SOCKET", value_parser = socket_path)]
    mounter: Option<PathBuf>,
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

fn create_private_dir(dir: &Path) -> anyhow::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("creating {}", dir.display()))
}

/// Writes a kit, and a cluster file with its certificate, to a directory. Returns their paths.
fn save_kit(
    kit: &qsfs_fuse_client::kit::RecoveryKit,
    dir: &Path,
) -> anyhow::Result<(PathBuf, PathBuf)> {
    let files = (dir.join("volume.kit"), dir.join("cluster.toml"));
    create_private_dir(dir)?;
    kit.save(&files.0)?;
    kit.context().save(&files.1)?;
    Ok(files)
}

async fn listen(socket: &Path) -> anyhow::Result<UnixListener> {
    ensure!(
        UnixStream::connect(socket).await.is_err(),
        "another process serves there; stop it first"
    );
    if socket
        .metadata()
        .is_ok_and(|found| found.file_type().is_socket())
    {
        fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}

/// Runs `qsfs csi`.
pub(crate) async fn run(arguments: CsiArguments, cluster: Option<&Path>) -> anyhow::Result<()> {
    let (dir, socket) = (
        std::path::absolute(&arguments.state_dir)?,
        &arguments.endpoint,
    );
    create_private_dir(&dir)?;
    if arguments.controller {
        qsfs_proto::context::Context::find(cluster)?;
    }
    let listener = listen(socket)
        .await
        .with_context(|| format!("listening on {}", socket.display()))?;
    let controller = controller::Provisioner {
        api: arguments.api.clone(),
        cluster: cluster.map(Path::to_owned),
        dir: dir.join("controller"),
    };
    if arguments.controller {
        tokio::spawn(controller.clone().keep_kits());
    }
    let runs_mounts = arguments.node && arguments.mounter.is_none();
    let node = Arc::new(Calls::new(node::NodeDriver {
        id: arguments.node_id.unwrap_or_else(crate::client::host_name),
        mounter: arguments.mounter,
        mounts: mounts::Mounts {
            dir,
            cache_bytes: arguments.cache_limit,
        },
    }));
    let shutdown = shutdown_signals::token()?;
    if runs_mounts {
        tokio::spawn(
            shutdown
                .clone()
                .run_until_cancelled_owned(upkeep::run(Arc::clone(&node))),
        );
    }
    if arguments.events {
        tokio::spawn(events::run(Arc::clone(&node), arguments.api));
    }
    if let Some(listener) = arguments.metrics.bind(DEFAULT_METRICS, "--metrics").await? {
        let driver = Arc::clone(&node.service);
        tokio::spawn(metrics::answer_scrapes(listener, move || {
            let driver = Arc::clone(&driver);
            async move { mount_metrics::render(&driver.mounts).await }
        }));
    }
    let serving = tonic::transport::Server::builder()
        .add_service(IdentityServer::new(services::PluginIdentity))
        .add_optional_service(
            arguments
                .controller
                .then(|| ControllerServer::new(Calls::new(controller))),
        )
        .add_optional_service(
            arguments
                .node
                .then(|| NodeServer::from_arc(Arc::clone(&node))),
        )
        .serve_with_incoming(tokio_stream::wrappers::UnixListenerStream::new(listener));
    shutdown.run_until_cancelled(serving).await.transpose()?;
    if runs_mounts {
        upkeep::push_all(&node.service.mounts).await?;
    }
    Ok(())
}
