//! The cluster file, `cluster.toml`: the addresses of the cluster, and a certificate with its key.
//!
//! ```toml
//! cluster = "0123…"                      # cluster id
//! role = "admin"                         # role of the certificate below
//! endpoints = ["10.0.0.1:7400", "10.0.0.2:7400"]
//! state_dir = "/home/me/.local/state/qsfs"   # optional: where mounts keep their local store
//! certificate = """-----BEGIN …"""       # or the path of a PEM file, relative to this file
//! key = """-----BEGIN …"""               # secret: the file has mode 0600
//! ca = """-----BEGIN …"""
//! ```

use crate::addresses::{AddressFiles, given_first};
use crate::api::{MetadError, Role, Secret};
use crate::client::{MetadClient, Timing};
use crate::identity::{
    DirectoryLock, Identity, IdentityError, IdentityPem, LiveIdentity, PEM_BYTES_MAX, write_private,
};
use crate::text;
use qsfs_disk::spare;
use qsfs_zstor::id::{ClientId, ClusterId};
use serde::{Deserialize, Serialize};
use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

/// Environment variable with the path of the file.
pub const CONTEXT_VARIABLE: &str = "QSFS_CLUSTER";
/// Path that is tried last.
pub const CONTEXT_SYSTEM_PATH: &str = "/etc/qsfs/cluster.toml";
/// Maximum size of the file in bytes.
pub const CONTEXT_BYTES_MAX: u64 = 1 << 20;

/// Why the cluster file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ContextError {
    /// There is no file at any of the known paths.
    #[error(
        "no cluster file: give --cluster FILE, set {CONTEXT_VARIABLE}, or put one at {}. If root has set up this \
         machine, run the command with `sudo -H`. Otherwise `qsfs join` or `qsfs client join` writes the file for an \
         existing cluster, and `qsfs init`, `qsfs metad bootstrap` or `qsfs dev` for a new one. To mount a volume, its \
         recovery kit is enough: --kit FILE",
        .0.join(" or ")
    )]
    NotFound(Vec<String>),
    /// The file could not be read or written.
    #[error("{step} {path}: {source}")]
    Io {
        /// What failed, such as `reading`.
        step: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The file is not valid TOML, or a key is missing, unknown or has an invalid value.
    #[error("{path} is not a cluster file: {reason}")]
    Malformed {
        /// Path of the file.
        path: PathBuf,
        /// What is wrong with the file.
        reason: String,
    },
    /// The certificate or key in the file cannot be used.
    #[error("{path}: {source}")]
    Identity {
        /// Path of the file.
        path: PathBuf,
        /// Why the certificate or key cannot be used.
        #[source]
        source: IdentityError,
    },
}

/// Content of the file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ContextFile {
    cluster: String,
    role: String,
    endpoints: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    state_dir: Option<PathBuf>,
    certificate: String,
    key: Secret,
    ca: String,
}

/// A valid cluster file. Its certificate belongs to the cluster and role that the file names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Context {
    endpoints: Vec<String>,
    state_dir: Option<PathBuf>,
    identity: Identity,
    /// Where the clients of this context find further addresses, and save those that they learn.
    address_files: AddressFiles,
    /// The addresses that its clients try first. They are saved only once they have worked.
    given: Vec<String>,
}

impl Context {
    /// Makes the content of a new file. `endpoints` are addresses `host:port` of metad nodes.
    pub fn new(endpoints: Vec<String>, identity: Identity, state_dir: Option<PathBuf>) -> Self {
        Self {
            endpoints,
            state_dir,
            identity,
            address_files: AddressFiles::default(),
            given: Vec::new(),
        }
    }

    /// Reads the first of these files: `explicit`, `$QSFS_CLUSTER`, `~/.config/qsfs/cluster.toml`,
    /// `/etc/qsfs/cluster.toml`. If one of the first two is given, the file must exist.
    pub fn find(explicit: Option<&Path>) -> Result<Self, ContextError> {
        Self::load(&Self::locate(explicit)?)
    }

    /// Path of the file that [`Self::find`] reads.
    pub fn locate(explicit: Option<&Path>) -> Result<PathBuf, ContextError> {
        find_path(
            explicit,
            env::var_os(CONTEXT_VARIABLE).map(PathBuf::from),
            env::var_os("XDG_CONFIG_HOME").map(PathBuf::from),
            env::home_dir(),
            |path| {
                if !path.exists() {
                    // The owner may have deleted the file, whose spare copy has the key too.
                    update_spare(path);
                }
                path.is_file()
            },
        )
    }

    /// Reads a file.
    pub fn load(path: &Path) -> Result<Self, ContextError> {
        let is_usable = |bytes: &[u8]| {
            Self::parse(path, &text::decode(bytes))
                .is_ok_and(|found| found.identity.has_intact_ca())
        };
        let is_small = fs::metadata(path).map_or(true, |file| file.len() <= CONTEXT_BYTES_MAX);
        let checked = (is_small && has_spare(path)).then(|| spare::read(path, is_usable));
        let text = match checked {
            Some(Ok(bytes)) => text::decode(&Zeroizing::new(bytes)),
            _ => read(path, CONTEXT_BYTES_MAX)?,
        };
        Self::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, ContextError> {
        let malformed = |reason: String| ContextError::Malformed {
            path: path.to_owned(),
            reason,
        };
        let file: ContextFile = toml::from_str(text)
            // The text is tidied only if it does not parse, because tidying could change a path.
            .or_else(|error| toml::from_str(&text::tidy(text)).map_err(|_| error))
            // The full error would quote the line, which may contain the key.
            .map_err(|error| malformed(error.message().to_owned()))?;
        if file.endpoints.is_empty() {
            return Err(malformed("it lists no endpoints".into()));
        }
        let cluster: ClusterId = text::compact(&file.cluster)
            .parse()
            .map_err(|error| malformed(format!("{error}")))?;
        let role: Role = text::compact(&file.role)
            .to_lowercase()
            .parse()
            .map_err(|error| malformed(format!("{error}")))?;
        let identity = Identity::from_pem(IdentityPem {
            certificate: inline(path, file.certificate)?,
            key: Secret(inline(path, file.key.0)?),
            ca: inline(path, file.ca)?,
        })
        .map_err(|source| ContextError::Identity {
            path: path.to_owned(),
            source,
        })?;
        if identity.cluster() != cluster || identity.role() != role {
            let peer = identity.peer();
            return Err(malformed(format!(
                "it says cluster {cluster}, role {role}, but its certificate is {peer}"
            )));
        }
        if let Some(dir) = &file.state_dir
            && dir.to_string_lossy().contains(char::REPLACEMENT_CHARACTER)
        {
            return Err(malformed("state_dir is not UTF-8".into()));
        }
        let endpoints = file.endpoints.iter();
        let endpoints = endpoints.map(|endpoint| text::compact(endpoint).to_string());
        Ok(Self::new(endpoints.collect(), identity, file.state_dir))
    }

    /// Writes the file durably, readable by its owner only.
    pub fn save(&self, path: &Path) -> Result<(), ContextError> {
        let pem = self.identity.to_pem();
        let file = ContextFile {
            cluster: self.identity.cluster().to_string(),
            role: self.identity.role().to_string(),
            endpoints: self.endpoints.clone(),
            state_dir: self.state_dir.clone(),
            certificate: pem.certificate,
            key: pem.key,
            ca: pem.ca,
        };
        let text = toml::to_string_pretty(&file).map_err(|error| ContextError::Malformed {
            path: path.to_owned(),
            reason: error.to_string(),
        })?;
        let io = |source| ContextError::Io {
            step: "writing",
            path: path.to_owned(),
            source,
        };
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            fs::create_dir_all(dir).map_err(io)?;
        }
        write_private(path, text.as_bytes()).map_err(io)?;
        update_spare(path);
        Ok(())
    }

    /// Reads the file, changes it and writes it if it differs, while other processes that call this wait.
    pub fn update(path: &Path, change: impl FnOnce(Self) -> Self) -> Result<Self, ContextError> {
        // A symbolic link stays one, and all paths of one file share its lock.
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let _locked = DirectoryLock::parent_of(&real).map_err(|source| ContextError::Io {
            step: "locking the directory of",
            path: path.to_owned(),
            source,
        })?;
        let old = Self::load(path)?;
        let new = change(old.clone());
        if new != old {
            new.save(&real)?;
        }
        Ok(new)
    }

    /// Replaces the endpoints.
    #[must_use]
    pub fn with_endpoints(self, endpoints: Vec<String>) -> Self {
        Self { endpoints, ..self }
    }

    /// Makes the clients of this context try these addresses first.
    #[doc(hidden)]
    #[must_use]
    pub fn trying_first(mut self, addresses: &[String]) -> Self {
        self.given = addresses.to_vec();
        self
    }

    /// Returns the addresses of [`Self::trying_first`].
    #[doc(hidden)]
    pub fn given_addresses(&self) -> &[String] {
        &self.given
    }

    /// Makes the clients of this context save the addresses that they learn in this cluster file.
    #[doc(hidden)]
    #[must_use]
    pub fn keeping_addresses_in_file(mut self, path: &Path) -> Self {
        self.address_files.cluster_file = Some(absolute(path));
        self
    }

    /// Makes them use a list in this directory, and save addresses there if the cluster file cannot be written.
    #[doc(hidden)]
    #[must_use]
    pub fn with_address_fallback(mut self, dir: &Path) -> Self {
        self.address_files.fallback = Some(absolute(dir));
        self
    }

    /// Makes them use a list in this directory, and always save addresses there.
    #[doc(hidden)]
    #[must_use]
    pub fn keeping_addresses_in_dir(mut self, dir: &Path) -> Self {
        self.address_files.dirs.push(absolute(dir));
        self
    }

    /// Returns the addresses that the files of this context have now, the newest first, followed by its own.
    #[doc(hidden)]
    pub fn known_addresses(&self) -> Vec<String> {
        let saved = self.address_files.load(self.cluster());
        crate::addresses::distinct(saved.iter().chain(&self.endpoints))
    }

    /// Replaces the certificate and key.
    #[must_use]
    pub fn with_identity(self, identity: Identity) -> Self {
        Self { identity, ..self }
    }

    /// Addresses of metad nodes, `host:port`.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Id of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster()
    }

    /// The certificate and key.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Directory in which mounts keep their local store, if the file has one.
    pub fn state_dir(&self) -> Option<&Path> {
        self.state_dir.as_deref()
    }

    /// A client of this cluster.
    pub fn client(&self, client: ClientId) -> Result<MetadClient, MetadError> {
        self.client_with(&self.identity, client, Timing::default())
    }

    /// [`Self::client`] with other deadlines, and with an identity that can be renewed.
    #[doc(hidden)]
    pub fn client_with(
        &self,
        identity: impl Into<LiveIdentity>,
        client: ClientId,
        timing: Timing,
    ) -> Result<MetadClient, MetadError> {
        let endpoints = given_first(&self.given, &self.known_addresses());
        let client = MetadClient::with_timing(endpoints, identity, client, timing)?;
        let client = client.with_address_advice(self.address_files.advice());
        Ok(client.with_address_files(&self.address_files))
    }
}

/// Only the cluster files in the directories of QSFS have a spare copy. Nobody expects a second copy of a key beside a
/// file that is exported or passed on.
fn has_spare(path: &Path) -> bool {
    let is_own = |dir: &Path| {
        dir.file_name()
            .is_some_and(|name| name == "qsfs" || name == "qsfs-mirror")
    };
    path.ends_with("cluster.toml") && path.ancestors().skip(1).take(2).any(is_own)
}

/// Brings the spare copy of a cluster file up to date after the file was written or removed.
pub(crate) fn update_spare(path: &Path) {
    if has_spare(path) {
        spare::update(path);
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn find_path(
    explicit: Option<&Path>,
    variable: Option<PathBuf>,
    config_home: Option<PathBuf>,
    home: Option<PathBuf>,
    exists: impl Fn(&Path) -> bool,
) -> Result<PathBuf, ContextError> {
    if let Some(path) = explicit {
        return Ok(path.to_owned());
    }
    if let Some(path) = variable.filter(|path| !path.as_os_str().is_empty()) {
        return Ok(path);
    }
    let config = config_home
        .filter(|path| path.is_absolute())
        .or_else(|| home.map(|home| home.join(".config")));
    let candidates: Vec<PathBuf> = config
        .map(|config| config.join("qsfs/cluster.toml"))
        .into_iter()
        .chain([PathBuf::from(CONTEXT_SYSTEM_PATH)])
        .collect();
    let shown = |paths: &[PathBuf]| {
        paths
            .iter()
            .map(|path| path.display().to_string())
            .collect()
    };
    match candidates.iter().find(|path| exists(path)) {
        Some(path) => Ok(path.clone()),
        None => Err(ContextError::NotFound(shown(&candidates))),
    }
}

/// Returns a PEM text as it is, and the content of the file for a path.
fn inline(context: &Path, value: String) -> Result<String, ContextError> {
    if value.contains("BEGIN ") && value.contains("END ") {
        return Ok(value);
    }
    // A value with line breaks is a damaged PEM, not a path; it may be a key and must not be shown.
    if value.contains('\n') || value.is_empty() {
        return Err(ContextError::Malformed {
            path: context.to_owned(),
            reason: "certificate, key and ca must be PEM texts or paths of PEM files".into(),
        });
    }
    let dir = context.parent().unwrap_or(Path::new(""));
    Ok(read(&dir.join(value), PEM_BYTES_MAX as u64)?.to_string())
}

pub(crate) fn read(path: &Path, bytes_max: u64) -> Result<Zeroizing<String>, ContextError> {
    let io = |source| ContextError::Io {
        step: "reading",
        path: path.to_owned(),
        source,
    };
    if fs::metadata(path).map_err(io)?.len() > bytes_max {
        return Err(io(io::Error::other(format!(
            "longer than {bytes_max} bytes"
        ))));
    }
    Ok(text::decode(&fs::read(path).map_err(io)?))
}
