//! Hosted backends: each is a directory with a namespace of the storage engine and a marker file that identifies the
//! backend.
//!
//! ```text
//! DIR/qsfs-backend.toml     cluster, location, node, namespace; it has a spare copy
//! DIR/qsfs-rejoin.toml      the key of the disk, and the delay of deletions
//! DIR/README.txt            what this is, for a stranger
//! DIR/qsfs-format.md        how a program can read it
//! DIR/pieces/               files of the storage engine
//! DIR/tails/                copies of the tails of volumes, unless they are on an SSD
//! DIR/qsfs-label            the label of the cluster, encrypted
//! DIR/qsfs-label.until-*    labels that were replaced within the delay of deletions
//! DIR/qsfs-position         how far the metadata had come when the disk last got shards
//! DIR/qsfs-probe            tests whether the disk accepts writes
//! ```
//!
//! The usual health check only opens files, which the kernel answers from memory, so that an idle disk can spin down.
//! That fails if the filesystem is unmounted, read-only or shut down. A synced write tests the disk itself: rarely, and
//! after every error of the disk.
//!
//! Invariant: only `join` and `backend attach` create directories and namespaces. If the directory of a registered
//! backend is missing, the backend is unhealthy. It is never created again: an empty backend would answer that its
//! pieces do not exist.

use crate::AgentError;
use crate::backends::disk_history::DiskHistory;
use crate::backends::notes::{self, BackendNotes};
use crate::backends::position::DiskPosition;
use crate::backends::problem::{BackendProblem, MarkerError};
use crate::backends::store::{
    BackendStore, BackendStoreError, DamagedPiece, StoredKey, StoredKeyPage,
};
use crate::backends::tails::{BackendTails, SegmentKey};
use crate::backends::{BackendUsage, HealthProbe, growth};
use crate::config::{AgentConfig, HostedConfig, LOST_AND_FOUND};
use crate::maintenance::{self, MaintenanceTime};
use async_trait::async_trait;
use bytes::Bytes;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::fstatat;
use parking_lot::{Mutex, RwLock};
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::internal::OwnerGuard;
use qsfs_disk::spare;
use qsfs_proto::api::Secret;
use qsfs_proto::backoff::Backoff;
use qsfs_proto::internal::{AbsentTails, DiskCondition};
use qsfs_tail::protocol::ReplicaError;
use qsfs_zdb::engine::{Engine, EngineError, Mode, Namespace, NamespaceOptions, NamespaceSettings};
use qsfs_zstor::id::{ClusterId, LocationName, NodeName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The file in the directory of a backend that identifies it.
pub const MARKER_FILE: &str = "qsfs-backend.toml";
/// What is left if the process is killed while it writes the first marker.
const UNFINISHED_MARKER_FILE: &str = "qsfs-backend.toml.new";
/// The directory of a backend that has the files of the storage engine.
pub const PIECES_DIR: &str = "pieces";
/// The directory of a backend that has the copies of tails.
pub const TAILS_DIR: &str = "tails";
/// Number of keys in one page of a scan.
const SCAN_KEYS: usize = 1_000;
/// First and longest pause between two attempts to reopen a backend whose disk failed.
const REOPEN_PAUSE_MIN: Duration = Duration::from_secs(1);
const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time between two write tests of a healthy disk.
const WRITE_PAUSE: Duration = Duration::from_secs(30);
/// Time without changes of a backend after which a write test goes to the disk itself, and wakes it.
const REST_MAX: Duration = Duration::from_secs(6 * 3_600);
/// A disk that keeps a read or a sync waiting for this long counts as failed until it answers.
const HANGS_AFTER: Duration = Duration::from_secs(15);
/// A backend may take this long to open, and so much longer for each GiB of its size. That is three times what a hard
/// disk needs. A disk that takes even longer probably hangs.
const START_MAX: Duration = Duration::from_secs(600);
const START_MS_PER_GIB: u64 = 300;
/// Time between two attempts to write the notes of a backend. Each attempt wakes the disk.
const NOTES_PAUSE: Duration = Duration::from_secs(3_600);
/// File for write tests in the directory of the backend.
const PROBE_FILE: &str = "qsfs-probe";

/// Content of the marker file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackendMarker {
    /// The cluster that the backend belongs to.
    pub cluster: ClusterId,
    /// The location of its agent.
    pub location: LocationName,
    /// The name of its agent.
    pub node: NodeName,
    /// The namespace of its pieces, which is unique in the cluster.
    pub namespace: String,
}

impl BackendMarker {
    pub(super) fn of(config: &AgentConfig, backend: &HostedConfig) -> Self {
        Self {
            cluster: config.cluster,
            location: config.location.clone(),
            node: config.node.clone(),
            namespace: backend.namespace.clone(),
        }
    }

    pub(super) fn write(&self, dir: &Path) -> Result<(), AgentError> {
        let text = toml::to_string(self).expect("a marker is a plain table");
        Ok(atomic_file::replace(
            &dir.join(MARKER_FILE),
            text.as_bytes(),
            FileMode::Private,
        )?)
    }

    /// Reads the marker of a disk that may belong to somebody else. It writes only to repair a marker.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>, MarkerError> {
        Self::parse(fs::read_to_string(dir.join(MARKER_FILE)))
            .or_else(|_| Self::read_with_spare(dir))
    }

    /// Reads the marker, and keeps its spare copy, from which a bad sector is repaired.
    fn read_with_spare(dir: &Path) -> Result<Option<Self>, MarkerError> {
        let is_usable = |text: &str| toml::from_str::<Self>(text).is_ok();
        Self::parse(spare::read_to_string(&dir.join(MARKER_FILE), is_usable))
    }

    fn parse(text: io::Result<String>) -> Result<Option<Self>, MarkerError> {
        match text {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(Some(toml::from_str(&text?)?)),
        }
    }
}

/// Identifies a version of the marker file without reading it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct MarkerStamp {
    device: u64,
    inode: u64,
    changed: (i64, i64),
}

impl MarkerStamp {
    fn of(dir: &Path) -> io::Result<Self> {
        // On a filesystem that has shut down, `open` fails, whereas `stat` may succeed.
        let file = fs::File::open(dir.join(MARKER_FILE))?.metadata()?;
        Ok(Self {
            device: file.dev(),
            inode: file.ino(),
            changed: (file.ctime(), file.ctime_nsec()),
        })
    }
}

/// Whether a directory is missing, or has nothing that a new backend would have to respect.
pub fn is_vacant(dir: &Path) -> io::Result<bool> {
    let mut entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        other => other?,
    };
    let is_negligible = |entry: fs::DirEntry| {
        let name = entry.file_name();
        name == LOST_AND_FOUND
            || name == UNFINISHED_MARKER_FILE
            || name == notes::FORMAT_FILE
            || notes::is_own_readme(&entry.path())
    };
    Ok(entries.all(|entry| entry.is_ok_and(is_negligible)))
}

/// Creates the directory, its marker and its namespace, as far as they do not exist.
pub(crate) fn create(
    engine: &Engine,
    config: &AgentConfig,
    backend: &HostedConfig,
) -> Result<(), AgentError> {
    let dir = &backend.dir;
    fs::create_dir_all(dir).map_err(AgentError::io("create directory", dir))?;
    BackendMarker::of(config, backend).write(dir)?;
    let options = NamespaceOptions {
        settings: NamespaceSettings {
            mode: Mode::User,
            maxsize_bytes: backend.capacity_bytes,
            password: Some(backend.password.0.clone()),
            public: false,
            ..NamespaceSettings::default()
        },
        replace_settings: true,
        ..NamespaceOptions::new(&backend.namespace, dir.join(PIECES_DIR))
    };
    engine
        .add_namespace(options)
        .map_err(|error| AgentError::Backend {
            path: dir.clone(),
            reason: error.to_string(),
        })?;
    Ok(())
}

/// Creates the probe file, but only beside the marker. Both files are opened through one handle of the directory.
/// Otherwise the probe could land on the bare mount point if the disk is unmounted in between.
fn create_probe_file(dir: &Path) -> io::Result<fs::File> {
    let dir = fs::File::open(dir)?;
    fstatat(&dir, MARKER_FILE, AtFlags::empty())?;
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_TRUNC | OFlag::O_CLOEXEC;
    let mode = nix::sys::stat::Mode::from_bits_truncate(0o666);
    Ok(openat(&dir, PROBE_FILE, flags, mode)?.into())
}

/// A hosted backend. Its namespace is open while the directory exists and the disk works, and is reopened when they
/// return: a disk may be mounted after the agent has started, or unmounted while it is running.
pub(crate) struct HostedBackend {
    engine: Arc<Engine>,
    marker: BackendMarker,
    dir: PathBuf,
    /// The directories of all hosted backends of the agent, by their namespaces.
    places: Mutex<BTreeMap<String, PathBuf>>,
    /// The size of the filesystem when the backend was last looked at, or 0.
    filesystem_bytes: AtomicU64,
    /// The open namespace, or the reason why it is closed.
    opened: RwLock<Result<Arc<Namespace>, BackendProblem>>,
    /// The copies of tails. They are open while the namespace is open.
    tails: RwLock<Result<Arc<BackendTails>, ReplicaError>>,
    /// The directory outside of this disk that should get new tails.
    tails_dir: Mutex<Option<PathBuf>>,
    /// Locked while the tails are given that directory.
    placing_tails: Mutex<()>,
    maintenance_at: Mutex<Option<MaintenanceTime>>,
    /// Locked during a check. A failing disk may block the check forever; the lock keeps further heartbeats from
    /// blocking more threads.
    disk: Mutex<DiskChecks>,
    /// The marker file when it last had the right content.
    verified_marker: Mutex<Option<MarkerStamp>>,
    history: Mutex<DiskHistory>,
    /// Until when the first attempt to open the namespace counts as the start of the backend.
    starts_until: Instant,
    /// The password and the capacity, which the namespace gets when it is opened. A disk that was taken over may have
    /// others.
    settings: Mutex<(Secret, u64)>,
    /// What the notes on the disk should say.
    notes: Mutex<BackendNotes>,
    /// When to try again to write the notes. It is locked while they are written.
    notes_due: Mutex<Option<Instant>>,
    /// The key of the disk, once it is known to be stored there.
    key: Mutex<Option<Secret>>,
    /// Set while the namespace is open, for the case that root runs the agent of another user.
    owner: Mutex<OwnerGuard>,
    pub(crate) position: Arc<DiskPosition>,
}

/// Schedule of the attempts to reopen the namespace and of the write tests.
struct DiskChecks {
    /// Earliest time of the next attempt to reopen the namespace.
    reopen_at: Instant,
    /// Pauses between the attempts to reopen the namespace.
    backoff: Backoff,
    /// Time of the next write test.
    write_at: Instant,
    /// Error of the last write test.
    write_error: Option<BackendProblem>,
    /// Whether no write test has run yet.
    is_untested: bool,
    /// Whether the disk has returned an error since it last passed a synced write test.
    is_in_doubt: bool,
    /// The used bytes at the last check. They change only after a durable write.
    used_bytes: u64,
    /// When the disk itself last accepted a write.
    synced_at: Instant,
}

impl HostedBackend {
    /// A registered backend. It is closed until [`Self::check`] opens it.
    pub(crate) fn new(engine: &Arc<Engine>, config: &AgentConfig, backend: &HostedConfig) -> Self {
        Self {
            engine: Arc::clone(engine),
            marker: BackendMarker::of(config, backend),
            dir: backend.dir.clone(),
            places: Mutex::new(places(config)),
            filesystem_bytes: AtomicU64::new(0),
            tails: RwLock::new(Err(ReplicaError::Unknown)),
            tails_dir: Mutex::new(config.tails_of(backend)),
            placing_tails: Mutex::default(),
            maintenance_at: Mutex::new(config.maintenance_at),
            opened: RwLock::new(Err(BackendProblem::NotOpened)),
            disk: Mutex::new(DiskChecks {
                reopen_at: Instant::now(),
                backoff: Backoff::new(REOPEN_PAUSE_MIN, REOPEN_PAUSE_MAX),
                write_at: Instant::now(),
                write_error: None,
                is_untested: true,
                is_in_doubt: false,
                used_bytes: 0,
                synced_at: Instant::now(),
            }),
            verified_marker: Mutex::new(None),
            history: Mutex::default(),
            starts_until: Instant::now()
                + START_MAX
                + Duration::from_millis((backend.capacity_bytes >> 30) * START_MS_PER_GIB),
            settings: Mutex::new((backend.password.clone(), backend.capacity_bytes)),
            notes: Mutex::new(BackendNotes::of(config, backend)),
            notes_due: Mutex::new(None),
            key: Mutex::new(None),
            owner: Mutex::default(),
            position: Arc::new(DiskPosition::new(&backend.dir)),
        }
    }

    /// Follows a change of the agent's configuration. The disk is written in the background, because it may hang.
    pub(crate) fn reconfigure(self: Arc<Self>, config: &AgentConfig, backend: &HostedConfig) {
        *self.settings.lock() = (backend.password.clone(), backend.capacity_bytes);
        *self.places.lock() = places(config);
        *self.maintenance_at.lock() = config.maintenance_at;
        *self.tails_dir.lock() = config.tails_of(backend);
        let notes = BackendNotes::of(config, backend);
        let has_new_notes = std::mem::replace(&mut *self.notes.lock(), notes.clone()) != notes;
        std::thread::spawn(move || {
            self.place_tails();
            if has_new_notes && self.check_marker().is_ok() {
                self.write_notes();
            }
        });
    }

    fn place_tails(&self) {
        let _placing = self.placing_tails.lock();
        let wanted = self.tails_dir.lock().clone();
        if let Ok(tails) = self.tails() {
            tails.configure(wanted);
        }
    }

    /// See [`BackendTails::forget_unused`]. Blocks on I/O.
    pub(crate) fn forget_tail_places(&self, expected: &[SegmentKey]) -> std::io::Result<()> {
        let _placing = self.placing_tails.lock();
        self.tails()
            .map_or(Ok(()), |tails| tails.forget_unused(expected))
    }

    /// The size of the filesystem when the backend was last healthy, or 0. It reads no disk.
    pub(crate) fn filesystem_bytes(&self) -> u64 {
        self.filesystem_bytes.load(Ordering::Relaxed)
    }

    /// The key of the disk. It is `None` until the key was read from the disk or stored there.
    pub(crate) fn key(&self) -> Option<Secret> {
        self.key.lock().clone()
    }

    fn write_notes(&self) {
        let mut due = self.notes_due.lock();
        let notes = self.notes.lock().clone();
        *due = match notes.write(&self.dir) {
            Ok(key) => {
                *self.key.lock() = Some(key);
                None
            }
            Err(error) => {
                tracing::warn!(
                    dir = %self.dir.display(),
                    %error,
                    "cannot store the key and the delay of deletions on the disk; the backend works without them"
                );
                Some(Instant::now() + NOTES_PAUSE)
            }
        };
    }

    /// Returns the usage of a healthy backend. Closes the namespace when the disk fails and reopens it when the disk
    /// works again. Blocks as long as the disk does not respond.
    pub(crate) fn check(&self) -> Result<BackendUsage, BackendProblem> {
        let Some(mut disk) = self.disk.try_lock() else {
            let is_first = matches!(*self.opened.read(), Err(BackendProblem::NotOpened));
            return Err(match is_first && Instant::now() < self.starts_until {
                true => BackendProblem::Starting,
                false => BackendProblem::DiskBusy,
            });
        };
        let opened = self.opened.read().clone();
        if let Ok(namespace) = &opened {
            self.note_disk_events(&mut disk, namespace);
        }
        let marker = self.check_marker();
        if opened
            .as_ref()
            .is_ok_and(|namespace| namespace.longest_disk_wait() > HANGS_AFTER)
        {
            return Err(BackendProblem::DiskBusy);
        }
        let problem = match (marker, &opened) {
            (Err(missing), _) => {
                // Open files would prevent the disk from being unmounted.
                self.close(&missing);
                self.position.forget();
                return Err(missing);
            }
            (Ok(()), Err(closed)) => closed.clone(),
            (Ok(()), Ok(namespace)) => match usage(namespace) {
                Ok(usage) => return self.check_writes(&mut disk, usage).map(|()| usage),
                // The agent is shutting down.
                Err(EngineError::Closed) => return Err(EngineError::Closed.into()),
                Err(error) => error.into(),
            },
        };
        if Instant::now() < disk.reopen_at {
            return Err(problem);
        }
        disk.reopen_at = Instant::now() + disk.backoff.next_pause();
        // While the disk accepts no writes, the namespace stays open, so that its pieces can still be read.
        if opened.is_ok() && self.try_write(true).is_err() {
            return Err(problem);
        }
        drop(opened);
        self.close(&problem);
        // A metadata node that starts waits for this, and the index of a large disk takes minutes.
        self.position.load();
        let reopened = self.open();
        let usage = reopened
            .as_ref()
            .map_err(Clone::clone)
            .and_then(|namespace| Ok(usage(namespace)?));
        if reopened.is_ok() {
            let tails = BackendTails::open(&self.dir);
            *self.tails.write() = tails.map(Arc::new);
            self.place_tails();
            *self.owner.lock() = OwnerGuard::beside(&self.dir.join(MARKER_FILE));
            self.write_notes();
        }
        *self.opened.write() = reopened;
        usage
    }

    /// Adds what the engine has seen of the disk to its history. An error makes a write test due at once.
    fn note_disk_events(&self, disk: &mut DiskChecks, namespace: &Namespace) {
        let events = namespace.take_disk_events();
        let now = Instant::now();
        let mut history = self.history.lock();
        history.note_requests(&events.request_times, now);
        if let Some(error) = events.error {
            history.note_error(error, now);
            disk.is_in_doubt = true;
            disk.write_at = now;
        }
    }

    /// Tests periodically whether the disk accepts writes. A disk may become read-only after an error, and the engine
    /// notices only when it has something to write.
    fn check_writes(
        &self,
        disk: &mut DiskChecks,
        usage: BackendUsage,
    ) -> Result<(), BackendProblem> {
        if std::mem::replace(&mut disk.used_bytes, usage.used_bytes) != usage.used_bytes {
            disk.synced_at = Instant::now();
        }
        if Instant::now() >= disk.write_at {
            disk.write_error = self.test_write(disk).err();
            let pause = match disk.write_error {
                Some(_) => REOPEN_PAUSE_MIN,
                None => WRITE_PAUSE,
            };
            disk.write_at = Instant::now() + pause;
        }
        if let Some(error) = &disk.write_error {
            return Err(error.clone());
        }
        self.history.lock().note_healthy();
        let filesystem_bytes = growth::filesystem_bytes(&self.dir).unwrap_or(0);
        self.filesystem_bytes
            .store(filesystem_bytes, Ordering::Relaxed);
        let notes_due = self.notes_due.try_lock().and_then(|due| *due);
        if notes_due.is_some_and(|due| due <= Instant::now()) {
            self.write_notes();
        }
        if disk.reopen_at.elapsed() > REOPEN_PAUSE_MAX {
            disk.backoff.reset();
        }
        Ok(())
    }

    /// Opens the probe file for writing, and writes it only if there is a reason to wake the disk.
    fn test_write(&self, disk: &mut DiskChecks) -> Result<(), BackendProblem> {
        let maintenance_at = *self.maintenance_at.lock();
        // The page cache takes a write even if the disk is dead, so only a sync can end a doubt.
        if disk.is_in_doubt
            || disk.write_error.is_some()
            || disk.synced_at.elapsed() >= REST_MAX + maintenance::put_off_by(maintenance_at)
        {
            self.try_write(true)?;
            disk.is_in_doubt = false;
            disk.synced_at = Instant::now();
        } else if std::mem::take(&mut disk.is_untested)
            || fs::File::options()
                .write(true)
                .open(self.dir.join(PROBE_FILE))
                .is_err()
        {
            self.try_write(false)?;
        }
        Ok(())
    }

    /// Writes the probe file. A full disk is no error here, because the usage shows it.
    fn try_write(&self, sync: bool) -> Result<(), BackendProblem> {
        let path = self.dir.join(PROBE_FILE);
        let written = create_probe_file(&self.dir).and_then(|mut file| {
            file.write_all(b"Shows that this disk takes writes.\n")?;
            if sync { file.sync_all() } else { Ok(()) }
        });
        match written {
            Err(error)
                if !matches!(
                    error.kind(),
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                ) =>
            {
                let is_of_disk = qsfs_disk::media::is_unreadable(&error);
                let problem = BackendProblem::CannotWrite {
                    path,
                    source: Arc::new(error),
                };
                if is_of_disk {
                    self.history
                        .lock()
                        .note_error(problem.to_string(), Instant::now());
                }
                if self.fails_all_reads() {
                    // The next check then closes the backend, so that its disk can be unmounted.
                    *self.verified_marker.lock() = None;
                }
                Err(problem)
            }
            _ => Ok(()),
        }
    }

    /// Whether the disk itself gives none of the small files of the backend.
    fn fails_all_reads(&self) -> bool {
        let read = |name: &str| {
            let mut file = fs::File::open(self.dir.join(name))?;
            drop_pages(&file)?;
            file.read(&mut [0])
        };
        let fails =
            |name: &str| read(name).is_err_and(|error| qsfs_disk::media::is_unreadable(&error));
        // The copy of the marker must not answer from memory for a dead disk. Reading it drops its pages.
        drop(read(&format!("{MARKER_FILE}.spare")));
        ["pieces/namespace", notes::FORMAT_FILE, MARKER_FILE]
            .into_iter()
            .all(fails)
    }

    fn close(&self, problem: &BackendProblem) {
        let reason = problem.to_string();
        *self.tails.write() = Err(ReplicaError::failed(&reason));
        let mut opened = self.opened.write();
        let was_open = opened.is_ok();
        *opened = Err(problem.clone());
        drop(opened);
        *self.owner.lock() = OwnerGuard::default();
        if !was_open {
            return;
        }
        tracing::warn!(dir = %self.dir.display(), reason, "closed the backend");
        if let Err(error) = self.engine.close_namespace(&self.marker.namespace) {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot close the backend");
        }
    }

    /// Checks that the directory exists and has the marker of this backend. When its disk is not mounted, the mount
    /// point is usually an empty directory.
    fn check_marker(&self) -> Result<(), BackendProblem> {
        let stamp = MarkerStamp::of(&self.dir).ok();
        if stamp.is_some() && stamp == *self.verified_marker.lock() {
            return Ok(());
        }
        let checked = self.read_marker();
        *self.verified_marker.lock() = stamp.filter(|_| checked.is_ok());
        checked
    }

    fn read_marker(&self) -> Result<(), BackendProblem> {
        let dir = self.dir.clone();
        if !dir.is_dir() {
            return Err(BackendProblem::DirectoryGone(dir));
        }
        match BackendMarker::read_with_spare(&dir) {
            Ok(Some(marker)) if marker == self.marker => Ok(()),
            Ok(Some(other)) => Err(match self.places.lock().get(&other.namespace) {
                Some(place) if *place != dir => BackendProblem::Misplaced {
                    dir,
                    place: place.clone(),
                },
                _ => BackendProblem::OtherBackend(dir),
            }),
            Ok(None) => Err(BackendProblem::NoMarker(dir)),
            Err(error) => Err(BackendProblem::UnreadableMarker {
                dir,
                source: Arc::new(error),
            }),
        }
    }

    fn open(&self) -> Result<Arc<Namespace>, BackendProblem> {
        let pieces = self.dir.join(PIECES_DIR);
        // After a failed sync the kernel marks pages as clean although they were not written. Reads would still return
        // their content.
        if let Err(error) = drop_page_cache(&pieces) {
            tracing::debug!(dir = %pieces.display(), %error, "cannot drop cached pages before the backend is opened");
        }
        let options = NamespaceOptions::existing(&self.marker.namespace, pieces.clone());
        let namespace = self
            .engine
            .add_namespace(options)
            .map_err(|error| match error {
                EngineError::Gone { .. } if pieces.is_dir() => {
                    BackendProblem::NamespaceGone(pieces)
                }
                EngineError::Gone { .. } => BackendProblem::DirectoryGone(self.dir.clone()),
                other => other.into(),
            })?;
        let (Secret(password), maxsize_bytes) = self.settings.lock().clone();
        let wanted = NamespaceSettings {
            password: Some(password),
            maxsize_bytes,
            ..namespace.settings()
        };
        if wanted != namespace.settings()
            && let Err(error) = namespace.change_settings(|settings| *settings = wanted)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot store the capacity and password of the backend");
        }
        Ok(namespace)
    }

    /// Returns the path of the cluster's label, or `None` while the disk of this backend is missing.
    pub(crate) fn label_path(&self) -> Option<PathBuf> {
        self.check_marker()
            .ok()
            .map(|()| self.dir.join(qsfs_proto::api::LABEL_FILE))
    }

    pub(crate) fn tails(&self) -> Result<Arc<BackendTails>, ReplicaError> {
        self.tails.read().clone()
    }

    pub(crate) fn namespace(&self) -> Result<Arc<Namespace>, BackendStoreError> {
        let opened = self.opened.read().clone();
        opened.map_err(|problem| BackendStoreError::Unavailable(problem.to_string()))
    }
}

fn places(config: &AgentConfig) -> BTreeMap<String, PathBuf> {
    let backends = config.backend.iter();
    backends
        .map(|backend| (backend.namespace.clone(), backend.dir.clone()))
        .collect()
}

fn usage(namespace: &Namespace) -> Result<BackendUsage, EngineError> {
    namespace.is_alive()?;
    let usage = namespace.usage()?;
    Ok(BackendUsage {
        used_bytes: usage.used_bytes,
        free_bytes: usage.free_bytes,
        overdrawn_bytes: namespace.overdrawn_bytes(),
        disk_free_bytes: Some(usage.disk_free_bytes),
        pieces: usage.keys,
        ..BackendUsage::default()
    })
}

fn store_error(error: &EngineError) -> BackendStoreError {
    let text = error.to_string();
    match error {
        EngineError::NoSpace => BackendStoreError::Full(text),
        EngineError::Corrupt(_) => BackendStoreError::Corrupt(text),
        _ => BackendStoreError::Unavailable(text),
    }
}

#[async_trait]
impl BackendStore for HostedBackend {
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BackendStoreError> {
        let namespace = self.namespace()?;
        let got = match namespace.get(key).await {
            Ok(got) => got,
            // An unreadable sector is treated as damage of the piece, as long as the rest of the backend works.
            Err(error @ (EngineError::Io { .. } | EngineError::Datafile(_)))
                if namespace.is_alive().is_ok() =>
            {
                return Err(BackendStoreError::Corrupt(format!(
                    "cannot be read: {error}"
                )));
            }
            Err(error) => return Err(store_error(&error)),
        };
        if got.is_none() {
            // Check that the directory still exists: a namespace whose directory was removed finds no key, although the
            // piece may not be missing.
            namespace.is_alive().map_err(|error| store_error(&error))?;
        }
        Ok(got)
    }

    async fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, BackendStoreError> {
        let stat = self
            .namespace()?
            .stat(key)
            .map_err(|error| store_error(&error))?;
        Ok(stat.map(|stat| stat.bytes.into()))
    }

    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), BackendStoreError> {
        let stored = self.namespace()?.set(key, value).await;
        stored.map(drop).map_err(|error| store_error(&error))
    }

    async fn delete(&self, key: &[u8]) -> Result<bool, BackendStoreError> {
        self.namespace()?
            .delete(key)
            .await
            .map_err(|error| store_error(&error))
    }

    async fn drop_caches(&self) {
        let dir = self.dir.join(PIECES_DIR);
        // A failing disk may block in a system call, which must not block the runtime.
        let dropped = tokio::task::spawn_blocking(move || drop_page_cache(&dir)).await;
        if let Err(error) = dropped.map_err(io::Error::other).and_then(|result| result) {
            tracing::debug!(
                dir = %self.dir.display(),
                %error,
                "cannot drop cached pages; the scrub reads some pieces from memory"
            );
        }
    }

    async fn damaged(&self) -> Vec<DamagedPiece> {
        let piece = |damage: qsfs_zdb::engine::DamageReport| {
            let place = format!("{}@{}", damage.path.display(), damage.offset);
            damage.key.map(|key| DamagedPiece { place, key })
        };
        let damaged = self.namespace().map(|namespace| namespace.damaged());
        let damaged = damaged.unwrap_or_default();
        damaged.into_iter().filter_map(piece).collect()
    }

    async fn keys(&self, from: Option<Bytes>) -> Result<StoredKeyPage, BackendStoreError> {
        let position = match from {
            None => None,
            Some(bytes) => Some(u64::from_le_bytes(bytes.as_ref().try_into().map_err(
                |_| BackendStoreError::Unavailable("invalid position of a scan".to_owned()),
            )?)),
        };
        let page = self.namespace()?.keys_after(position, SCAN_KEYS);
        let page = page.map_err(|error| store_error(&error))?;
        let stored = |stat: qsfs_zdb::engine::KeyStat| StoredKey {
            key: stat.key,
            set_ms: u64::from(stat.timestamp) * 1_000,
            bytes: u64::from(stat.bytes),
        };
        Ok(StoredKeyPage {
            next: page
                .next
                .map(|position| Bytes::copy_from_slice(&position.to_le_bytes())),
            keys: page.keys.into_iter().map(stored).collect(),
        })
    }
}

/// Drops cached pages of all files in a directory. The files are durable, so their pages are clean and can be dropped.
fn drop_page_cache(dir: &Path) -> io::Result<()> {
    fs::read_dir(dir)?.try_for_each(|entry| drop_pages(&fs::File::open(entry?.path())?))
}

fn drop_pages(file: &fs::File) -> io::Result<()> {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
    Ok(posix_fadvise(
        file,
        0,
        0,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?)
}

/// Health check of a hosted backend.
pub(crate) struct HostedProbe(pub(crate) Arc<HostedBackend>);

#[async_trait]
impl HealthProbe for HostedProbe {
    async fn probe(&self) -> Result<BackendUsage, BackendProblem> {
        let backend = Arc::clone(&self.0);
        // A failing disk may block in a system call. The caller can still time out.
        match tokio::task::spawn_blocking(move || backend.check()).await {
            Ok(usage) => Ok(BackendUsage {
                is_resting: maintenance::is_resting(*self.0.maintenance_at.lock()),
                ..usage?
            }),
            Err(error) => Err(BackendProblem::ProbeAborted(Arc::new(error))),
        }
    }

    fn disk_condition(&self) -> Option<DiskCondition> {
        self.0.history.lock().summary(Instant::now())
    }

    fn tail_segments(&self) -> Vec<SegmentKey> {
        let tails = self.0.tails();
        tails.map_or_else(|_| Vec::new(), |tails| tails.segments())
    }

    fn absent_tails(&self) -> Option<AbsentTails> {
        self.0.tails().ok()?.absent()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// The marker was checked first and the probe file created later, so an unmount in between left the file in the
    /// mount point.
    #[test]
    fn the_probe_file_is_created_only_beside_the_marker() {
        let dir = tempfile::tempdir().unwrap();
        assert!(create_probe_file(dir.path()).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        fs::write(dir.path().join(MARKER_FILE), "").unwrap();
        create_probe_file(dir.path()).unwrap();
        assert!(dir.path().join(PROBE_FILE).exists());
    }
}
