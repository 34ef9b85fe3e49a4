//! `qsfs zdb`: run a standalone 0-db, without a filesystem.

mod import;

use crate::metrics::{DaemonRole, MetricsArgument};
use crate::output::print;
use crate::shutdown_signals;
use crate::units::parse_size;
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand, ValueEnum};
use qsfs_admin::internal::ParseError;
use qsfs_zdb::client::Password;
use qsfs_zdb::data_dir;
use qsfs_zdb::engine::{DEFAULT_NAMESPACE, Engine, EngineError, EngineOptions, Mode, SyncPolicy};
use qsfs_zdb::server::{
    Admin, Listener, RunningMode, ServerConfig, apply_history, apply_mode, serve_all,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// Maximum length of a password in the protocol.
const PASSWORD_BYTES_MAX: usize = 128;
/// Permitted sizes of a datafile.
const DATAFILE_BYTES: std::ops::RangeInclusive<u64> = (512 << 10)..=(4 << 30);

#[derive(Debug, Subcommand)]
pub(crate) enum ZdbSubcommand {
    /// Serve a 0-db that zdbfs, zstor and redis clients can use (protocol of 0-db 2.0)
    Serve(Box<ServeArguments>),
    /// Copy all namespaces of a running 0-db, the original or this one, to a new data directory
    Import(import::ImportArguments),
}

/// Key mode of the namespaces.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum ModeArgument {
    /// Clients choose the keys
    User,
    /// The server chooses the keys: 8-byte numbers, counted up
    Seq,
    /// Each namespace has the mode set with NSSET; user by default
    Mixed,
}

/// Refuses a URL, which would become a directory on the system disk.
fn parse_local_dir(text: &str) -> Result<PathBuf, ParseError> {
    match qsfs_agent::internal::is_remote_address(text) {
        true => Err(ParseError::new(
            "a 0-db stores its data in a directory of this machine, not in a bucket or on another server; begin with \
             ./ if the name of the directory has a colon",
        )),
        false => Ok(text.into()),
    }
}

/// Address or Unix socket to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ListenArgument {
    Tcp(String),
    Unix(PathBuf),
}

impl FromStr for ListenArgument {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        match text.strip_prefix("unix:") {
            Some("") => Err(ParseError::new(
                "unix: must be followed by the path of a socket",
            )),
            Some(path) => Ok(Self::Unix(path.into())),
            None if text.contains(':') => Ok(Self::Tcp(text.to_owned())),
            None => Err(ParseError::new(format!(
                "{text:?} is not an address: write ADDRESS:PORT or unix:PATH"
            ))),
        }
    }
}

impl std::fmt::Display for ListenArgument {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(address) => formatter.write_str(address),
            Self::Unix(path) => write!(formatter, "unix:{}", path.display()),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ServeArguments {
    #[command(flatten)]
    metrics: MetricsArgument,
    /// Data directory; created if missing
    #[arg(long, value_name = "DIR", value_parser = parse_local_dir)]
    data: PathBuf,
    /// Address or socket to listen on; may be repeated
    #[arg(
        long,
        value_name = "ADDRESS:PORT|unix:PATH",
        default_value = "127.0.0.1:9900"
    )]
    listen: Vec<ListenArgument>,
    /// File with the admin password; without it, everyone may create and delete namespaces
    #[arg(long, value_name = "FILE")]
    admin_file: Option<PathBuf>,
    /// Make the default namespace read-only for clients without the admin password
    #[arg(long, requires = "admin_file")]
    protect: bool,
    /// Key mode of all namespaces
    #[arg(long, value_enum, default_value = "mixed")]
    mode: ModeArgument,
    /// When writes are synced to disk: before each reply, or once per interval in milliseconds (1000 if MS is
    /// not given)
    #[arg(long, value_name = "always|interval[=MS]", default_value = "always", value_parser = sync_policy)]
    sync: SyncPolicy,
    /// Number of old versions of each value to keep for HISTORY, unless NSSET NAMESPACE history N sets another
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(..=65_535))]
    history: u32,
    /// Size at which a new datafile is started, 512KiB to 4GiB
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = datafile_size)]
    datasize: u64,
    /// Maximum size of live data in the default namespace [default: unchanged; unlimited if new]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    maxsize: Option<u64>,
    /// Maximum number of connections
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Allow the admin to stop the server with STOP
    #[arg(long)]
    allow_stop: bool,
    /// PEM file with the certificate chain; enables TLS 1.3
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// Parses a sync mode. `interval` alone is once per second.
fn sync_policy(text: &str) -> Result<SyncPolicy, ParseError> {
    const INTERVAL_MS: std::ops::RangeInclusive<u64> = 1..=60_000;
    let bad = || {
        ParseError::new(format!(
            "{text:?} is not a sync mode: write always, interval, or interval=MS"
        ))
    };
    let ms = match text {
        "always" => return Ok(SyncPolicy::Always),
        "interval" => 1000,
        _ => {
            let ms = text.strip_prefix("interval=").ok_or_else(bad)?;
            ms.parse().map_err(|_| bad())?
        }
    };
    if !INTERVAL_MS.contains(&ms) {
        return Err(ParseError::new("the interval must be 1 to 60000 ms"));
    }
    Ok(SyncPolicy::Interval(Duration::from_millis(ms)))
}

fn datafile_size(text: &str) -> Result<u64, ParseError> {
    let bytes = parse_size(text)?;
    if DATAFILE_BYTES.contains(&bytes) {
        Ok(bytes)
    } else {
        Err(ParseError::new(
            "the size of a datafile must be 512KiB to 4GiB",
        ))
    }
}

pub(crate) async fn run(command: ZdbSubcommand) -> anyhow::Result<()> {
    match command {
        ZdbSubcommand::Serve(arguments) => run_server(*arguments).await,
        ZdbSubcommand::Import(arguments) => import::run(arguments).await,
    }
}

async fn run_server(arguments: ServeArguments) -> anyhow::Result<()> {
    // From here on, a signal causes a clean shutdown, even while the namespaces are being opened.
    let shutdown = shutdown_signals::token()?;
    let config = config(&arguments)?;
    crate::daemon::raise_open_file_limit(u64::from(arguments.connections));
    data_dir::prepare(&arguments.data)?;
    arguments.metrics.serve(DaemonRole::Zdb).await?;
    let engine = open(&arguments, config.mode).await?;
    let mut listeners = Vec::new();
    for place in &arguments.listen {
        let listener = bind(place)
            .await
            .with_context(|| format!("listening on {place}"))?;
        listeners.push((place, listener));
    }
    for (place, listener) in &listeners {
        let place = match listener {
            Listener::Tcp(listener) => listener.local_addr()?.to_string(),
            Listener::Unix(_) => place.to_string(),
        };
        tracing::info!(listen = place, data = %arguments.data.display(), "serving 0-db");
        print(&format!("ready on {place}\n"))?;
    }
    let listeners = listeners.into_iter().map(|(_, listener)| listener);
    let served = serve_all(listeners.collect(), Arc::clone(&engine), config, shutdown).await;
    let closing = tokio::task::spawn_blocking(move || engine.close());
    closing.await.context("closing the namespaces")?;
    for place in &arguments.listen {
        if let ListenArgument::Unix(path) = place {
            // It may have been removed already.
            let _ = fs::remove_file(path);
        }
    }
    tracing::info!("0-db stopped");
    served.context("serving")
}

fn config(arguments: &ServeArguments) -> anyhow::Result<ServerConfig> {
    let admin = match &arguments.admin_file {
        Some(file) => Admin::Password(read_password(file)?),
        None => {
            tracing::warn!(
                "no --admin-file: everyone who can connect may create and delete namespaces"
            );
            Admin::Everyone
        }
    };
    let tls = match (&arguments.tls_cert, &arguments.tls_key) {
        (Some(cert), Some(key)) => Some(Arc::new(tls(cert, key)?)),
        _ => None,
    };
    Ok(ServerConfig {
        tls,
        admin,
        protect: arguments.protect,
        mode: match arguments.mode {
            ModeArgument::User => RunningMode::Only(Mode::User),
            ModeArgument::Seq => RunningMode::Only(Mode::Sequential),
            ModeArgument::Mixed => RunningMode::Mixed,
        },
        history_versions: arguments.history,
        allow_stop: arguments.allow_stop,
        connections_max: usize::from(arguments.connections),
        ..ServerConfig::default()
    })
}

fn read_password(file: &Path) -> anyhow::Result<Password> {
    let text = fs::read_to_string(file)
        .with_context(|| format!("reading the admin's password from {}", file.display()))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() || password.len() > PASSWORD_BYTES_MAX || password.contains('\n') {
        bail!(
            "{} must contain only the admin password, one line of 1 to {PASSWORD_BYTES_MAX} bytes",
            file.display()
        );
    }
    Ok(Password::new(password))
}

fn tls(cert: &Path, key: &Path) -> anyhow::Result<rustls::ServerConfig> {
    let chain = CertificateDer::pem_file_iter(cert)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .with_context(|| format!("reading the certificate chain {}", cert.display()))?;
    if chain.is_empty() {
        bail!("{} contains no certificate", cert.display());
    }
    let key_der = PrivateKeyDer::from_pem_file(key)
        .with_context(|| format!("reading the private key {}", key.display()))?;
    rustls::ServerConfig::builder_with_provider(qsfs_proto::tls::compatible_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .context("choosing TLS 1.3")?
        .with_no_client_auth()
        .with_single_cert(chain, key_der)
        .map(qsfs_proto::tls::with_cipher_preference)
        .with_context(|| {
            format!(
                "the certificate {} and the private key {} do not match",
                cert.display(),
                key.display()
            )
        })
}

async fn open(arguments: &ServeArguments, mode: RunningMode) -> anyhow::Result<Arc<Engine>> {
    let options = EngineOptions {
        root: Some(data_dir::namespaces(&arguments.data)),
        datafile_bytes: arguments.datasize,
        sync: arguments.sync,
        ..EngineOptions::default()
    };
    let maxsize = arguments.maxsize;
    let history = arguments.history;
    let opening = tokio::task::spawn_blocking(move || -> anyhow::Result<Engine> {
        let engine = Engine::open(options)?;
        apply_mode(&engine, mode)?;
        match apply_history(&engine, history) {
            // The server starts anyway; old versions are dropped while the disk is full.
            Err(full @ EngineError::NoSpace) => {
                tracing::warn!(error = %full, "cannot save the number of old versions to keep");
            }
            applied => applied?,
        }
        if let (Some(default), Some(maxsize)) = (engine.namespace(DEFAULT_NAMESPACE), maxsize)
            && default.settings().maxsize_bytes != maxsize
        {
            default.change_settings(|settings| settings.maxsize_bytes = maxsize)?;
        }
        Ok(engine)
    });
    let engine = opening.await.context("opening the namespaces")?;
    Ok(Arc::new(engine.with_context(|| {
        format!("opening the data of {}", arguments.data.display())
    })?))
}

async fn bind(place: &ListenArgument) -> anyhow::Result<Listener> {
    let path = match place {
        ListenArgument::Tcp(address) => {
            return Ok(qsfs_link::internal::listen(address).await?.into());
        }
        ListenArgument::Unix(path) => path,
    };
    match UnixListener::bind(path) {
        Ok(listener) => Ok(listener.into()),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            // A socket without a listener is left over from a server that was killed.
            match UnixStream::connect(path).await {
                // Connecting to a regular file is refused with the same error.
                Err(refused) if refused.kind() == ErrorKind::ConnectionRefused => {
                    if !fs::symlink_metadata(path)?.file_type().is_socket() {
                        bail!(
                            "the path is not a socket but another file: remove it, or give another path"
                        );
                    }
                    fs::remove_file(path)?;
                    Ok(UnixListener::bind(path)?.into())
                }
                _ => Err(error.into()),
            }
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_sizes_are_parsed_and_others_refused() {
        assert_eq!(sync_policy("always"), Ok(SyncPolicy::Always));
        assert_eq!(
            sync_policy("interval=50"),
            Ok(SyncPolicy::Interval(Duration::from_millis(50)))
        );
        for bad in ["", "never", "interval=", "interval=0", "interval=1s"] {
            assert!(sync_policy(bad).is_err(), "{bad:?}");
        }
        assert!(datafile_size("1KiB").is_err() && datafile_size("5GiB").is_err());
    }

    #[test]
    fn listen_addresses_are_parsed() {
        assert_eq!(
            "unix:/run/zdb".parse(),
            Ok(ListenArgument::Unix("/run/zdb".into()))
        );
        assert_eq!(
            "[::1]:9900".parse(),
            Ok(ListenArgument::Tcp("[::1]:9900".to_owned()))
        );
        assert!("9900".parse::<ListenArgument>().is_err());
        assert!("unix:".parse::<ListenArgument>().is_err());
    }
}
