//! Starts the services of the driver on its socket, and the tasks that run beside them.

use crate::calls::Calls;
use crate::kit_files::create_private_dir;
use crate::kubernetes::KubernetesApi;
use crate::requests::ParseParameters;
use crate::succession::MountSuccession;
use crate::v1::{
    controller_server::ControllerServer, identity_server::IdentityServer, node_server::NodeServer,
};
use crate::{controller, events, mount_metrics, mounts, node, services, upkeep};
use anyhow::{Context as _, ensure};
use qsfs_admin::internal::ClusterChoice;
use qsfs_web::HttpAddress;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

/// The first address that `--metrics auto` tries. The other daemons use the ports below this port.
const DEFAULT_METRICS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 18_200);

/// What a driver serves, and where it keeps its state.
#[derive(Debug)]
pub struct DriverOptions {
    /// Serve the controller service, which creates and deletes volumes and snapshots.
    pub controller: bool,
    /// Serve the node service, which mounts volumes.
    pub node: bool,
    /// The Unix socket to serve on.
    pub endpoint: PathBuf,
    /// The name of this node in Kubernetes. The default is the host name.
    pub node_id: Option<String>,
    /// The socket of another driver with the same state directory, which starts the mounts for this driver.
    pub mounter: Option<PathBuf>,
    /// Take the mounts and the socket from a running driver with the same state directory. The metrics are served only
    /// when that driver has no mounts left.
    pub replace: bool,
    /// The directory for keys, caches, and data that is not pushed yet.
    pub state_dir: PathBuf,
    /// The size of the cache of each mount, in bytes.
    pub cache_limit: u64,
    /// Post the problems of volumes as events of their pods.
    pub events: bool,
    /// Where the metrics of all mounts of this node are served.
    pub metrics: HttpAddress,
    /// The client for secrets and events.
    pub api: KubernetesApi,
    /// The cluster file of the controller. The default is the file at one of the usual paths.
    pub cluster: Option<PathBuf>,
    /// Interprets the parameters of a storage class.
    pub parse_parameters: ParseParameters,
}

async fn listen(socket: &Path, replace: bool) -> anyhow::Result<UnixListener> {
    ensure!(
        replace || UnixStream::connect(socket).await.is_err(),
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

/// Serves until `shutdown` is cancelled. A driver that runs mounts then pushes their changes.
pub async fn serve(options: DriverOptions, shutdown: CancellationToken) -> anyhow::Result<()> {
    serve_with(options, Vec::new(), shutdown).await
}

/// [`serve`] that tries the `given` addresses of metad first.
pub async fn serve_with(
    options: DriverOptions,
    given: Vec<String>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let dir = std::path::absolute(&options.state_dir)?;
    let socket = &options.endpoint;
    create_private_dir(&dir)?;
    if options.controller {
        qsfs_proto::context::Context::find(options.cluster.as_deref())?;
    }
    let mounts = mounts::Mounts {
        dir: dir.clone(),
        cache_bytes: options.cache_limit,
        given_addresses: given.clone(),
    };
    let mut succession = MountSuccession::default();
    if options.replace
        && shutdown
            .run_until_cancelled(succession.complete(&mounts))
            .await
            .is_none()
    {
        return upkeep::push_all(&mounts).await;
    }
    let listener = listen(socket, options.replace)
        .await
        .with_context(|| format!("listening on {}", socket.display()))?;
    let controller = controller::Provisioner {
        api: options.api.clone(),
        cluster: ClusterChoice::of_file(options.cluster.as_deref()).trying_first(given),
        parse_parameters: options.parse_parameters,
        dir: dir.join("controller"),
    };
    if options.controller {
        tokio::spawn(controller.clone().keep_kits());
    }
    let runs_mounts = options.node && options.mounter.is_none();
    let node = Arc::new(Calls::new(node::NodeDriver {
        id: options
            .node_id
            .unwrap_or_else(qsfs_admin::address::host_name),
        mounter: options.mounter,
        mounts,
    }));

    if options.events {
        tokio::spawn(events::run(Arc::clone(&node), options.api));
    }
    let announcing = async {
        if options.replace {
            // The old driver may have staged more volumes before it lost the socket.
            succession.complete(&node.service.mounts).await;
        }
        if runs_mounts {
            tokio::spawn(
                shutdown
                    .clone()
                    .run_until_cancelled_owned(upkeep::run(Arc::clone(&node))),
            );
        }
        if let Some(listener) = options.metrics.bind(DEFAULT_METRICS, "--metrics").await? {
            let driver = Arc::clone(&node.service);
            tokio::spawn(qsfs_web::answer_scrapes(listener, move || {
                let driver = Arc::clone(&driver);
                async move { mount_metrics::render(&driver.mounts).await }
            }));
        }
        anyhow::Ok(())
    };
    let serving = tonic::transport::Server::builder()
        .add_service(IdentityServer::new(services::PluginIdentity))
        .add_optional_service(
            options
                .controller
                .then(|| ControllerServer::new(Calls::new(controller))),
        )
        .add_optional_service(
            options
                .node
                .then(|| NodeServer::from_arc(Arc::clone(&node))),
        )
        .serve_with_incoming(tokio_stream::wrappers::UnixListenerStream::new(listener));
    let serving = async { tokio::try_join!(announcing, async { Ok(serving.await?) }) };
    shutdown.run_until_cancelled(serving).await.transpose()?;
    if runs_mounts {
        upkeep::push_all(&node.service.mounts).await?;
    }
    Ok(())
}
