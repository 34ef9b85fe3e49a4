//! Backups of the replicated state: complete snapshots in separate files, verified after they are written.
//!
//! ```text
//! DATA/backups/{ms since the epoch:020}.backup   a full backup, 0600
//! DATA/backups/{ms:020}-{ms of the base:020}.changes   what differs from a full backup
//! DATA/backups/wanted   requests a backup now     renamed to `refused`, with the reason, if it fails
//! FILE (a copy elsewhere)  +  FILE.ca-key.pem (0600)
//! ```
//!
//! Without the key of the certificate authority, a restored cluster could admit nobody.
//!
//! The format is that of a snapshot (`state_machine/snapshot.rs`): header, rows, hash. If a backup has less than half
//! the rows of the previous one, an error is logged, the status warns, and no older backup is removed.

mod changes;

pub(crate) use changes::full_backup;
pub use changes::full_backup_with_key;

use crate::node::NodeError;
use crate::node::datadir::DataDir;
use crate::raft::StoredMembership;
use crate::state::State;
use crate::state::kv::MemoryKv;
use crate::state::row::Table;
use crate::state_machine::{StateMachine, StateMachineError, snapshot};
use changes::{BASE_BYTES_MIN, CHANGES_EXTENSION};
use qsfs_disk::atomic_file::give_to_directory_owner;
use qsfs_disk::media::DiskMedia;
use qsfs_proto::api::Secret;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::clock;
use qsfs_proto::ticks::next_idle_tick;
use qsfs_zstor::id::ClusterId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Maximum number of backups that a node keeps, apart from the base of the oldest one.
pub const KEPT: usize = 24;
/// Time between two backups.
pub const INTERVAL: Duration = Duration::from_secs(3_600);
/// Longest wait for a running node to write a backup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// File in the backup directory that requests a backup.
const REQUEST: &str = "wanted";
/// File in the backup directory with the reason why a request failed.
const REFUSED: &str = "refused";
/// Bytes reserved in the request file for the reason of a failure, because the disk may be full by then.
const REASON_BYTES: usize = 1_024;
const EXTENSION: &str = "backup";

/// Bytes that precede each row in a snapshot file. `FRAME_BYTES` counts the fixed fields at the start and end of the
/// file.
const ROW_HEAD_BYTES: usize = 8;
const FRAME_BYTES: usize = 16 + 12 + 32;

/// State of a node's backups, as it reports it to the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct BackupState {
    /// Start of the newest verified backup, ms since the epoch; 0 if there is none.
    pub newest_ms: u64,
    /// Why the last attempt failed; empty if it succeeded.
    pub problem: String,
    /// The row counts of the previous and the newest backup. Set only if the newest has less than half as many rows.
    pub shrunk: Option<(u64, u64)>,
}

/// Summary of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupFacts {
    /// File of the backup.
    pub path: PathBuf,
    /// Cluster of the backup.
    pub cluster: ClusterId,
    /// Index of the newest log entry in it.
    pub applied: u64,
    /// Term of that entry.
    pub term: u64,
    /// Log time of that entry, ms since the epoch.
    pub time_ms: u64,
    /// Number of rows.
    pub rows: u64,
    /// Number of encoding records.
    pub records: u64,
    /// Number of volumes.
    pub volumes: u64,
}

/// A backup that was read and verified completely.
pub(crate) struct VerifiedBackup {
    pub(crate) facts: BackupFacts,
    /// Ids and addresses of the voters.
    pub(crate) voters: BTreeMap<u64, String>,
    ca_pem: String,
    /// The rows that exist once, the members and the backends.
    setup: MemoryKv,
}

/// Verifies a backup and returns its summary.
pub fn verify(path: &Path) -> Result<BackupFacts, NodeError> {
    read(path).map(|whole| whole.facts)
}

/// Works like [`verify`], and also checks that the key of the certificate authority is next to the backup: both are
/// needed to restore a cluster.
pub fn verify_with_key(path: &Path) -> Result<BackupFacts, NodeError> {
    read_with_key(path).map(|(whole, _)| whole.facts)
}

pub(crate) fn read_with_key(
    path: &Path,
) -> Result<(VerifiedBackup, CertificateAuthority), NodeError> {
    let whole = read(path)?;
    let key_path = key_path(path);
    let unusable = |problem: String| NodeError::Malformed {
        path: key_path.clone(),
        reason: format!(
            "{problem}; without the key of the certificate authority no cluster can be restored from this backup: \
             copy DATA/ca-key.pem of any metad of cluster {} there. The keys of replaced authorities are in \
             DATA/backups",
            whole.facts.cluster
        ),
    };
    let key = fs::read_to_string(&key_path).map_err(|error| unusable(error.to_string()))?;
    let authority = CertificateAuthority::from_pem(&whole.ca_pem, &Secret(key))
        .map_err(|error| unusable(error.to_string()))?;
    Ok((whole, authority))
}

pub(crate) fn read(path: &Path) -> Result<VerifiedBackup, NodeError> {
    let mut rows = 0;
    let mut records = 0;
    let mut volumes = 0;
    let mut row_bytes = 0;
    let mut setup = MemoryKv::default();
    let meta = snapshot::read_rows(&DiskMedia, path, |batch| {
        for (key, value) in batch.iter() {
            let of = |table: Table| u64::from(key.first() == Some(&(table as u8)));
            rows += 1;
            records += of(Table::Record);
            volumes += of(Table::Volume);
            row_bytes += (ROW_HEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len)) as u64;
        }
        let tables = [Table::Single, Table::Member, Table::Backend].map(|table| table as u8);
        let is_setup = |key: &[u8]| key.first().is_some_and(|table| tables.contains(table));
        setup.commit(batch.into_iter().filter(|(key, _)| is_setup(key)));
        Ok(())
    })?;
    let damaged = |reason: String| StateMachineError::Snapshot {
        path: path.to_owned(),
        reason,
    };
    let head = postcard::to_vec(&meta).expect("plain data types always encode");
    let length = (FRAME_BYTES + head.len()) as u64 + row_bytes;
    let found = fs::metadata(path).map_err(io("measure", path))?.len();
    if found > length {
        let text = format!("{} bytes follow its end", found - length);
        return Err(damaged(text).into());
    }
    let state = State::new(&setup);
    let cluster = state.cluster().map_err(StateMachineError::from)?;
    let cluster = cluster.ok_or_else(|| damaged("it belongs to no cluster".into()))?;
    let (applied, term) = meta
        .last_log_id
        .map_or((0, 0), |id| (id.index, id.leader_id.term));
    Ok(VerifiedBackup {
        facts: BackupFacts {
            path: path.to_owned(),
            cluster: cluster.id,
            applied,
            term,
            time_ms: state.log_time_ms().map_err(StateMachineError::from)?,
            rows,
            records,
            volumes,
        },
        voters: voters(&meta.last_membership),
        ca_pem: cluster.ca_pem,
        setup,
    })
}

/// Ids and addresses of the voters in a membership.
pub(crate) fn voters(membership: &StoredMembership) -> BTreeMap<u64, String> {
    let ids: BTreeSet<u64> = membership.voter_ids().collect();
    let nodes = membership.nodes().filter(|(id, _)| ids.contains(id));
    nodes.map(|(id, node)| (*id, node.addr.clone())).collect()
}

fn io(step: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> NodeError {
    let path = path.to_owned();
    move |source| NodeError::Io { step, path, source }
}

fn folder(data: &Path) -> PathBuf {
    data.join("backups")
}

/// Reads the identity of the cluster, its members and its backends from a backup.
#[doc(hidden)]
pub fn setup_of(path: &Path) -> Result<State<MemoryKv>, NodeError> {
    Ok(State::new(read(path)?.setup))
}

/// Saves the key of an authority that is being replaced, because the backups of its time need it.
pub(crate) fn keep_former_key(data: &Path, former: &CertificateAuthority) -> Result<(), NodeError> {
    let dir = folder(data);
    if !dir.exists() {
        return Ok(());
    }
    let path = key_path(&dir.join(former.facts().short_name()));
    qsfs_proto::identity::write_private(&path, former.key_pem().0.as_bytes())
        .map_err(io("write", &path))
}

/// The full backups in a data directory, oldest first.
pub fn kept(data: &Path) -> Result<Vec<PathBuf>, NodeError> {
    listed(&folder(data), &[EXTENSION])
}

/// Like [`kept`], with the files of changes, for which [`full_backup`] gives a backup.
pub(crate) fn all_kept(data: &Path) -> Result<Vec<PathBuf>, NodeError> {
    listed(&folder(data), &[EXTENSION, CHANGES_EXTENSION])
}

/// Returns the files of changes in a data directory, oldest first.
pub(crate) fn kept_changes(data: &Path) -> Result<Vec<PathBuf>, NodeError> {
    listed(&folder(data), &[CHANGES_EXTENSION])
}

fn listed(dir: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>, NodeError> {
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let mut found: Vec<_> = fs::read_dir(dir)
        .map_err(io("list", dir))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| (extensions.iter()).any(|one| path.extension().is_some_and(|e| e == *one)))
        .collect();
    found.sort();
    Ok(found)
}

/// Writes and verifies a backup of a running node, and removes the oldest ones beyond [`KEPT`]. It may have only the
/// changes if `base_bytes_min` is given.
fn write_at(
    machine: &StateMachine,
    data: &Path,
    now_ms: u64,
    base_bytes_min: Option<u64>,
) -> Result<(PathBuf, Shrunk), NodeError> {
    let dir = folder(data);
    fs::create_dir_all(&dir).map_err(io("create", &dir))?;
    remove_unfinished(&dir)?;
    let path_at = |time_ms: u64| dir.join(format!("{time_ms:020}.{EXTENSION}"));
    // Backups that a wrong clock has dated in the future would count as the newest, and push the right ones out.
    let misdated = all_kept(data)?
        .into_iter()
        .rev()
        .take_while(|old| started_ms(old) > now_ms);
    for (old, earlier_ms) in misdated.zip(1..) {
        match changes::base_of(&old) {
            Some(_) => fs::remove_file(&old).map_err(io("remove", &old))?,
            None => fs::rename(&old, path_at(now_ms.saturating_sub(earlier_ms)))
                .map_err(io("rename", &old))?,
        }
    }
    let changes = base_bytes_min.map(|least| changes::write(machine, &dir, now_ms, least));
    let (path, shrunk) = match changes.transpose()?.flatten() {
        Some(path) => (path, None),
        None => (
            path_at(now_ms),
            write_full(machine, data, &path_at(now_ms))?,
        ),
    };
    if shrunk.is_none() {
        let mut old = all_kept(data)?;
        let newest = old.split_off(old.len().saturating_sub(KEPT));
        let bases = BTreeSet::from_iter(newest.iter().filter_map(|one| changes::base_of(one)));
        for old in old.iter().filter(|old| !bases.contains(*old)) {
            fs::remove_file(old).map_err(io("remove", old))?;
        }
    }
    Ok((path, shrunk))
}

fn write_full(machine: &StateMachine, data: &Path, path: &Path) -> Result<Shrunk, NodeError> {
    let before = kept(data)?.pop();
    let part = path.with_extension("part");
    machine.copy_to(&part)?;
    fs::set_permissions(&part, fs::Permissions::from_mode(0o600)).map_err(io("protect", &part))?;
    let rows = verify(&part)?.rows;
    fs::rename(&part, path).map_err(io("rename", &part))?;
    sync_parent(path)?;
    let before = before.and_then(|last| verify(&last).ok());
    let Some(before) = before.filter(|last| rows < last.rows / 2) else {
        return Ok(None);
    };
    tracing::error!(
        rows, before = before.rows, path = %path.display(),
        "the newest backup of the metadata has less than half the rows of the previous one: older backups are kept; \
         find the reason before you continue"
    );
    Ok(Some((before.rows, rows)))
}

/// The row counts of the previous and the newest backup. Set only if the newest has less than half as many rows.
type Shrunk = Option<(u64, u64)>;

/// Start of a backup, from its file name.
fn started_ms(path: &Path) -> u64 {
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    stem.and_then(|stem| stem.split('-').next()?.parse().ok())
        .unwrap_or(0)
}

/// Removes files left by a crash during a backup.
fn remove_unfinished(dir: &Path) -> Result<(), NodeError> {
    let entries = fs::read_dir(dir).map_err(io("list", dir))?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    for path in paths.filter(|path| path.extension().is_some_and(|e| e == "part")) {
        fs::remove_file(&path).map_err(io("remove", &path))?;
    }
    Ok(())
}

fn sync_dir(dir: &Path) -> Result<(), NodeError> {
    fs::File::open(dir)
        .and_then(|handle| handle.sync_all())
        .map_err(io("sync", dir))
}

/// Writes backups of a running node, every [`INTERVAL`] and on request, until `stop`.
pub(crate) async fn run(
    machine: StateMachine,
    data: PathBuf,
    tell: impl Fn(BackupState, DiskRoom),
    stop: CancellationToken,
) {
    let mut due = Instant::now() + INTERVAL;
    let mut state = BackupState {
        newest_ms: all_kept(&data).map_or(0, |kept| kept.last().map_or(0, |path| started_ms(path))),
        ..BackupState::default()
    };
    loop {
        tell(state.clone(), disk_room(&data));
        let before_ms = clock::now_ms();
        tokio::select! {
            () = next_idle_tick() => {}
            () = stop.cancelled() => return,
        }
        let request = folder(&data).join(REQUEST);
        // After the clock was set forward, as from 1970, all backups look old.
        let has_jumped = clock::now_ms().saturating_sub(before_ms) > clock::millis(INTERVAL);
        if Instant::now() < due && !request.exists() && !has_jumped {
            continue;
        }
        due = Instant::now() + INTERVAL;
        let machine = machine.clone();
        let data = data.clone();
        // A requested backup is copied elsewhere, so it is a full one.
        let is_requested = request.exists();
        let base_bytes_min = (!is_requested).then_some(BASE_BYTES_MIN);
        let write = move || write_at(&machine, &data, clock::now_ms(), base_bytes_min);
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok((path, shrunk))) => {
                tracing::info!(path = %path.display(), "backup written");
                state = BackupState {
                    newest_ms: started_ms(&path),
                    problem: String::new(),
                    shrunk,
                };
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "the backup failed");
                state.problem = error.to_string();
                // There may be no request. If the reason cannot be written, the requester is referred to the log.
                drop(report_refusal(&request, &state.problem));
            }
            Err(_) => return,
        }
        if is_requested
            && let Err(error) = fs::remove_file(&request)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::error!(%error, "cannot remove the request for a backup");
        }
    }
}

/// Free and total bytes of the disk of a data directory; 0 if unknown.
pub(crate) type DiskRoom = (u64, u64);

fn disk_room(data: &Path) -> DiskRoom {
    nix::sys::statvfs::statvfs(data).map_or((0, 0), |disk| {
        let block = disk.fragment_size();
        (disk.blocks_available() * block, disk.blocks() * block)
    })
}

/// Path of the certificate authority's key that belongs to a backup.
pub fn key_path(backup: &Path) -> PathBuf {
    let mut name = backup.as_os_str().to_owned();
    name.push(".ca-key.pem");
    PathBuf::from(name)
}

/// Writes the reason of a failure into the request file and renames it to [`REFUSED`].
fn report_refusal(request: &Path, reason: &str) -> std::io::Result<()> {
    let mut text = reason.as_bytes().to_vec();
    text.resize(REASON_BYTES, b' ');
    let file = fs::OpenOptions::new().write(true).open(request)?;
    file.write_all_at(&text, 0)?;
    fs::rename(request, request.with_file_name(REFUSED))
}

/// Requests a backup from the node that runs on `data`, and copies it to `to` with the certificate authority's key.
pub async fn take(data: &Path, to: &Path) -> Result<BackupFacts, NodeError> {
    if to.exists() {
        let text = format!("{} exists already: name another file", to.display());
        return Err(NodeError::Option(text));
    }
    DataDir::read(data)?;
    if !DataDir::is_in_use(data)? {
        let data = data.display();
        return Err(NodeError::Option(format!(
            "no metad runs on {data}, and only a running one writes backups: start it (`systemctl start qsfs-metad`, \
             or `qsfs metad serve --data {data}`), or take the backup on the machine of another one"
        )));
    }
    // Copy the key first: if the target is not writable, we fail before the node makes a backup.
    let key = key_path(to);
    copy_private(&data.join("ca-key.pem"), &key)?;
    let taken = match request_one(data).await {
        Ok(newest) => copy_private(&newest, to).and_then(|()| verify_with_key(to)),
        Err(error) => Err(error),
    };
    if taken.is_err() {
        drop(fs::remove_file(&key));
    }
    taken
}

/// Requests a backup and returns its path.
async fn request_one(data: &Path) -> Result<PathBuf, NodeError> {
    let dir = folder(data);
    fs::create_dir_all(&dir).map_err(io("create", &dir))?;
    // This may be root, while the node runs as another user.
    give_to_directory_owner(&dir).map_err(io("change the owner of", &dir))?;
    let before = kept(data)?;
    let request = dir.join(REQUEST);
    let refused = dir.join(REFUSED);
    drop(fs::remove_file(&refused));
    fs::write(&request, [b' '; REASON_BYTES]).map_err(io("write", &request))?;
    // The node may have answered already, and removed the request.
    drop(give_to_directory_owner(&request));
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    while request.exists() {
        if Instant::now() > deadline {
            drop(fs::remove_file(&request));
            return Err(NodeError::Option(format!(
                "the metad on {} wrote no backup within {REQUEST_TIMEOUT:?}: check its log",
                data.display()
            )));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let written = kept(data)?.into_iter().rfind(|path| !before.contains(path));
    written.ok_or_else(|| {
        let reason = fs::read(&refused).unwrap_or_default();
        let reason = String::from_utf8_lossy(&reason);
        let reason = match reason.trim() {
            "" => "check its log",
            reason => reason,
        };
        drop(fs::remove_file(&refused));
        let data = data.display();
        NodeError::Option(format!(
            "the metad on {data} could write no backup: {reason}"
        ))
    })
}

/// Copies a file durably, readable only by its owner.
pub(crate) fn copy_private(from: &Path, to: &Path) -> Result<(), NodeError> {
    let mut input = fs::File::open(from).map_err(io("open", from))?;
    let mut output = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(to)
        .map_err(io("create", to))?;
    let copied = std::io::copy(&mut input, &mut output).and_then(|_| output.sync_all());
    if let Err(error) = copied {
        drop(fs::remove_file(to));
        return Err(io("write", to)(error));
    }
    sync_parent(to)
}

/// Syncs the directory of a new file, which makes its name durable.
pub(crate) fn sync_parent(of: &Path) -> Result<(), NodeError> {
    let parent = of.parent().filter(|dir| !dir.as_os_str().is_empty());
    sync_dir(parent.unwrap_or(Path::new(".")))
}
