//! The command tree: arguments and help texts of all commands.

mod examples;
mod help;

use crate::cache::CacheCommand;
use crate::client::ClientCommand;
use crate::kubernetes::KubernetesCommand;
use crate::mount::helper::HelperArguments;
use crate::s3::{self, S3Command};
use crate::umount::helper::UmountHelperArguments;
use crate::{
    agent, backend, cache, certificate, client, dev, doctor, exit, explain, gc, heal, health, info,
    key, location, metad, mount, output, quota, scrub, snapshot, status, support_bundle, sync,
    token, top, umount, version, volume, web, zdb,
};
use crate::{audit, bench, csi, drill, fsck, history, kubernetes, limit, local_admin, recover};
use crate::{machine, move_in, takeover};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use qsfs_admin::address::{InvalidEndpoint, parse_endpoint};
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::internal::METAD_VARIABLE;
use std::ffi::OsString;
use std::path::PathBuf;

const HELP_COLUMNS_MAX: usize = 100;

/// A filesystem over disks in several places that you do not fully trust.
#[derive(Debug, Parser)]
#[command(
    name = "qsfs",
    version = version::VERSION,
    max_term_width = HELP_COLUMNS_MAX,
    arg_required_else_help = true
)]
pub(crate) struct Cli {
    /// Cluster file [default: $QSFS_CLUSTER, ~/.config/qsfs/cluster.toml, /etc/qsfs/cluster.toml]
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        help_heading = "Global options"
    )]
    cluster: Option<PathBuf>,
    /// On a metadata node: act as an admin with the key of the certificate authority, without a cluster file. DATA is
    /// the data directory of the node or of a dev cluster [default: /var/lib/qsfs/metad]
    #[arg(long, global = true, value_name = "DATA", require_equals = true)]
    #[arg(help_heading = "Global options")]
    local_admin: Option<Option<PathBuf>>,
    /// Address of a metadata node to try first, after the cluster has moved. It is saved once it has worked
    #[arg(long, global = true, value_name = "HOST:PORT", env = METAD_VARIABLE)]
    #[arg(value_delimiter = ',', value_parser = parse_metad, help_heading = "Global options")]
    metad: Vec<String>,
    /// Log level for standard error: error, warn, info, debug, trace, or a filter with the syntax of RUST_LOG
    /// [default: info for daemons, warn for other commands]
    #[arg(
        long,
        global = true,
        value_name = "LEVEL",
        help_heading = "Global options"
    )]
    pub(crate) log_level: Option<String>,
    #[command(subcommand)]
    pub(crate) command: QsfsCommand,
}

impl Cli {
    /// The arguments of this process. mount(8) and `/etc/fstab` write a volume as `qsfs:NAME`, like the mount
    /// table; the helper mount.fuse3 then runs `qsfs qsfs:NAME DIR -o OPTIONS`, which is parsed as `qsfs mount
    /// NAME DIR -o OPTIONS`.
    pub(crate) fn from_environment() -> Self {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        if program.ends_with("umount.fuse.qsfs") || program.ends_with("umount.qsfs") {
            return Self {
                cluster: None,
                local_admin: None,
                metad: Vec::new(),
                log_level: None,
                command: QsfsCommand::UmountHelper(UmountHelperArguments::parse()),
            };
        }
        if program.ends_with("mount.qsfs") {
            let helper = HelperArguments::parse();
            let parsed =
                Self::parse_from(helper.command_line().unwrap_or_else(|error| error.exit()));
            if helper.fake {
                std::process::exit(exit::OK.into());
            }
            return parsed;
        }
        let arguments = Self::expand_fstab_source(std::env::args_os().collect());
        let program = help::with_groups(examples::with_examples(Self::command()));
        let matches = program.get_matches_from(arguments);
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }

    fn expand_fstab_source(mut arguments: Vec<OsString>) -> Vec<OsString> {
        let source = arguments.get(1).and_then(|argument| argument.to_str());
        if let Some(volume) = source.and_then(|source| source.strip_prefix("qsfs:")) {
            let verb = ["mount".into(), volume.into()];
            arguments.splice(1..2, verb);
        }
        arguments
    }
}

/// Parses an address for `--metad`. An empty text is none, because a variable is often cleared that way.
fn parse_metad(text: &str) -> Result<String, InvalidEndpoint> {
    match text.trim() {
        "" => Ok(String::new()),
        text => parse_endpoint(text),
    }
}

/// Top-level commands.
#[derive(Debug, Subcommand)]
pub(crate) enum QsfsCommand {
    /// Set up the first machine of a cluster, and mount a new volume
    Init(Box<machine::InitArguments>),
    /// Add this machine to a cluster, with its disks or as a client
    Join(Box<machine::JoinArguments>),
    /// Make the location of this machine the main home, also while the present one is off
    Takeover(takeover::TakeoverArguments),
    /// Move files into a volume, and remove each original when its copy is safe
    Move(move_in::MoveArguments),
    /// Run a whole cluster on this machine, to try things out
    Dev(Box<dev::DevArguments>),
    /// Run, inspect and repair metadata nodes
    #[command(subcommand)]
    Metad(Box<metad::MetadCommand>),
    /// Run and change the storage agent of a machine
    #[command(subcommand)]
    Agent(Box<agent::AgentCommand>),
    /// Manage join tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Show or renew the certificate of this machine, or replace the authority of the cluster
    #[command(subcommand)]
    Certificate(certificate::CertificateCommand),
    /// Join as a client; list and fence clients and nodes
    #[command(subcommand)]
    Client(ClientCommand),
    /// Create, list, change and delete volumes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Mount a volume
    Mount(Box<mount::MountArguments>),
    /// Push all changes, then unmount
    Umount(umount::UmountArguments),
    /// The program runs as the helper of umount(8).
    #[command(skip)]
    UmountHelper(UmountHelperArguments),
    /// Serve a volume over S3, and manage its access keys
    #[command(subcommand)]
    S3(S3Command),
    /// Push now, and wait until everything written before is committed
    Sync(sync::SyncArguments),
    /// Print the paths that change below a directory, also through other machines
    Watch(crate::watch::WatchArguments),
    /// Show or change the upload and download limits of a running mount, and how much data may wait to be pushed
    Limit(limit::LimitArguments),
    /// Make, list, compare, restore and remove snapshots
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// List the retained states of a volume
    History(history::HistoryArguments),
    /// List who joined, took over, fenced, removed or changed what, and when
    Audit(audit::AuditArguments),
    /// Show what the data of a volume is used for, and check the accounting
    Gc(gc::GcArguments),
    /// Verify a whole volume while it is in use, and repair it
    Fsck(fsck::FsckArguments),
    /// Rehearse the recovery of a volume from its kit alone
    Drill(drill::DrillArguments),
    /// Keep an encrypted copy of a volume in a directory or a bucket
    Mirror(Box<crate::mirror::MirrorArguments>),
    /// Copy files straight from the disks or a mirror, with nothing but the recovery kit
    Extract(crate::extract::ExtractArguments),
    /// Serve volumes to Kubernetes, as a driver for the Container Storage Interface
    Csi(csi::CsiArguments),
    /// Set up the pods of a cluster in Kubernetes
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
    /// Rebuild the metadata service from the backends, or a lost cluster from a mirror
    Recover(recover::RecoverArguments),
    /// Limit what a directory may hold
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    /// Show cluster health, data at risk and repair progress
    Status(status::StatusArguments),
    /// Print cluster health in one line, for monitoring; exit code: 0 ok, 1 warning, 2 critical, 3 unknown
    Health {
        /// Instead, check that the processes answer which `qsfs init` or `qsfs join` has set up on this machine. DATA
        /// is the directory of that command [default: /var/lib/qsfs]
        #[arg(long, value_name = "DATA", require_equals = true)]
        local: Option<Option<PathBuf>>,
    },
    /// Show live throughput by client and operation
    Top(top::TopArguments),
    /// Print a login link to the web page of the cluster
    Web {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Check this machine and its connections to the cluster, and say what to fix; exit code 3 if there are problems
    Doctor {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Measure a mount and its links beside the local disk, in under a minute
    Bench(bench::BenchArguments),
    /// Collect logs and state, without secrets, in an archive for a bug report
    SupportBundle(support_bundle::BundleArguments),
    /// Explain a finding of `qsfs status` and how to fix it
    Explain {
        /// Name of the finding [default: list all names]
        name: Option<String>,
    },
    /// Show which datafiles, shards and backends hold a file
    Info(info::InfoArguments),
    /// List, add, change and remove backends
    #[command(subcommand)]
    Backend(backend::BackendCommand),
    /// List locations
    #[command(subcommand)]
    Location(location::LocationCommand),
    /// Show, pause or limit repairs
    #[command(subcommand)]
    Heal(heal::HealCommand),
    /// Start, pause or show scrubs
    #[command(subcommand)]
    Scrub(scrub::ScrubCommand),
    /// Inspect, warm, pin, evict, export and discard the local data of a mount
    #[command(subcommand)]
    Cache(CacheCommand),
    /// Rotate keys; export, verify and split recovery kits
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Run a standalone 0-db, or copy one
    #[command(subcommand)]
    Zdb(zdb::ZdbSubcommand),
    /// Print shell completions
    Completions {
        /// Shell to print them for
        shell: Shell,
    },
    /// Write the manual pages into a directory
    #[command(hide = true)]
    ManPages { dir: PathBuf },
    /// Print the version
    Version {
        /// List the version and the address of the metrics of every process in the cluster
        #[arg(long)]
        all: bool,
        /// Print JSON
        #[arg(long, requires = "all")]
        json: bool,
    },
}

/// What a command needs before it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CommandNeeds {
    /// A daemon logs at `info` by default, and other commands log at `warn`.
    is_daemon: bool,
    /// Whether the certificate is renewed before the command runs, if renewal is due. The daemons of a cluster and
    /// mounts renew their certificates while they run.
    renews_certificate: bool,
}

impl QsfsCommand {
    /// Whether the command runs until it is stopped, and reports what it does in a log.
    pub(crate) fn is_daemon(&self) -> bool {
        self.needs().is_daemon
    }

    /// This match has no wildcard, so that the author of a new command has to decide.
    fn needs(&self) -> CommandNeeds {
        const DAEMON: CommandNeeds = CommandNeeds {
            is_daemon: true,
            renews_certificate: false,
        };
        const CLUSTER: CommandNeeds = CommandNeeds {
            is_daemon: false,
            renews_certificate: true,
        };
        const NOTHING: CommandNeeds = CommandNeeds {
            is_daemon: false,
            renews_certificate: false,
        };
        match self {
            Self::Metad(command) if command.is_daemon() => DAEMON,
            Self::Mirror(arguments) if arguments.follow => DAEMON,
            Self::Agent(_)
            | Self::Mount(_)
            | Self::S3(S3Command::Serve(_))
            | Self::Zdb(_)
            | Self::Kubernetes(KubernetesCommand::Secrets { .. }) => DAEMON,
            // The cluster file of the driver is a read-only secret, which `kubernetes secrets` renews.
            Self::Csi(_) => DAEMON,
            // These commands are meant for a time when the cluster cannot be reached.
            Self::Recover(_)
            | Self::Extract(_)
            | Self::Key(key::KeyCommand::Split(_) | key::KeyCommand::Combine(_)) => NOTHING,
            Self::Metad(_)
            | Self::Token(_)
            | Self::Client(ClientCommand::List { .. } | ClientCommand::Fence { .. })
            | Self::Volume(_)
            | Self::S3(S3Command::Key(_) | S3Command::Confirm(_))
            | Self::Snapshot(_)
            | Self::History(_)
            | Self::Audit(_)
            | Self::Gc(_)
            | Self::Fsck(_)
            | Self::Drill(_)
            | Self::Mirror(_)
            | Self::Status(_)
            | Self::Health { local: None }
            | Self::Top(_)
            | Self::Web { .. }
            | Self::Doctor { .. }
            | Self::SupportBundle(_)
            | Self::Backend(_)
            | Self::Location(_)
            | Self::Heal(_)
            | Self::Scrub(_)
            | Self::Cache(CacheCommand::Export(_) | CacheCommand::Discard(_))
            | Self::Key(_)
            | Self::Version { all: true, .. } => CLUSTER,
            // These commands write a cluster file, or show and renew its certificate as the user says. `dev` and
            // `kubernetes join` leave the renewal to the commands that they start.
            Self::Certificate(_)
            | Self::Client(ClientCommand::Join { .. })
            | Self::Kubernetes(
                KubernetesCommand::Certificate { .. } | KubernetesCommand::Join(_),
            )
            | Self::Dev(_) => NOTHING,
            // These commands make their own certificates, and must work while the cluster does not answer.
            Self::Init(_) | Self::Join(_) | Self::Takeover(_) | Self::Health { local: Some(_) } => {
                NOTHING
            }
            // A renewal could wait for the cluster beyond the time limit, and the mount renews the certificate anyway.
            Self::Bench(_) => NOTHING,
            // These commands talk to a mount, or to no other process.
            Self::Umount(_)
            | Self::UmountHelper(_)
            | Self::Sync(_)
            | Self::Move(_)
            | Self::Watch(_)
            | Self::Limit(_)
            | Self::Quota(_)
            | Self::Info(_)
            | Self::Cache(
                CacheCommand::Status { .. }
                | CacheCommand::Evict { .. }
                | CacheCommand::Warm(_)
                | CacheCommand::Pin(_)
                | CacheCommand::SetAside(_)
                | CacheCommand::Unpin { .. },
            )
            | Self::Explain { .. }
            | Self::Completions { .. }
            | Self::ManPages { .. }
            | Self::Version { all: false, .. } => NOTHING,
        }
    }
}

/// Runs a command and returns its exit code.
pub(crate) async fn run(arguments: Cli) -> anyhow::Result<u8> {
    let given = arguments
        .metad
        .into_iter()
        .filter(|address| !address.is_empty());
    let mut cluster = ClusterChoice::new(arguments.cluster, given.collect());
    let log_level = arguments.log_level.as_deref();
    let uses_cluster_file = arguments.command.needs().renews_certificate;
    if let Some(data) = &arguments.local_admin {
        anyhow::ensure!(
            uses_cluster_file,
            "--local-admin is only for commands that manage the cluster; for a new cluster file, run `qsfs certificate \
             renew --authority DATA`"
        );
        cluster = cluster.as_admin(local_admin::context(data.as_deref(), &cluster)?);
    } else if uses_cluster_file {
        qsfs_admin::connection::renew_chosen_if_due(&cluster).await;
    }
    let cluster = &cluster;
    match arguments.command {
        QsfsCommand::Init(arguments) => machine::init(*arguments, cluster).await?,
        QsfsCommand::Join(arguments) => machine::join(*arguments, cluster).await?,
        QsfsCommand::Takeover(arguments) => takeover::run(&arguments, cluster).await?,
        QsfsCommand::Move(arguments) => move_in::run(arguments)?,
        QsfsCommand::Dev(arguments) => dev::run(*arguments).await?,
        QsfsCommand::Metad(command) => metad::run(*command, cluster).await?,
        QsfsCommand::Agent(command) => agent::run(*command, cluster).await?,
        QsfsCommand::Token(command) => token::run(&command, cluster).await?,
        QsfsCommand::Certificate(command) => certificate::run(&command, cluster).await?,
        QsfsCommand::Client(command) => client::run(&command, cluster).await?,
        QsfsCommand::Volume(command) => volume::run(&command, cluster).await?,
        QsfsCommand::Mount(arguments) => mount::run(*arguments, cluster, log_level).await?,
        QsfsCommand::Umount(arguments) => umount::run(&arguments).await?,
        QsfsCommand::UmountHelper(arguments) => return umount::helper::run(&arguments).await,
        QsfsCommand::S3(command) => s3::run(command, cluster).await?,
        QsfsCommand::Sync(arguments) => sync::run(&arguments).await?,
        QsfsCommand::Watch(arguments) => crate::watch::run(&arguments).await?,
        QsfsCommand::Limit(arguments) => limit::run(&arguments).await?,
        QsfsCommand::Snapshot(command) => snapshot::run(&command, cluster).await?,
        QsfsCommand::History(arguments) => history::run(&arguments, cluster).await?,
        QsfsCommand::Audit(arguments) => audit::run(&arguments, cluster).await?,
        QsfsCommand::Gc(arguments) => gc::run(&arguments, cluster).await?,
        QsfsCommand::Fsck(arguments) => fsck::run(&arguments, cluster).await?,
        QsfsCommand::Csi(arguments) => csi::run(arguments, cluster).await?,
        QsfsCommand::Kubernetes(command) => kubernetes::run(command, cluster).await?,
        QsfsCommand::Drill(arguments) => drill::run(&arguments, cluster).await?,
        QsfsCommand::Mirror(arguments) => crate::mirror::run(*arguments, cluster).await?,
        QsfsCommand::Extract(arguments) => crate::extract::run(arguments).await?,
        QsfsCommand::Recover(arguments) => recover::run(arguments, cluster).await?,
        QsfsCommand::Quota(command) => quota::run(&command).await?,
        QsfsCommand::Status(arguments) => status::run(&arguments, cluster).await?,
        QsfsCommand::Health { local: None } => return health::run(cluster).await,
        QsfsCommand::Health { local: Some(data) } => return health::run_local(data).await,
        QsfsCommand::Explain { name } => explain::run(name.as_deref())?,
        QsfsCommand::Info(arguments) => info::run(&arguments).await?,
        QsfsCommand::Backend(command) => backend::run(&command, cluster).await?,
        QsfsCommand::Location(command) => location::run(&command, cluster).await?,
        QsfsCommand::Heal(command) => heal::run(&command, cluster).await?,
        QsfsCommand::Scrub(command) => scrub::run(&command, cluster).await?,
        QsfsCommand::Cache(command) => cache::run(&command, cluster).await?,
        QsfsCommand::Key(command) => key::run(&command, cluster).await?,
        QsfsCommand::Zdb(command) => zdb::run(command).await?,
        QsfsCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "qsfs", &mut script);
            output::print(&String::from_utf8_lossy(&script))?;
        }
        QsfsCommand::Top(arguments) => top::run(&arguments, cluster).await?,
        QsfsCommand::Web { json } => web::run(json, cluster).await?,
        QsfsCommand::Doctor { json } => return doctor::run(json, cluster).await,
        QsfsCommand::Bench(arguments) => return bench::run(&arguments, cluster).await,
        QsfsCommand::SupportBundle(arguments) => support_bundle::run(&arguments, cluster).await?,
        QsfsCommand::ManPages { dir } => {
            clap_mangen::generate_to(examples::with_examples(Cli::command()), &dir)?;
            for helper in [HelperArguments::command(), UmountHelperArguments::command()] {
                clap_mangen::Man::new(helper)
                    .section("8")
                    .generate_to(&dir)?;
            }
        }
        QsfsCommand::Version { all: true, json } => version::list(json, cluster).await?,
        QsfsCommand::Version { .. } => output::print(concat!("qsfs ", env!("QSFS_VERSION"), "\n"))?,
    }
    Ok(exit::OK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_tree_is_consistent() {
        Cli::command().debug_assert();
    }

    fn needs(line: &str) -> CommandNeeds {
        let parsed = Cli::try_parse_from(["qsfs"].into_iter().chain(line.split(' ')));
        parsed
            .unwrap_or_else(|error| panic!("{line}: {error}"))
            .command
            .needs()
    }

    /// These commands once renewed no certificate, because they were missing from a list that ended in a wildcard.
    #[test]
    fn commands_that_use_the_cluster_file_renew_its_certificate() {
        for line in [
            "fsck photos",
            "drill photos",
            "snapshot list photos",
            "gc photos",
            "key reencrypt photos",
            "client list",
            "doctor",
            "version --all",
        ] {
            assert!(needs(line).renews_certificate, "{line}");
        }
        for line in [
            "certificate show",
            "sync",
            "version",
            "mount photos /mnt",
            "csi --controller --endpoint /csi.sock",
        ] {
            assert!(!needs(line).renews_certificate, "{line}");
        }
    }

    #[test]
    fn the_command_after_local_admin_is_not_taken_for_its_directory() {
        let parsed = |line: &str| {
            Cli::try_parse_from(line.split(' '))
                .ok()
                .map(|cli| cli.local_admin)
        };
        assert_eq!(parsed("qsfs --local-admin status"), Some(Some(None)));
        assert_eq!(parsed("qsfs client list --local-admin"), Some(Some(None)));
        assert_eq!(
            parsed("qsfs --local-admin=/d status"),
            Some(Some(Some("/d".into())))
        );
    }

    #[test]
    fn daemons_are_told_from_other_commands() {
        for line in [
            "metad serve --data /d",
            "mount photos /mnt",
            "csi --node --endpoint /csi.sock",
            "kubernetes secrets --authority /d",
        ] {
            assert!(needs(line).is_daemon, "{line}");
        }
        for line in ["metad members", "status"] {
            assert!(!needs(line).is_daemon, "{line}");
        }
    }

    #[test]
    fn an_fstab_entry_is_parsed_as_a_mount() {
        let line = [
            "qsfs",
            "qsfs:photos",
            "/mnt",
            "-o",
            "rw,nodev,_netdev,remount",
        ];
        let line = Cli::expand_fstab_source(line.map(OsString::from).into());
        assert_eq!(line[..4], ["qsfs", "mount", "photos", "/mnt"]);
        let parsed = Cli::try_parse_from(line).map(|cli| cli.command);
        assert!(matches!(parsed, Ok(QsfsCommand::Mount(_))), "{parsed:?}");
    }

    #[test]
    fn dev_without_a_subcommand_is_dev_up() {
        for line in [
            &["qsfs", "dev", "./mnt", "--locations", "3"][..],
            &["qsfs", "dev", "up", "./mnt", "--locations", "3"],
            &["qsfs", "dev", "kill", "loc1", "--data-dir", "/d"],
            &["qsfs", "dev", "down", "--data-dir", "/d"],
        ] {
            assert!(Cli::try_parse_from(line).is_ok(), "{line:?}");
        }
        assert!(Cli::try_parse_from(["qsfs", "dev"]).is_err());
    }
}
