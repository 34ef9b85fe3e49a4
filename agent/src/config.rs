//! The data directory of an agent and its configuration `agent.toml`. The file contains namespace passwords and has
//! mode 0600.
//!
//! Invariant: `join` saves the configuration before its first call to metad, and again with the assigned ids. An
//! interrupted join therefore continues with the same namespaces and passwords, and registers nothing twice.

use crate::AgentError;
use crate::backends::growth::Growth;
use crate::maintenance::MaintenanceTime;
use crate::metad::claims;
use nix::fcntl::{Flock, FlockArg};
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::internal::OwnerGuard;
use qsfs_disk::{memory_errors, repair_notes, spare};
use qsfs_proto::api::{BackendAddress, Secret};
use qsfs_zstor::id::{AgentId, BackendId, ClusterId, LocationName, NodeName};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Version of the format of `agent.toml`.
pub(crate) const CONFIG_VERSION: u32 = 1;
/// The directory that a new filesystem already has.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

const CONFIG_FILE: &str = "agent.toml";
const UNFINISHED_CONFIG_FILE: &str = "agent.toml.new";
const LOCK_FILE: &str = "lock";
const IDENTITY_DIR: &str = "identity";

/// The locked data directory of an agent.
pub(crate) struct AgentDir {
    path: PathBuf,
    _owner: OwnerGuard,
    /// Held until the process ends.
    _lock: Flock<File>,
}

impl AgentDir {
    /// Creates the directory with mode 0700 if it is missing, and locks it.
    pub(crate) fn create(path: &Path) -> Result<Self, AgentError> {
        use std::os::unix::fs::DirBuilderExt;
        let make = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path);
        make.map_err(AgentError::io("create directory", path))?;
        Self::open(path)
    }

    /// Locks an existing directory.
    pub(crate) fn open(path: &Path) -> Result<Self, AgentError> {
        if !path.is_dir() {
            return Err(AgentError::NotJoined(path.to_owned()));
        }
        let lock = path.join(LOCK_FILE);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&lock)
            .map_err(AgentError::io("open", &lock))?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(held) => Ok(Self {
                path: path.to_owned(),
                _owner: OwnerGuard::beside(&lock),
                _lock: held,
            }),
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(AgentError::Busy(path.to_owned())),
            Err((_, errno)) => Err(AgentError::io("lock", &lock)(errno.into())),
        }
    }

    /// Path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Path of the identity directory.
    pub(crate) fn identity(&self) -> PathBuf {
        Self::identity_of(&self.path)
    }

    /// Path of the identity directory in a data directory that need not be locked.
    pub(crate) fn identity_of(path: &Path) -> PathBuf {
        path.join(IDENTITY_DIR)
    }

    /// Reads the configuration; `None` if there is none.
    pub(crate) fn load(&self) -> Result<Option<AgentConfig>, AgentError> {
        // The status reports repairs through this process, and the parent has the files of the whole machine.
        repair_notes::look_in(self.path.parent().unwrap_or(&self.path));
        memory_errors::keep_in(&self.path);
        Self::read(&self.path)
    }

    /// Reads the configuration of a directory that need not be locked. Another process may change it meanwhile.
    pub(crate) fn read(dir: &Path) -> Result<Option<AgentConfig>, AgentError> {
        let path = dir.join(CONFIG_FILE);
        let is_usable = |text: &str| {
            toml::from_str(text).is_ok_and(|config| !claims::is_misspelled_in(dir, &config))
        };
        let text = match spare::read_to_string(&path, is_usable) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(AgentError::io("read", &path))?,
        };
        let broken = |reason: String| AgentError::Config {
            path: path.clone(),
            reason,
        };
        let config: AgentConfig =
            toml::from_str(&text).map_err(|error| broken(error.to_string()))?;
        if config.version != CONFIG_VERSION {
            return Err(broken(format!(
                "it has version {}, this program supports version {CONFIG_VERSION}",
                config.version
            )));
        }
        Ok(Some(config))
    }

    /// Saves the configuration durably.
    pub(crate) fn save(&self, config: &AgentConfig) -> Result<(), AgentError> {
        let path = self.path.join(CONFIG_FILE);
        let text = toml::to_string(config).map_err(|error| AgentError::Config {
            path: path.clone(),
            reason: error.to_string(),
        })?;
        atomic_file::replace(&path, text.as_bytes(), FileMode::Private)?;
        spare::update(&path);
        Ok(())
    }

    /// Whether the directory contains nothing but the lock file, and what a join has left that was killed at once.
    pub(crate) fn is_empty(&self) -> Result<bool, AgentError> {
        let entries = fs::read_dir(&self.path).map_err(AgentError::io("list", &self.path))?;
        for entry in entries {
            let entry = entry.map_err(AgentError::io("list", &self.path))?;
            let name = entry.file_name();
            if name != LOCK_FILE && name != LOST_AND_FOUND && name != UNFINISHED_CONFIG_FILE {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Content of `agent.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AgentConfig {
    /// [`CONFIG_VERSION`].
    pub(crate) version: u32,
    /// Cluster that the agent joined.
    pub(crate) cluster: ClusterId,
    /// Location of this node.
    pub(crate) location: LocationName,
    /// Name of this node.
    pub(crate) node: NodeName,
    /// Address on which the hosted backends are served.
    pub(crate) listen: SocketAddr,
    /// `host:port` at which others reach that address.
    pub(crate) endpoint: String,
    /// Addresses of the metad nodes, `host:port`.
    pub(crate) metad: Vec<String>,
    /// Id assigned by metad; missing until the agent is registered.
    pub(crate) agent: Option<AgentId>,
    /// Seconds for which the agent keeps what it is told to delete. Omitted when 0, so that older versions can read the
    /// file.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) delete_delay_s: u32,
    /// The directory in which the hosted backends keep new tails, instead of their own disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tails: Option<PathBuf>,
    /// The time of day at which routine jobs wake the disks. Without it, each job runs when it is due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) maintenance_at: Option<MaintenanceTime>,
    /// Hosted backends.
    #[serde(default)]
    pub(crate) backend: Vec<HostedConfig>,
    /// Attached 0-db namespaces.
    #[serde(default)]
    pub(crate) attached: Vec<AttachedConfig>,
}

/// Whether the agent with the data directory `data` hosts a backend in `dir`.
pub fn has_backend(data: &Path, dir: &Path) -> bool {
    backend_capacity(data, dir).is_some()
}

/// Returns the capacity in bytes of the newest backend that the agent of this data directory has in `dir`.
pub fn backend_capacity(data: &Path, dir: &Path) -> Option<u64> {
    let config = AgentDir::read(data).ok()??;
    let newest = config.backend.iter().rfind(|backend| backend.dir == dir);
    newest.map(|backend| backend.capacity_bytes)
}

/// A backend in the configuration of an agent. It stays there for a while after it was retired.
#[derive(Debug, Clone)]
pub struct ConfiguredBackend {
    /// It is `None` until the backend is registered.
    pub id: Option<BackendId>,
    /// The directory that has the shards.
    pub dir: PathBuf,
    /// The most that the backend may store.
    pub capacity_bytes: u64,
}

/// Returns the hosted backends of the agent with the data directory `data`, and its addresses of metad.
pub fn configured_backends(data: &Path) -> Option<(Vec<ConfiguredBackend>, Vec<String>)> {
    let config = AgentDir::read(data).ok()??;
    let backends = config.backend.into_iter().map(|backend| ConfiguredBackend {
        id: backend.id,
        dir: backend.dir,
        capacity_bytes: backend.capacity_bytes,
    });
    Some((backends.collect(), config.metad))
}

/// Returns where the agent with the data directory `data` listens, and the `host:port` at which others reach it.
pub fn configured_addresses(data: &Path) -> Option<(SocketAddr, String)> {
    let config = AgentDir::read(data).ok()??;
    Some((config.listen, config.endpoint))
}

const fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Sets the time for which an agent keeps what it is told to delete. The agent must have joined, and must not be
/// running; for a running agent, use [`AgentChange::SetDeleteDelay`](crate::control::AgentChange::SetDeleteDelay).
pub fn set_delete_delay(data: &Path, delay_s: u32) -> Result<(), AgentError> {
    let dir = AgentDir::open(data)?;
    let config = dir
        .load()?
        .ok_or_else(|| AgentError::NotJoined(data.to_owned()))?;
    // An agent that is always started with the same delay must also start on a full disk.
    if config.delete_delay_s == delay_s {
        return Ok(());
    }
    dir.save(&AgentConfig {
        delete_delay_s: delay_s,
        ..config
    })
}

impl AgentConfig {
    pub(crate) fn delete_delay_ms(&self) -> u64 {
        u64::from(self.delete_delay_s) * 1_000
    }

    /// The delay of deletions, as text for the operator.
    pub(crate) fn delete_delay_text(&self) -> String {
        match self.delete_delay_s {
            0 => "off".to_owned(),
            seconds => qsfs_proto::units::seconds(seconds.into()),
        }
    }

    /// The directory outside of its disk in which a backend keeps new tails.
    pub(crate) fn tails_of(&self, backend: &HostedConfig) -> Option<PathBuf> {
        // The name may come from the marker on a disk, and must not lead out of the directory.
        let name = format!("backend-{}", backend.namespace.replace('/', "_"));
        Some(self.tails.as_ref()?.join(name))
    }

    /// Whether the join was completed.
    pub(crate) fn is_complete(&self) -> bool {
        self.agent.is_some()
            && self.backend.iter().all(|backend| backend.id.is_some())
            && self.attached.iter().all(|attached| attached.id.is_some())
    }
}

/// A hosted backend, in a directory of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HostedConfig {
    /// Id assigned by metad.
    pub(crate) id: Option<BackendId>,
    /// Directory of the backend.
    pub(crate) dir: PathBuf,
    /// Name of the namespace.
    pub(crate) namespace: String,
    /// Password of the namespace.
    pub(crate) password: Secret,
    /// Capacity in bytes.
    pub(crate) capacity_bytes: u64,
    /// Set unless the owner has chosen the capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) growth: Option<Growth>,
    /// Whether another backend has taken its place, so that the agent retires it once it is empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_replaced: bool,
}

impl HostedConfig {
    /// Address of the backend, as registered with metad.
    pub(crate) fn address(&self, endpoint: &str) -> BackendAddress {
        BackendAddress {
            endpoint: endpoint.to_owned(),
            namespace: self.namespace.clone(),
            password: Some(self.password.clone()),
            tls: true,
        }
    }
}

/// An attached 0-db namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AttachedConfig {
    /// Id assigned by metad.
    pub(crate) id: Option<BackendId>,
    /// `host:port` of the 0-db server.
    pub(crate) endpoint: String,
    /// Name of the namespace.
    pub(crate) namespace: String,
    /// Password of the namespace.
    pub(crate) password: Option<Secret>,
    /// Capacity in bytes.
    pub(crate) capacity_bytes: u64,
    /// The operator stated that the server was started with `--sync`. Omitted when false, so that older versions can
    /// read the file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) synced: bool,
}

impl AttachedConfig {
    /// Address of the backend, as registered with metad.
    pub(crate) fn address(&self) -> BackendAddress {
        BackendAddress {
            endpoint: self.endpoint.clone(),
            namespace: self.namespace.clone(),
            password: self.password.clone(),
            tls: false,
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn config() -> AgentConfig {
        AgentConfig {
            version: CONFIG_VERSION,
            cluster: ClusterId::from_bytes([3; 16]),
            location: "loc1".parse().unwrap(),
            node: "n1".parse().unwrap(),
            listen: "127.0.0.1:7500".parse().unwrap(),
            endpoint: "127.0.0.1:7500".into(),
            metad: vec!["127.0.0.1:7400".into()],
            agent: Some(AgentId(1)),
            delete_delay_s: 0,
            tails: None,
            maintenance_at: None,
            backend: vec![HostedConfig {
                id: Some(BackendId(2)),
                dir: "/disks/a".into(),
                namespace: "b-1".into(),
                password: Secret("s".into()),
                capacity_bytes: 1 << 40,
                growth: None,
                is_replaced: false,
            }],
            attached: vec![],
        }
    }

    #[test]
    fn a_configuration_round_trips_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let data = AgentDir::create(&dir.path().join("data")).unwrap();
        assert!(data.is_empty().unwrap());
        assert_eq!(data.load().unwrap(), None);
        data.save(&config()).unwrap();
        assert_eq!(data.load().unwrap(), Some(config()));
        assert!(!data.is_empty().unwrap());
        let mode = fs::metadata(data.path().join(CONFIG_FILE))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    /// A copy of the directory has new times of modification, so only the content can show its damage.
    #[test]
    fn a_flipped_bit_in_a_namespace_is_repaired_and_one_in_a_path_is_an_edit() {
        let dir = tempfile::tempdir().unwrap();
        let data = AgentDir::create(dir.path()).unwrap();
        data.save(&config()).unwrap();
        fs::write(
            dir.path().join("claims.toml"),
            "[b-1]\nkey = 'k'\ngeneration = 1",
        )
        .unwrap();
        let path = dir.path().join(CONFIG_FILE);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace("b-1", "b-5")).unwrap();
        assert_eq!(data.load().unwrap(), Some(config()));
        fs::write(&path, text.replace("/disks/a", "/disks/c")).unwrap();
        assert_eq!(
            data.load().unwrap().unwrap().backend[0].dir,
            Path::new("/disks/c")
        );
    }

    #[test]
    fn the_delay_is_written_only_if_there_is_one() {
        let dir = tempfile::tempdir().unwrap();
        AgentDir::create(dir.path())
            .unwrap()
            .save(&config())
            .unwrap();
        for delay_s in [7, 0] {
            set_delete_delay(dir.path(), delay_s).unwrap();
            assert_eq!(
                AgentDir::read(dir.path()).unwrap().unwrap().delete_delay_s,
                delay_s
            );
            let text = fs::read_to_string(dir.path().join(CONFIG_FILE)).unwrap();
            assert_eq!(text.contains("delete_delay_s"), delay_s > 0);
        }
    }

    #[test]
    fn a_data_directory_is_locked_and_an_invalid_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let data = AgentDir::create(dir.path()).unwrap();
        assert!(matches!(
            AgentDir::open(dir.path()),
            Err(AgentError::Busy(_))
        ));
        fs::write(dir.path().join(CONFIG_FILE), "version = 1\nwhat = 3").unwrap();
        assert!(matches!(data.load(), Err(AgentError::Config { .. })));
        drop(data);
        let data = AgentDir::open(dir.path()).unwrap();
        data.save(&AgentConfig {
            version: 9,
            ..config()
        })
        .unwrap();
        assert!(matches!(data.load(), Err(AgentError::Config { .. })));
        assert!(matches!(
            AgentDir::open(&dir.path().join("no")),
            Err(AgentError::NotJoined(_))
        ));
    }
}
