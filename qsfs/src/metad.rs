//! `qsfs metad`: run, inspect and repair metadata nodes.

pub(crate) mod backup;
mod members;
mod notify_test;
mod set_address;
mod watch;

use crate::metrics::{DaemonRole, MetricsArgument};
use crate::output::{TextTable, print, print_json};
use crate::token::TokenArgument;
use crate::{shutdown_signals, units};
use anyhow::Context as _;
use clap::{Args, Subcommand};
use qsfs_admin::address::{self, DaemonAddresses};
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_metad::internal::WentBack;
use qsfs_metad::internal::has_stood_down;
use qsfs_metad::node::datadir::DataDir;
use qsfs_metad::state::settings::{check, check_certificate_life};
use qsfs_metad::{BootstrapOptions, Bootstrapped, JoinOptions, NodeError, ServeOptions};
use qsfs_metad_notify::internal::{self as notify, NotifyArguments};
use qsfs_proto::api::{ClusterSettings, MetadError, Mutation};
use qsfs_proto::context::Context;
use qsfs_proto::internal::Signatures;
use qsfs_web::HttpAddress;
use qsfs_zstor::id::{LocationName, NodeName};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::TcpListener;

pub(crate) use qsfs_admin::internal::METAD_PORT as PORT;

/// Start of the output line with the path of the cluster file. Scripts rely on it.
pub(crate) const CLUSTER_FILE_LABEL: &str = "cluster file: ";

/// Data directory of the node that the service runs.
pub(crate) const DATA_DIR: &str = qsfs_admin::internal::METAD_DATA_DIR;

/// Name of the cluster file in a data directory.
pub(crate) const CLUSTER_FILE: &str = "cluster.toml";

/// Number of agent tokens that a bootstrap prints.
const AGENT_TOKENS: usize = 4;

#[derive(Debug, Subcommand)]
pub(crate) enum MetadCommand {
    /// Create a cluster with this node as its first member, and print join tokens
    Bootstrap {
        #[command(flatten)]
        node: NodeArguments,
        /// Signatures of all certificates; ml-dsa is quantum-safe, and needs version 0.8.0 or later on all machines
        #[arg(
            long,
            value_name = "ecdsa|ml-dsa",
            env = "QSFS_SIGNATURES",
            default_value_t
        )]
        signatures: Signatures,
        #[command(flatten)]
        settings: ClusterSettingArguments,
        #[command(flatten)]
        then: AfterSetup,
    },
    /// Join a cluster as another metadata node
    Join {
        #[command(flatten)]
        token: TokenArgument,
        #[command(flatten)]
        node: NodeArguments,
        #[command(flatten)]
        then: AfterSetup,
    },
    /// Serve as a node that has bootstrapped or joined a cluster
    Serve {
        /// Data directory
        #[arg(long, default_value = DATA_DIR)]
        data: PathBuf,
        /// New address to listen on from now on; use `qsfs metad set-address` to tell the cluster
        #[arg(long, value_name = "ADDRESS:PORT")]
        listen: Option<SocketAddr>,
        #[command(flatten)]
        http: HttpArguments,
        #[command(flatten)]
        notify: NotifyArguments,
    },
    /// Send a test message to the webhook or command of the node on this machine, or to the one that is given
    NotifyTest {
        /// Data directory of the node
        #[arg(long, default_value = DATA_DIR)]
        data: PathBuf,
        #[command(flatten)]
        notify: NotifyArguments,
    },
    #[command(flatten)]
    Backup(backup::BackupCommand),
    #[command(flatten)]
    Members(members::MembersCommand),
    /// Print changes of volumes, records, backends and settings as they happen
    Watch(watch::WatchArguments),
    /// Show the settings of the cluster; options change them
    Settings {
        #[command(flatten)]
        settings: ClusterSettingArguments,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

impl MetadCommand {
    /// Whether the command runs until it is stopped.
    pub(crate) fn is_daemon(&self) -> bool {
        matches!(
            self,
            Self::Bootstrap { .. } | Self::Join { .. } | Self::Serve { .. }
        )
    }
}

/// Name, location and addresses of a metadata node.
#[derive(Debug, Args)]
pub(crate) struct NodeArguments {
    /// Name of this node, unique in the cluster [default: host name]
    #[arg(long, default_value = host_name(), hide_default_value = true)]
    name: NodeName,
    /// Location of this node: the failure domain above it, such as a datacenter
    #[arg(long)]
    location: LocationName,
    /// Address to listen on [default: port 7400 of all interfaces]
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Address at which others reach this node, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Data directory [default: that of the service, /var/lib/qsfs/metad]
    #[arg(long)]
    data: Option<PathBuf>,
}

fn host_name() -> &'static str {
    qsfs_admin::address::host_name().leak()
}

impl NodeArguments {
    pub(crate) fn data(&self) -> PathBuf {
        self.data.clone().unwrap_or_else(|| DATA_DIR.into())
    }

    fn addresses(&self, token: Option<&str>) -> DaemonAddresses {
        address::complete((self.listen, PORT), self.advertise.clone(), token)
    }
}

/// What a node does when it is set up.
#[derive(Debug, Args)]
pub(crate) struct AfterSetup {
    /// Exit when the node is set up, so that a service can run it [default without --data]
    #[arg(long)]
    no_serve: bool,
    /// Serve in the foreground when the node is set up [default with --data]
    #[arg(short, long, conflicts_with = "no_serve")]
    foreground: bool,
    #[command(flatten)]
    http: HttpArguments,
    #[command(flatten)]
    notify: NotifyArguments,
}

impl AfterSetup {
    async fn run(
        &self,
        node: &NodeArguments,
        listener: TcpListener,
        cluster: &ClusterChoice,
    ) -> anyhow::Result<()> {
        if self.foreground || (node.data.is_some() && !self.no_serve) {
            serve(node.data(), Some(listener), self.http, cluster).await
        } else {
            crate::daemon::print_how_to_start("metad", &node.data())
        }
    }
}

/// Addresses of the metrics and the web page of a node.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct HttpArguments {
    #[command(flatten)]
    metrics: MetricsArgument,
    /// Address of the web page, or off; auto is the address of the node with the first free port from 7480
    #[arg(
        long,
        env = "QSFS_WEB",
        value_name = "ADDRESS:PORT",
        default_value = "auto"
    )]
    web: HttpAddress,
}

/// Options for the settings of the cluster.
#[derive(Debug, Args)]
pub(crate) struct ClusterSettingArguments {
    /// Interval between heartbeats of an agent [new cluster: 1s]
    #[arg(long, value_parser = units::parse_duration)]
    heartbeat: Option<Duration>,
    /// Time without heartbeats after which a backend is suspect [new cluster: 5s; half of --down-after if that
    /// is given]
    #[arg(long, value_parser = units::parse_duration)]
    suspect_after: Option<Duration>,
    /// Time without heartbeats after which a backend is down, and reads use other shards [new cluster: 15s]
    #[arg(long, value_parser = units::parse_duration)]
    down_after: Option<Duration>,
    /// Time a backend may be down before its shards are rebuilt elsewhere [new cluster: 10m]
    #[arg(long, value_parser = units::parse_duration)]
    lost_after: Option<Duration>,
    /// Interval between scrubs of a backend [new cluster: 30d]
    #[arg(long, value_parser = units::parse_duration)]
    scrub_interval: Option<Duration>,
    /// Bytes per second that a scrub reads from one backend, such as 20MB; 0 is unlimited [new cluster: 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    scrub_rate: Option<u64>,
    /// Time for which the pieces of deleted data are kept [new cluster: 1h]
    #[arg(long, value_parser = units::parse_duration)]
    tombstone_grace: Option<Duration>,
    /// Time after which a writer's lease expires if it is not renewed [new cluster: 10s]
    #[arg(long, value_parser = units::parse_duration)]
    lease_ttl: Option<Duration>,
    /// Maximum number of shards rebuilt at once [new cluster: 16]
    #[arg(long)]
    rebuilds: Option<u32>,
    /// Time for which a removed volume can be brought back [new cluster: 7d]
    #[arg(long, value_parser = units::parse_duration)]
    volume_grace: Option<Duration>,
    /// Lifetime of new certificates, 5s to 7320d; each is renewed after two thirds of it [new cluster: 732d]
    #[arg(long, value_parser = units::parse_duration)]
    certificate_life: Option<Duration>,
}

impl ClusterSettingArguments {
    fn apply_to(&self, old: ClusterSettings) -> ClusterSettings {
        let ms = |new: Option<Duration>, old: u64| new.map_or(old, units::millis);
        let half_down = self.down_after.map(|down| down / 2);
        ClusterSettings {
            heartbeat_ms: ms(self.heartbeat, old.heartbeat_ms),
            suspect_after_ms: ms(self.suspect_after.or(half_down), old.suspect_after_ms),
            down_after_ms: ms(self.down_after, old.down_after_ms),
            lost_after_ms: ms(self.lost_after, old.lost_after_ms),
            scrub_interval_ms: ms(self.scrub_interval, old.scrub_interval_ms),
            scrub_bytes_per_s: self.scrub_rate.unwrap_or(old.scrub_bytes_per_s),
            tombstone_grace_ms: ms(self.tombstone_grace, old.tombstone_grace_ms),
            lease_ttl_ms: ms(self.lease_ttl, old.lease_ttl_ms),
            rebuilds_max: self.rebuilds.unwrap_or(old.rebuilds_max),
        }
    }
}

pub(crate) async fn run(command: MetadCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    match command {
        MetadCommand::Bootstrap {
            node,
            signatures,
            settings,
            then,
        } => {
            let notify = then.notify.check()?;
            let listener = bootstrap(&node, signatures, &settings, cluster).await?;
            notify.save(&node.data())?;
            then.run(&node, listener, cluster).await
        }
        MetadCommand::Join { token, node, then } => {
            let notify = then.notify.check()?;
            let token = token.read()?;
            let addresses = node.addresses(Some(&token));
            // Listen first, so that the token is not used up for a node that cannot serve.
            let listener = listen(addresses.listen).await?;
            let options = JoinOptions {
                advertise: addresses.advertise,
                token,
                name: node.name.clone(),
                location: node.location.clone(),
                listen: addresses.listen.to_string(),
                data: node.data(),
            };
            qsfs_metad::internal::join_with(options, &cluster.join_settings()).await?;
            notify.save(&node.data())?;
            then.run(&node, listener, cluster).await
        }
        MetadCommand::Serve {
            data,
            listen: address,
            http,
            notify,
        } => {
            let mut listener = None;
            if let Some(address) = address {
                let _locked = DataDir::lock_node(&data)?;
                let bound = qsfs_link::internal::listen(address).await;
                listener = Some(bound.with_context(|| cannot_listen(address))?);
                DataDir::set_addresses(&data, Some(address.to_string()), None)?;
            }
            notify::adopt(&data, &notify)?;
            serve(data, listener, http, cluster).await
        }
        MetadCommand::NotifyTest { data, notify } => {
            notify_test::run(&data, &notify, cluster).await
        }
        MetadCommand::Backup(command) => backup::run(command, cluster).await,
        MetadCommand::Members(command) => members::run(&command, cluster).await,
        MetadCommand::Watch(arguments) => watch::run(&cluster.connect()?, &arguments).await,
        MetadCommand::Settings { settings, json } => {
            show_settings(&cluster.connect()?, &settings, json).await
        }
    }
}

/// Opens the listener of a new node. The machine must have the address, so that a mistyped one is not stored.
async fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let bound = TcpListener::bind(address).await;
    bound.with_context(|| cannot_listen(address))
}

fn cannot_listen(address: SocketAddr) -> String {
    format!(
        "cannot listen on {address}; stop the process that uses it, or give another address with --listen"
    )
}

/// Serves on `listener`, or on the address of the node if it is `None`.
async fn serve(
    data: PathBuf,
    listener: Option<TcpListener>,
    http: HttpArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let shutdown = shutdown_signals::token()?;
    http.metrics.serve(DaemonRole::Metad).await?;
    qsfs_web::serve_page(&data, http.web).await?;
    notify::start(&data);
    if let Some((url, every)) = notify::saved_webhook(&data) {
        qsfs_metad::internal::pass_on_webhook(url, every);
    }
    let options = ServeOptions { data: data.clone() };
    let ended =
        qsfs_metad::internal::serve_with(options, listener, cluster.addresses(), shutdown.clone())
            .await;
    match ended {
        Err(NodeError::Full { .. } | NodeError::Rotten { .. }) if !shutdown.is_cancelled() => {
            Err(restart_process(&data, http, cluster))
        }
        Err(NodeError::Removed { .. }) if has_stood_down(&data) && !shutdown.is_cancelled() => {
            Err(restart_process(&data, http, cluster))
        }
        Err(NodeError::Raft(_)) if WentBack::read(&data).is_some() && !shutdown.is_cancelled() => {
            Err(restart_process(&data, http, cluster))
        }
        ended => Ok(ended?),
    }
}

/// Replaces this process by a new `qsfs metad serve`, which keeps only the pid, the standard streams and the
/// environment. Returns only if that fails.
fn restart_process(data: &Path, http: HttpArguments, cluster: &ClusterChoice) -> anyhow::Error {
    let mut command = match cluster.command() {
        Ok(command) => command,
        Err(error) => return anyhow::Error::new(error).context("finding this program"),
    };

    let arguments: Vec<String> = std::env::args().collect();
    let level = arguments
        .iter()
        .position(|argument| argument == "--log-level");
    command.args(
        level
            .and_then(|at| arguments.get(at..at + 2))
            .unwrap_or_default(),
    );
    command.args(
        arguments
            .iter()
            .filter(|argument| argument.starts_with("--log-level=")),
    );
    command.args(["metad", "serve", "--data"]).arg(data);
    command.args([
        format!("--metrics={}", http.metrics.metrics),
        format!("--web={}", http.web),
    ]);
    // The node has saved these settings, and its options may have overridden the variables. A variable that it has
    // refused stays, so that it is reported again.
    if !notify::is_refused(data) {
        for name in NotifyArguments::VARIABLES {
            command.env_remove(name);
        }
    }
    anyhow::Error::new(command.exec()).context("starting this metad again")
}

/// Path for the cluster file of a new cluster: `--cluster` or `$QSFS_CLUSTER`, otherwise the data directory.
fn cluster_file(cluster: &ClusterChoice, data: &Path) -> PathBuf {
    cluster
        .named_file()
        .unwrap_or_else(|| data.join(CLUSTER_FILE))
}

/// Checks that the cluster file can be written. The data directory is checked when the node is created.
fn check_writable(file: &Path, data: &Path) -> anyhow::Result<()> {
    let dir = match file.parent() {
        Some(dir) if dir == data => return Ok(()),
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    std::fs::create_dir_all(dir)
        .and_then(|()| tempfile::tempfile_in(dir))
        .with_context(|| {
            format!(
                "cannot write the cluster file {}; give another one with --cluster FILE",
                file.display()
            )
        })?;
    Ok(())
}

/// Creates the cluster, and returns the listener on which its node can serve.
async fn bootstrap(
    node: &NodeArguments,
    signatures: Signatures,
    settings: &ClusterSettingArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<TcpListener> {
    let data = node.data();
    let file = cluster_file(cluster, &data);
    if file.exists() {
        anyhow::bail!(
            "{} already exists and belongs to a cluster; give another file with --cluster FILE",
            file.display()
        );
    }
    // Check everything that can fail before anything is created, so that a failed bootstrap can be repeated.
    let addresses = node.addresses(None);
    let listener = listen(addresses.listen).await?;
    check_writable(&file, &data)?;
    let options = BootstrapOptions {
        name: node.name.clone(),
        location: node.location.clone(),
        listen: addresses.listen.to_string(),
        advertise: addresses.advertise,
        data: node.data(),
        settings: settings.apply_to(ClusterSettings::default()),
        certificate_life: settings.certificate_life,
        volume_grace: settings.volume_grace,
        agent_tokens: AGENT_TOKENS,
    };
    let done = qsfs_metad::internal::bootstrap_with(
        options,
        signatures,
        qsfs_metad::internal::METAD_TOKENS,
    )
    .await?;
    for warning in &done.warnings {
        tracing::warn!("{warning}");
    }
    if let Err(error) = done.context.save(&file) {
        DataDir::give_up(&data)?;
        return Err(error.into());
    }
    let mut text = bootstrap_summary(&done);
    if cluster.file().is_none() && file == data.join(CLUSTER_FILE) {
        text.push_str(&save_user_copy(&done.context));
    }
    text.push_str(&format!("{CLUSTER_FILE_LABEL}{}\n", file.display()));
    print(&text)?;
    Ok(listener)
}

/// Output of a bootstrap: join tokens and advice.
fn bootstrap_summary(done: &Bootstrapped) -> String {
    let mut text = String::from("join tokens, each valid for one use:\n");
    for token in &done.tokens {
        text.push_str(&format!("{} {token}\n", token.role()));
    }
    text.push_str(
        "the cluster file below is the admin's; if it is lost, create another with `qsfs certificate renew \
         --authority DATA` on the machine of a metadata node\n",
    );
    text
}

/// Saves a copy of the cluster file at the default path, unless the file of another cluster is there, or that of a
/// client, whose mounts would follow the test of a restore. A failure is only logged.
fn save_user_copy(context: &Context) -> String {
    let Ok(own) = qsfs_admin::cluster_file::user_path() else {
        return String::new();
    };
    if own.exists()
        && !Context::load(&own).is_ok_and(|old| {
            old.cluster() == context.cluster()
                && old.identity().role() != qsfs_proto::api::Role::Client
        })
    {
        return String::new();
    }
    match context.save(&own) {
        Ok(()) => format!("your own cluster file: {}\n", own.display()),
        Err(error) => {
            tracing::warn!(%error, "cannot write your own cluster file");
            String::new()
        }
    }
}

async fn show_settings(
    connection: &ClusterConnection,
    arguments: &ClusterSettingArguments,
    json: bool,
) -> anyhow::Result<()> {
    let old = connection.client().settings().await?;
    let settings = arguments.apply_to(old.clone());
    // The settings are changed by separate requests to metad. Check them first, so that none is changed if one would be
    // refused.
    check(&settings)?;
    if let Some(life) = arguments.certificate_life {
        check_certificate_life(life)?;
        let life_ms = units::millis(life);
        connection
            .apply(Mutation::SetCertificateLife { life_ms })
            .await?;
    }
    if let Some(grace) = arguments.volume_grace {
        let grace_ms = units::millis(grace);
        connection
            .apply(Mutation::SetVolumeGrace { grace_ms })
            .await?;
    }
    // Setting the present grace again cancels a shorter one that waits.
    if settings != old || arguments.tombstone_grace.is_some() {
        connection
            .apply(Mutation::SetSettings(settings.clone()))
            .await?;
    }
    // A shorter grace does not apply yet while a volume has retention.
    let mut shown = serde_json::to_value(connection.client().settings().await?)?;
    shown["certificate_life_ms"] = connection.client().certificate_life_ms().await?.into();
    match connection.client().removed_volumes().await {
        // An older metad has no such setting, because it deletes volumes at once.
        Err(MetadError::Invalid(_)) => {}
        removed => shown["volume_grace_ms"] = removed?.grace_ms.into(),
    }
    let waits =
        |name: &str, wanted: Option<u64>| wanted.is_some_and(|ms| shown[name].as_u64() > Some(ms));
    if waits("tombstone_grace_ms", Some(settings.tombstone_grace_ms))
        || waits("volume_grace_ms", arguments.volume_grace.map(units::millis))
    {
        crate::output::notice(
            "the shorter grace applies when the longest retention has run out; `qsfs status` says when",
        );
    }
    if json {
        return print_json("settings", &shown);
    }
    let mut table = TextTable::new(&["SETTING", "VALUE"]);
    if let serde_json::Value::Object(fields) = shown {
        for (name, value) in fields {
            table.row(vec![name, value.to_string()]);
        }
    }
    table.print()
}
