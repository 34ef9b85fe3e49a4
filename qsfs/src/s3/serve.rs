//! `qsfs s3 serve`: join the shared mounts of a volume, and serve it over S3 until a signal arrives.

use crate::daemon::{self, StartReport};
use crate::exit::CommandError;
use crate::limit::LimitOptions;
use crate::metrics::{DaemonRole, MetricsArgument};
use crate::output::print;
use crate::units::{parse_duration, parse_size};
use anyhow::{Context as _, anyhow};
use clap::{Args, ValueEnum};
use qsfs_admin::MountSource;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::ParseError;
use qsfs_admin::local_volume;
use qsfs_admin::pinned_volume::{self, WithoutCluster};
use qsfs_machine::internal::{GATEWAY_ADDRESS, parse_gateway_address};
use qsfs_proto::ErrorKind;
use qsfs_s3::{CertificateFiles, Gateway, GatewayOptions};
use qsfs_shared::{SharedMount, SharedOptions};
use qsfs_volume::backlog::WaitLimit;
use qsfs_volume::error::MountError;
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::{CloseOptions, SHUTDOWN_TIMEOUT, SharedVolume, VolumeOptions};
use qsfs_zstor::id::VolumeName;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Time between two checks whether the shared mount has given up.
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct ServeArguments {
    /// Name of the volume
    volume: VolumeName,
    /// Address for clients; :9000 means all interfaces
    #[arg(long, value_name = "ADDRESS:PORT", default_value = GATEWAY_ADDRESS, value_parser = parse_gateway_address)]
    listen: SocketAddr,
    /// Chain of certificates for HTTPS, in PEM; it is read again when it changes
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Domain below which a host name stands for a bucket, as in BUCKET.NAME; can be given several times
    #[arg(long, value_name = "NAME", value_parser = parse_domain)]
    domain: Vec<String>,
    /// When a change is answered
    #[arg(
        long,
        value_name = "MODE",
        default_value = "remote",
        ignore_case = true
    )]
    durability: GatewayDurability,
    /// Remove a multipart upload that has got no part for this long [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_upload_age)]
    abort_uploads_after: Option<Duration>,
    /// Recovery kit [default: the key in the state directory, or the kit of a volume that was created or mounted on
    /// this machine]
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
    /// Directory for local data of this gateway [default: a directory per volume below the state directory of the
    /// cluster]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Limit on the written and fetched data that is kept on the local disk
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    cache_limit: Option<u64>,
    #[command(flatten)]
    limits: LimitOptions,
    #[command(flatten)]
    metrics: MetricsArgument,
    /// Report a successful start to the parent process on standard output
    #[arg(long, hide = true)]
    report_start: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum GatewayDurability {
    /// When the change would survive the loss of this machine
    Remote,
    /// When the change is on the disk of this machine, as long as this gateway leads the shared mounts
    Local,
}

fn parse_domain(text: &str) -> Result<String, ParseError> {
    let domain = text
        .trim()
        .trim_start_matches('*')
        .trim_matches('.')
        .to_lowercase();
    match !domain.is_empty()
        && domain
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "-.".contains(char))
    {
        true => Ok(domain),
        false => Err(ParseError::new(
            "write a name without a scheme and a port, such as s3.example.org",
        )),
    }
}

fn parse_upload_age(text: &str) -> Result<Duration, ParseError> {
    let age = Some(parse_duration(text)?).filter(|age| age.as_secs() > 0);
    age.ok_or_else(|| {
        ParseError::new("this would remove every upload at once; write a duration such as 7d")
    })
}

impl ServeArguments {
    pub(crate) fn gateway_options(&self) -> Result<GatewayOptions, CommandError> {
        let files = self.tls_cert.clone().zip(self.tls_key.clone());
        let certificate = files
            .map(|(chain, key)| CertificateFiles::load(chain, key))
            .transpose();
        let mut options = GatewayOptions::default();
        options.certificate =
            certificate.map_err(|error| CommandError::new(ErrorKind::Usage, error.to_string()))?;
        options.domains.clone_from(&self.domain);
        options.abort_uploads_after = self
            .abort_uploads_after
            .unwrap_or(options.abort_uploads_after);
        Ok(options)
    }

    fn volume_options(&self, cluster: &ClusterChoice) -> anyhow::Result<VolumeOptions> {
        let source = MountSource {
            volume: self.volume.clone(),
            snapshot: None,
        };
        let mut options = local_volume::options_in(
            cluster,
            &source,
            self.kit.as_deref(),
            self.state_dir.as_deref(),
        )?;
        if let (None, Some(context)) = (&self.state_dir, &options.context) {
            let mount_kit = StateDir::new(&options.state_dir).kit();
            options.state_dir = super::default_state_dir(context, &self.volume.to_string())?;
            if options.kit.is_none()
                && mount_kit.exists()
                && !StateDir::new(&options.state_dir).kit().exists()
            {
                options.kit = Some(mount_kit);
            }
        }
        options.cache_limit_bytes = self.cache_limit;
        options.limits = self.limits.with_mount_options(&[])?;
        Ok(options)
    }

    /// Returns the listener and its URL.
    async fn bind(&self) -> anyhow::Result<(TcpListener, String)> {
        let listener = qsfs_link::internal::listen(self.listen)
            .await
            .with_context(|| {
                format!(
                    "cannot listen on {}; give another address with --listen",
                    self.listen
                )
            })?;
        if self.tls_cert.is_none() && !self.listen.ip().is_loopback() {
            tracing::warn!(
                "objects cross the network unencrypted; give --tls-cert and --tls-key, or use a TLS proxy"
            );
        }
        let scheme = if self.tls_cert.is_some() {
            "https"
        } else {
            "http"
        };
        let url = format!("{scheme}://{}", listener.local_addr()?);
        Ok((listener.into_std()?, url))
    }
}

pub(super) async fn run(
    mut arguments: ServeArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let mut gateway_options = arguments.gateway_options()?;
    let named = || arguments.volume_options(cluster);
    arguments.volume =
        pinned_volume::resolve(&arguments.volume, named, WithoutCluster::Fail).await?;
    let options = arguments.volume_options(cluster)?;
    gateway_options.cluster = options
        .context
        .as_ref()
        .map(qsfs_proto::context::Context::cluster);
    let (listener, url) = arguments.bind().await?;
    daemon::raise_open_file_limit(qsfs_s3::CONNECTIONS_MAX as u64);
    local_volume::check_volume(&options).await?;
    arguments.metrics.serve(DaemonRole::S3).await?;
    let closing = CloseOptions::new(WaitLimit::NoProgressFor(SHUTDOWN_TIMEOUT));
    let shutdown = crate::shutdown_signals::stop_on_signals(closing.abort.clone())?;
    let mut sharing = SharedOptions::default();
    sharing.leader_async = arguments.durability == GatewayDurability::Local;
    sharing.saves_memory = true;
    let opening = SharedVolume::open_with(options, sharing, async |mount| {
        Gateway::start(mount, listener, gateway_options)
            .map_err(|error| MountError::Task(error.to_string()))
    });
    let Some(opened) = shutdown.run_until_cancelled(Box::pin(opening)).await else {
        return Ok(());
    };
    let (mut volume, gateway) = opened?;
    qsfs_proto::process::notify_ready();
    match arguments.report_start {
        true => StartReport::Ready.send(),
        false => print(&format!("{} is served at {url}\n", arguments.volume))?,
    }
    let mount = Arc::clone(volume.mount());
    let stopping = async {
        shutdown.cancelled().await;
        closing.abort.run_until_cancelled(gateway.stop()).await;
    };
    let served = tokio::select! {
        () = stopping => Ok(()),
        error = volume.serve() => Err(error.into()),
        error = until_given_up(&mount) => Err(error),
    };
    let closed = volume.close_with(closing).await;
    served.and(closed.map_err(Into::into))
}

/// A gateway has no open files to keep, so it ends instead of refusing all requests. Its service manager restarts it.
async fn until_given_up(mount: &SharedMount) -> anyhow::Error {
    while !mount.has_ended() {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    anyhow!(
        "the gateway must be started again, because its shared mount has given up: {}",
        mount.report().problem
    )
}
