//! The data directory of a metad.
//!
//! ```text
//! lock  node.toml  identity/{cert,key,ca}.pem  ca-key.pem (0600)  log/  state/  snapshot/  peers
//! [new]  [renewing]  [damaged/]
//! [recovered.backup]  usage-history
//! ```
//!
//! - `node.toml` is written last when a node is created: a directory with it is complete, one without it is refused or
//!   initialised again.
//! - `new`: the node has joined but not taken part yet. Without this file a vote must exist; if it does not, the log
//!   was lost or only the small files were restored, and the node has forgotten its votes.
//! - `peers`: last known addresses of the other metads.
//! - `usage-history`: how much the cluster has stored on each of the last days, for the forecast in the status.
//! - `renewing`: log and state are damaged and must not be opened again (`node/membership/rejoin.rs`), or a recovery or
//!   a change of the certificate authority is in progress.
//! - `damaged/`: the files set aside by the newest renewal, and those of a former node that had lost its `node.toml`.
//! - `NAME.spare`, `last-repair`: the [spare copy](spare) of a small file, and the note of a repair.
//! - `recovered.backup`: the data of the only survivor while its directory is rebuilt (`disaster_recovery.rs`).

use crate::durable;
use crate::error::NodeError;
use crate::log::LogError;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::media::{DiskMedia, Media, MediaLock};
use qsfs_disk::{memory_errors, repair_notes, spare};
use qsfs_proto::api::{Role, Secret};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::identity::{CA_FILE, Identity};
use qsfs_zstor::id::{ClusterId, LocationName, MetadId, NodeName};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const NODE_FILE: &str = "node.toml";
const CA_KEY_FILE: &str = "ca-key.pem";
const IDENTITY_DIR: &str = "identity";
const PEERS_FILE: &str = "peers";
/// The name of the file with the history of the usage.
#[doc(hidden)]
pub const USAGE_FILE: &str = "usage-history";
/// The file in which a sole voter notes for how long it has run.
#[doc(hidden)]
pub const TIME_FILE: &str = "witnessed-time";
const NEW_FILE: &str = "new";
const RENEWING_FILE: &str = "renewing";
const DAMAGED_DIR: &str = "damaged";
const RECOVERED_FILE: &str = "recovered.backup";
/// Content of [`RENEWING_FILE`] during a recovery, when nothing is damaged.
const RECOVERING: &str = "recovered from one survivor";
/// Content of the file `renewing` while the node follows a new certificate authority. It is the command that finishes
/// this.
#[doc(hidden)]
pub const FOLLOWING: &str = "qsfs certificate follow";
/// Directories with the node's log and state, which a renewal replaces.
const MEMORY: [&str; 3] = ["log", "state", "snapshot"];
/// The way on for an only node that has lost a file together with its spare copy.
const WITHOUT_PEERS: &str = "If there is no other metad, move this data directory away, and rebuild it from the data \
    disks with `qsfs recover --from-backends`";
const LAYOUT_VERSION: u32 = 1;

/// Content of `node.toml`: the identity of the node. Everything else is in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// Version of the directory layout.
    pub layout: u32,
    /// Cluster of the node.
    pub cluster: ClusterId,
    /// Raft id.
    pub id: MetadId,
    /// Name of the node.
    pub name: NodeName,
    /// Location of the node.
    pub location: LocationName,
    /// `host:port` to listen on.
    pub listen: String,
    /// `host:port` that others connect to.
    pub advertise: String,
}

impl NodeFile {
    /// A node file with the layout version of this program.
    pub fn new(
        cluster: ClusterId,
        id: MetadId,
        (name, location): (NodeName, LocationName),
        (listen, advertise): (String, String),
    ) -> Self {
        Self {
            layout: LAYOUT_VERSION,
            cluster,
            id,
            name,
            location,
            listen,
            advertise,
        }
    }
}

/// A data directory, locked against other processes.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: Box<dyn MediaLock>,
}

fn io(step: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> NodeError {
    let path = path.to_owned();
    move |source| NodeError::Io { step, path, source }
}

impl DataDir {
    /// Locks a directory; creates it with mode 0700 if it is missing.
    pub fn lock(path: &Path) -> Result<Self, NodeError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(io("create", path))?;
        let file = path.join("lock");
        let lock = DiskMedia
            .lock(&file)
            .map_err(|source| match source.kind() {
                ErrorKind::WouldBlock => NodeError::InUse {
                    path: path.to_owned(),
                    source,
                },
                _ => io("lock", &file)(source),
            })?;
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
        })
    }

    /// Locks the directory of an existing node. Does not create anything.
    pub fn lock_node(path: &Path) -> Result<Self, NodeError> {
        match Self::read_node_in(path)? {
            Some(_) => Self::lock(path),
            None => Err(NodeError::Empty {
                path: path.to_owned(),
            }),
        }
    }

    /// Whether another process has locked the directory.
    pub fn is_in_use(path: &Path) -> Result<bool, NodeError> {
        match Self::lock_node(path) {
            Ok(_) => Ok(false),
            Err(NodeError::InUse { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Locks a directory in which a node will be created. Refuses one that already holds a node or foreign files.
    pub fn lock_new(path: &Path) -> Result<Self, NodeError> {
        let dir = Self::lock(path)?;
        if let Some(node) = dir.read_node()? {
            return Err(NodeError::Initialised {
                path: path.to_owned(),
                name: node.name,
                cluster: node.cluster,
            });
        }
        let foreign = fs::read_dir(path)
            .map_err(io("list", path))?
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .find(|name| {
                !OWN_NAMES.contains(&name.trim_end_matches(".spare")) && name != "lost+found"
            });
        match foreign {
            Some(name) => Err(NodeError::NotEmpty {
                path: path.to_owned(),
                name,
            }),
            None => dir.clear_unfinished().map(|()| dir),
        }
    }

    /// Sets aside the data of a node that has lost only its `node.toml`. The key of the authority shows such a node,
    /// because it is written just before that file. An only node has no list of peers that would protect it.
    fn keep_former_node(&self) -> Result<(), NodeError> {
        let key = self.path.join(CA_KEY_FILE);
        let mut names = Vec::from(MEMORY);
        names.retain(|name| self.path.join(name).exists());
        if names.is_empty() || !key.try_exists().map_err(io("find", &key))? {
            return Ok(());
        }
        let name = format!("former-{}", qsfs_proto::clock::now_ms());
        let aside = self.path.join(DAMAGED_DIR).join(name);
        DiskMedia
            .create_dir_all(&aside)
            .map_err(io("create", &aside))?;
        // The key also stays in its place, because a restore may have been given that path.
        let copy = aside.join(CA_KEY_FILE);
        fs::copy(&key, &copy)
            .and_then(|_| fs::File::open(&copy)?.sync_all())
            .map_err(io("set aside", &key))?;
        names.extend(self.identity().exists().then_some(IDENTITY_DIR));
        for name in names {
            let from = self.path.join(name);
            fs::rename(&from, aside.join(name)).map_err(io("set aside", &from))?;
        }
        tracing::warn!(
            dir = %aside.display(),
            "the data directory had the data of a node, but no {NODE_FILE}; that data was set aside"
        );
        DiskMedia.sync_dir(&aside).map_err(io("sync", &aside))
    }

    /// Removes what an interrupted bootstrap or join left behind.
    fn clear_unfinished(&self) -> Result<(), NodeError> {
        self.keep_former_node()?;
        for name in MEMORY.into_iter().chain([IDENTITY_DIR]) {
            let path = self.path.join(name);
            if path.exists() {
                fs::remove_dir_all(&path).map_err(io("remove", &path))?;
            }
        }
        remove_file(&self.path.join(NEW_FILE))
    }

    /// Marks the node as new: an empty log is correct until it has taken part in the cluster.
    pub fn begin_empty(&self) -> Result<(), NodeError> {
        self.write_private(NEW_FILE, &[])
    }

    /// Whether the node has taken part in the cluster, so that it must have a log and a vote.
    pub fn took_part(&self) -> Result<bool, NodeError> {
        // A node that is being created or renewed has no log and no vote yet.
        let is_made = self.path.join(NODE_FILE).exists() && !self.is_renewing();
        let is_new = self.path.join(NEW_FILE).exists();
        Ok((is_made && !is_new) || !self.peers()?.is_empty())
    }

    /// Stores the identity and keys of a node, `node.toml` last.
    pub fn initialise(
        &self,
        node: &NodeFile,
        identity: &Identity,
        ca_key: &Secret,
    ) -> Result<(), NodeError> {
        identity.save(&self.path.join(IDENTITY_DIR))?;
        self.save_authority_key(ca_key)?;
        Self::save_node(&self.path, node)
    }

    /// Stores the given addresses in the node file; `None` keeps an address as it is. The caller must have locked the
    /// directory.
    pub fn set_addresses(
        dir: &Path,
        listen: Option<String>,
        advertise: Option<String>,
    ) -> Result<(), NodeError> {
        let Some(old) = Self::read_node_in(dir)? else {
            return Ok(());
        };
        let new = NodeFile {
            listen: listen.unwrap_or_else(|| old.listen.clone()),
            advertise: advertise.unwrap_or_else(|| old.advertise.clone()),
            ..old.clone()
        };
        if new == old {
            return Ok(());
        }
        Self::save_node(dir, &new)
    }

    fn save_node(dir: &Path, node: &NodeFile) -> Result<(), NodeError> {
        let path = dir.join(NODE_FILE);
        let text = toml::to_string(node).expect("plain fields always encode");
        atomic_file::replace(&path, text.as_bytes(), FileMode::Private)
            .map_err(|error| io("write", &path)(error.source))?;
        spare::update(&path);
        Ok(())
    }

    /// Removes the node file of a node that never ran, so that another node can be created there.
    pub fn give_up(path: &Path) -> Result<(), NodeError> {
        remove_file(&path.join(NODE_FILE))
    }

    fn write_private(&self, name: &str, content: &[u8]) -> Result<(), NodeError> {
        let path = self.path.join(name);
        atomic_file::replace(&path, content, FileMode::Private)
            .map_err(|error| io("write", &path)(error.source))
    }

    fn read_node(&self) -> Result<Option<NodeFile>, NodeError> {
        Self::read_node_in(&self.path)
    }

    fn read_node_in(dir: &Path) -> Result<Option<NodeFile>, NodeError> {
        let path = dir.join(NODE_FILE);
        let is_usable = |text: &str| {
            let is_foreign = |node: NodeFile| {
                Identity::load(&Self::identity_of(dir))
                    .is_ok_and(|own| own.cluster() != node.cluster)
            };
            toml::from_str(text).is_ok_and(|node| !is_foreign(node))
        };
        let text = match spare::read_to_string(&path, is_usable) {
            // Report a missing node only if the file certainly does not exist: a user without read permission must not
            // be told to create another node.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                return Ok(None);
            }
            read => read.map_err(io("read", &path))?,
        };
        let node: NodeFile = toml::from_str(&text).map_err(|error| NodeError::Malformed {
            path: path.clone(),
            reason: error.message().to_owned(),
        })?;
        if node.layout != LAYOUT_VERSION {
            return Err(NodeError::Malformed {
                path,
                reason: format!(
                    "layout version {} is not known to this program: use a newer one",
                    node.layout
                ),
            });
        }
        Ok(Some(node))
    }

    /// The node file, as stored.
    pub fn node(&self) -> Result<NodeFile, NodeError> {
        self.read_node()?.ok_or_else(|| NodeError::Empty {
            path: self.path.clone(),
        })
    }

    /// Loads the node with its identity and certificate authority, and checks that they match.
    pub fn load(&self) -> Result<(NodeFile, Identity, CertificateAuthority), NodeError> {
        // The status reports these repairs through this process. The parent has the files of the whole machine.
        for dir in ["log", "state", ".."] {
            let dir = self.path.join(dir);
            repair_notes::look_in(&dir.canonicalize().unwrap_or(dir));
        }
        memory_errors::keep_in(&self.path);
        self.repair_identity()?;
        Self::read(&self.path)
    }

    /// Issues a new identity if the certificate or key is missing or damaged: the node has the key of the certificate
    /// authority.
    fn repair_identity(&self) -> Result<(), NodeError> {
        let dir = self.identity();
        let Err(error) = Identity::load(&dir) else {
            return Ok(());
        };
        let Some(node) = self.read_node()? else {
            return Ok(());
        };
        let authority = fs::read_to_string(dir.join(CA_FILE)).ok().and_then(|ca| {
            let key = read_authority_key(&self.path, &ca).ok()?;
            CertificateAuthority::from_pem(&ca, &key).ok()
        });
        match authority.filter(|authority| authority.cluster() == node.cluster) {
            Some(authority) => {
                tracing::warn!(
                    metad = %node.id, %error, dir = %dir.display(),
                    "the certificate of this metad cannot be read; issuing a new one"
                );
                let identity = authority.issue(Role::Metad, &node.id.to_string())?;
                Ok(identity.save(&dir)?)
            }
            None => Err(NodeError::Malformed {
                path: dir,
                reason: format!(
                    "{error}; copy {CA_FILE} and {CA_KEY_FILE} from another metad of the cluster; the rest is then \
                     created again. {WITHOUT_PEERS}"
                ),
            }),
        }
    }

    /// [`Self::load`] without the lock and without repairs: the node may be running.
    pub fn read(dir: &Path) -> Result<(NodeFile, Identity, CertificateAuthority), NodeError> {
        let Some(node) = Self::read_node_in(dir)? else {
            return Err(NodeError::Empty {
                path: dir.to_owned(),
            });
        };
        let identity = Identity::load(&Self::identity_of(dir))?;
        // After a crash during a renewal the certificate may already be that of the new node.
        let is_own = identity.peer().metad_id() == Some(node.id);
        let is_renewing = dir.join(RENEWING_FILE).exists();
        if identity.cluster() != node.cluster || !(is_own || is_renewing) {
            return Err(NodeError::Malformed {
                path: dir.join(NODE_FILE),
                reason: format!("its certificate belongs to {}", identity.peer()),
            });
        }
        let key_path = dir.join(CA_KEY_FILE);
        let key = read_authority_key(dir, identity.ca_pem()).map_err(io("read", &key_path))?;
        let authority = CertificateAuthority::from_pem(identity.ca_pem(), &key);
        let authority = authority.map_err(|error| NodeError::Malformed {
            path: key_path,
            reason: format!(
                "{error}; all metads of a cluster have the same key: copy it from another one's data directory. \
                 {WITHOUT_PEERS}"
            ),
        })?;
        Ok((node, identity, authority))
    }

    /// Last known addresses of the other metads; empty if this one never took part in the cluster.
    pub fn peers(&self) -> Result<Vec<String>, NodeError> {
        Self::peers_of(&self.path)
    }

    /// [`Self::peers`] without the lock.
    pub fn peers_of(dir: &Path) -> Result<Vec<String>, NodeError> {
        let peers = durable::load_with_spare(&DiskMedia, &dir.join(PEERS_FILE));
        Ok(peers.map_err(LogError::from)?.unwrap_or_default())
    }

    /// Stores the addresses of the other metads. Only a node that takes part knows them, so it is no longer new.
    pub fn keep_peers(path: &Path, peers: &[String]) -> Result<(), NodeError> {
        let stored = durable::store_with_spare(&DiskMedia, &path.join(PEERS_FILE), &peers);
        stored.map_err(LogError::from)?;
        remove_file(&path.join(NEW_FILE))
    }

    /// Marks log and state as damaged: they are never opened again, even after a crash.
    pub fn begin_renewal(&self, reason: &str) -> Result<(), NodeError> {
        self.write_private(RENEWING_FILE, reason.as_bytes())
    }

    /// Whether a renewal or recovery is in progress.
    pub fn is_renewing(&self) -> bool {
        self.path.join(RENEWING_FILE).exists()
    }

    /// Marks the directory as that of a survivor from which a new cluster is created. It then belongs to no other
    /// cluster.
    pub fn begin_recovery(&self) -> Result<(), NodeError> {
        // An earlier recovery may have left this file, if it was interrupted just before removing it.
        remove_file(&self.recovered())?;
        self.begin_renewal(RECOVERING)
    }

    /// Whether the renewal in progress was begun with this reason.
    #[doc(hidden)]
    pub fn is_renewing_for(&self, reason: &str) -> bool {
        Self::has_mark(&self.path, reason)
    }

    /// Like [`Self::is_renewing_for`], for a directory that is not locked.
    #[doc(hidden)]
    pub fn has_mark(path: &Path, reason: &str) -> bool {
        fs::read_to_string(path.join(RENEWING_FILE)).is_ok_and(|why| why == reason)
    }

    /// Whether the node in this directory has given up its log and state, and knows no peer from which to get them.
    #[doc(hidden)]
    pub fn is_damaged_and_alone(path: &Path) -> Result<bool, NodeError> {
        Ok(path.join(RENEWING_FILE).exists() && Self::peers_of(path)?.is_empty())
    }

    /// Stores the key of a new certificate authority. Until the node has a certificate of that authority, it cannot be
    /// loaded.
    #[doc(hidden)]
    pub fn save_authority_key(&self, key: &Secret) -> Result<(), NodeError> {
        self.write_private(CA_KEY_FILE, key.0.as_bytes())?;
        spare::update(&self.path.join(CA_KEY_FILE));
        Ok(())
    }

    /// Whether a recovery was started and not finished.
    pub fn is_recovering(&self) -> bool {
        self.is_renewing_for(RECOVERING)
    }

    /// Backup of the survivor's data during a recovery. If the file exists it is complete.
    pub fn recovered(&self) -> PathBuf {
        self.path.join(RECOVERED_FILE)
    }

    /// Sets the damaged log and state aside and turns the directory into that of node `new`. Can be repeated after a
    /// crash: nothing is opened before the mark is removed.
    pub fn replace(
        &self,
        old: &NodeFile,
        new: &NodeFile,
        identity: &Identity,
    ) -> Result<(), NodeError> {
        self.set_aside(old)?;
        self.begin_empty()?;
        self.become_node(new, identity)
    }

    /// Moves log, state and snapshots to `damaged/` and removes the addresses of the peers.
    pub fn set_aside(&self, old: &NodeFile) -> Result<(), NodeError> {
        let aside = self.path.join(DAMAGED_DIR);
        let own = aside.join(old.id.to_string());
        if aside.exists() && !own.exists() {
            fs::remove_dir_all(&aside).map_err(io("remove", &aside))?;
        }
        fs::create_dir_all(&own).map_err(io("create", &own))?;
        for name in MEMORY {
            let from = self.path.join(name);
            let to = own.join(name);
            if from.exists() && !to.exists() {
                fs::rename(&from, &to).map_err(io("set aside", &from))?;
            } else if from.exists() {
                fs::remove_dir_all(&from).map_err(io("remove", &from))?;
            }
        }
        // The new node has not taken part yet, so an empty log is correct.
        remove_file(&self.path.join(PEERS_FILE))
    }

    /// Stores the identity of the new node and removes the mark of the renewal or recovery.
    pub fn become_node(&self, new: &NodeFile, identity: &Identity) -> Result<(), NodeError> {
        identity.save(&self.path.join(IDENTITY_DIR))?;
        Self::save_node(&self.path, new)?;
        remove_file(&self.path.join(RENEWING_FILE))?;
        fs::File::open(&self.path)
            .and_then(|dir| dir.sync_all())
            .map_err(io("sync", &self.path))
    }

    /// Directory with the certificate and its key.
    pub fn identity(&self) -> PathBuf {
        Self::identity_of(&self.path)
    }

    /// [`Self::identity`] without the lock.
    pub fn identity_of(dir: &Path) -> PathBuf {
        dir.join(IDENTITY_DIR)
    }

    /// Path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn read_authority_key(dir: &Path, ca_pem: &str) -> std::io::Result<Secret> {
    let is_usable =
        |key: &str| CertificateAuthority::from_pem(ca_pem, &Secret(key.to_owned())).is_ok();
    spare::read_to_string(&dir.join(CA_KEY_FILE), is_usable).map(Secret)
}

/// Removes a file and its spare copy.
fn remove_file(path: &Path) -> Result<(), NodeError> {
    // Most files have none.
    drop(fs::remove_file(spare::path_of(path)));
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io("remove", path)(error)),
        _ => Ok(()),
    }
}

const OWN_NAMES: [&str; 18] = [
    memory_errors::NOTE_FILE,
    repair_notes::NOTE_FILE,
    TIME_FILE,
    "witnessed-time.new",
    USAGE_FILE,
    "lock",
    NEW_FILE,
    "new.new",
    NODE_FILE,
    "node.toml.new",
    IDENTITY_DIR,
    CA_KEY_FILE,
    "ca-key.pem.new",
    "log",
    "state",
    "snapshot",
    // Backups of an earlier node may be here when a cluster is restored.
    "backups",
    DAMAGED_DIR,
];

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// A user who was not root was told to create a new metad in place of an existing metad that the user could not
    /// read.
    #[test]
    fn a_node_that_cannot_be_read_is_not_taken_for_none() {
        let dir = tempfile::tempdir().unwrap();
        let node = dir.path().join(NODE_FILE);
        let empty = DataDir::lock_node(dir.path());
        assert!(matches!(empty, Err(NodeError::Empty { .. })), "{empty:?}");
        // It cannot be read by root either.
        symlink(&node, &node).unwrap();
        let unreadable = DataDir::lock_node(dir.path());
        let Err(NodeError::Io { path, .. }) = unreadable else {
            panic!("{unreadable:?}");
        };
        assert_eq!(path, node);
    }

    /// An only node had lost its `node.toml`. The error advised a bootstrap, which deleted its log, state and key.
    #[test]
    fn a_new_node_sets_aside_the_data_of_a_node_without_its_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        for name in ["log/vote", CA_KEY_FILE] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        DataDir::lock_new(dir.path()).unwrap();
        assert!(!dir.path().join("log").exists());
        let mut kept = fs::read_dir(dir.path().join(DAMAGED_DIR)).unwrap();
        let aside = kept.next().unwrap().unwrap().path();
        for name in ["log/vote", CA_KEY_FILE] {
            assert_eq!(fs::read_to_string(aside.join(name)).unwrap(), name);
        }
    }

    /// On a disk remounted read-only, the error asked to stop a process that did not exist.
    #[test]
    fn only_who_is_locked_out_is_told_of_another_process() {
        let dir = tempfile::tempdir().unwrap();
        let held = DataDir::lock(dir.path()).unwrap();
        let second = DataDir::lock(dir.path());
        assert!(matches!(second, Err(NodeError::InUse { .. })), "{second:?}");
        drop(held);
        fs::remove_file(dir.path().join("lock")).unwrap();
        fs::create_dir(dir.path().join("lock")).unwrap();
        let no_lock = DataDir::lock(dir.path());
        assert!(matches!(no_lock, Err(NodeError::Io { .. })), "{no_lock:?}");
    }
}
