//! Brings files to the local disk before they are read: once (`warm`), or for as long as their path is pinned.
//!
//! ```text
//! edits of the namespace -> [ set: data of each pin ] -> view -> Cache::set_pinned
//!                                                          `---> [ keep: fetch what is missing ] -> read cache
//! ```
//!
//! A pin is a path, so it covers whatever is at that path, and belongs to one state directory. Two tasks keep the pins:
//! [`Pins::track`] updates their data, and [`Pins::keep_local`] fetches it. Neither of them scans or fetches
//! anything while the volume is idle.

pub(crate) mod file;
mod fill;
mod keep;
mod set;
#[cfg(test)]
mod tests;
mod tree;
mod warm;

use crate::cache::Cache;
use crate::control::{LocalContents, PinList, PinState, PinStatus};
use crate::data_ranges::DataRanges;
use crate::store::usage::BLOCK_BYTES;
use crate::volume_store::VolumeStore;
use fill::{FillError, Filler};
use parking_lot::Mutex;
use qsfs_disk::atomic_file::ReplaceError;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{Ino, NamespaceError};
use qsfs_proto::ErrorKind;
use qsfs_proto::units;
use set::{PINS_MAX, PinSet, PinView, PinsView};
use std::borrow::Cow;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
pub(crate) use tree::resolve;

/// The shortest pause between two updates of the pins, so that many writes share one update.
const UPDATE_PAUSE_MIN: Duration = Duration::from_millis(500);
/// The longest such pause.
const UPDATE_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Between these limits, the pause is this many times as long as the update took.
const UPDATE_PAUSE_FACTOR: u32 = 10;

/// Why a path cannot be warmed, pinned or unpinned.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PinError {
    #[error("no such file in the volume: {}", shown(.0))]
    NotFound(PathBuf),
    #[error("{} is not a plain path from the root of the mount", .0.display())]
    NotPlain(PathBuf),
    #[error("{} only lists the snapshots; name one of them", shown(.0))]
    SnapshotList(PathBuf),
    #[error("{} is not pinned; `qsfs cache pin` lists the pins", shown(.0))]
    NotPinned(PathBuf),
    #[error("{} has no pin of its own; it is kept by the pin of {}", shown(.0), shown(.1))]
    BelowPin(PathBuf, PathBuf),
    #[error(
        "a mount can have at most {PINS_MAX} pins; pin a directory that contains several of them instead"
    )]
    TooMany,
    #[error(
        "{} does not fit into the cache: it needs {}, other pins take {}, and {} are available in all; \
         choose a smaller tree, remove a pin, or mount with a larger --cache-limit",
        shown(path), units::bytes(*bytes), units::bytes(*other_bytes), units::bytes(*limit_bytes)
    )]
    DoesNotFit {
        path: PathBuf,
        bytes: u64,
        other_bytes: u64,
        limit_bytes: u64,
    },
    #[error(
        "{} are not local: {source}; run the command again to fetch the rest. If that fetches nothing more although \
         all disks are up, `qsfs fsck VOLUME` names the damaged files",
        units::bytes(*bytes)
    )]
    Fetch { bytes: u64, source: FillError },
    #[error("all other data is fetched, but {} are lost; `qsfs fsck VOLUME` names their files", units::bytes(*.0))]
    Lost(u64),
    #[error("the pins were not changed: {0}")]
    Save(#[from] ReplaceError),
    #[error("the mount is ending")]
    Interrupted,
    #[error(transparent)]
    Filesystem(#[from] FsError),
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
}

impl PinError {
    pub(crate) const fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) | Self::NotPinned(_) | Self::BelowPin(..) => ErrorKind::NotFound,
            Self::NotPlain(_) | Self::SnapshotList(_) => ErrorKind::InvalidInput,
            Self::TooMany | Self::DoesNotFit { .. } => ErrorKind::NoSpace,
            Self::Lost(_) => ErrorKind::DataUnavailable,
            Self::Fetch { .. } | Self::Save(_) | Self::Interrupted => ErrorKind::Other,
            Self::Filesystem(error) => error.kind(),
            Self::Namespace(error) => error.kind(),
        }
    }
}

/// Formats a path that is relative to the root of the mount. The root itself is the empty path.
fn shown(path: &Path) -> String {
    Path::new("/").join(path).display().to_string()
}

/// Returns the inode at a path that a request names.
fn tree_root(filesystem: &FileSystem, path: &Path) -> Result<Ino, PinError> {
    let is_name = |part| matches!(part, Component::Normal(_));
    if !path.components().all(is_name) {
        return Err(PinError::NotPlain(path.to_owned()));
    }
    match resolve(filesystem, path)? {
        None => Err(PinError::NotFound(path.to_owned())),
        Some(found) if found.ino.is_snapshot_list() => Err(PinError::SnapshotList(path.to_owned())),
        Some(found) => Ok(found.ino),
    }
}

/// The pins of a mount.
pub(crate) struct Pins {
    filesystem: Arc<FileSystem>,
    store: Arc<VolumeStore>,
    cache: Arc<Cache>,
    filler: Filler,
    /// Locked for the length of a scan, so only blocking threads use it. Other tasks read `view`.
    set: Mutex<PinSet>,
    view: watch::Sender<Arc<PinsView>>,
    /// Why pinned data cannot be fetched or kept.
    problem: Mutex<Option<String>>,
    /// Why the stored pins could not be loaded, until new pins are stored.
    load_problem: Mutex<Option<String>>,
    /// The blocks of the trees that are being warmed. `view` and the pinned bytes of the cache change under this lock.
    warming: Mutex<Vec<Arc<DataRanges>>>,
    /// Wakes [`Self::track`] when a scan may be due earlier than it knows.
    rescheduled: Notify,
    /// Makes [`Self::keep_local`] begin anew when a pin was added or removed.
    requested: Notify,
    cancelled: CancellationToken,
}

impl Pins {
    /// Loads the pins of the state directory, and keeps them until `cancelled` is cancelled. Resumes the eviction as
    /// soon as the cache knows their data.
    pub(crate) fn start(
        filesystem: &Arc<FileSystem>,
        store: &Arc<VolumeStore>,
        cache: &Arc<Cache>,
        cancelled: CancellationToken,
    ) -> Arc<Self> {
        let dir = store.local().dir();
        let mut load_problem = None;
        let paths = file::load(dir).unwrap_or_else(|error| {
            let path = dir.pins();
            let problem = format!(
                "the pins cannot be read from {}: {error}; pin the paths again",
                path.display()
            );
            tracing::error!("{problem}");
            load_problem = Some(problem);
            Vec::new()
        });
        if paths.is_empty() {
            cache.resume_eviction();
        }
        let set = PinSet::new(
            Arc::clone(filesystem),
            paths,
            BLOCK_BYTES,
            cancelled.clone(),
        );
        let pins = Arc::new(Self {
            filesystem: Arc::clone(filesystem),
            store: Arc::clone(store),
            cache: Arc::clone(cache),
            filler: Filler::new(store),
            view: watch::Sender::new(Arc::new(set.view(0))),
            set: Mutex::new(set),
            problem: Mutex::default(),
            load_problem: Mutex::new(load_problem),
            warming: Mutex::default(),
            rescheduled: Notify::new(),
            requested: Notify::new(),
            cancelled: cancelled.clone(),
        });
        let tracking = Arc::clone(&pins).track();
        tokio::spawn(cancelled.clone().run_until_cancelled_owned(tracking));
        tokio::spawn(cancelled.run_until_cancelled_owned(Arc::clone(&pins).keep_local()));
        pins
    }

    /// Pins a path, and returns before its data is fetched.
    pub(crate) async fn pin(self: &Arc<Self>, path: PathBuf) -> Result<PinList, PinError> {
        self.change(|pins, set| {
            let save = |paths: &[PathBuf]| file::save(pins.store.local().dir(), paths);
            set.add(path, pins.cache.pinned_bytes_max(), save)
        })
        .await
    }

    /// Removes a pin. Its data stays in the cache until it is evicted.
    pub(crate) async fn unpin(self: &Arc<Self>, path: PathBuf) -> Result<PinList, PinError> {
        self.change(move |pins, set| {
            set.remove(&path, |paths| file::save(pins.store.local().dir(), paths))
        })
        .await
    }

    async fn change(
        self: &Arc<Self>,
        change: impl FnOnce(&Self, &mut PinSet) -> Result<(), PinError> + Send + 'static,
    ) -> Result<PinList, PinError> {
        // Everything happens on the blocking thread, which also finishes if the client goes away.
        let changed = self.blocking(|pins| {
            // Right after the start, the other pins and the room for them are not known yet.
            pins.update();
            let mut set = pins.set.lock();
            let changed = change(pins, &mut set);
            pins.publish(&mut set);
            pins.rescheduled.notify_one();
            if changed.is_ok() {
                *pins.problem.lock() = None;
                *pins.load_problem.lock() = None;
                pins.requested.notify_one();
            }
            changed
        });
        changed.await??;
        self.list().await
    }

    /// Lists the pins without waiting for a scan.
    pub(crate) async fn list(self: &Arc<Self>) -> Result<PinList, PinError> {
        self.blocking(|pins| {
            let view = pins.view();
            let problem = pins.problem.lock().clone();
            PinList {
                pins: view.pins.iter().map(|pin| pins.status(pin)).collect(),
                bytes: view.bytes,
                limit_bytes: pins.cache.pinned_bytes_max(),
                problem: problem
                    .or_else(|| pins.load_problem.lock().clone())
                    .unwrap_or_default(),
            }
        })
        .await
    }

    fn status(&self, pin: &PinView) -> PinStatus {
        let contents = LocalContents {
            files: pin.files,
            bytes: pin.ranges.bytes(),
            local_bytes: self.filler.local_bytes(&pin.ranges),
        };
        let progress = match contents.local_bytes == contents.bytes {
            true => PinState::Local,
            false => PinState::Fetching,
        };
        PinStatus {
            path: pin.path.clone(),
            state: pin.state.unwrap_or(progress),
            contents,
        }
    }

    /// Tells the cache about all changes so far. An eviction calls this first, so that it spares the newest files of
    /// the pins, also right after the start of the mount.
    pub(crate) async fn catch_up(self: &Arc<Self>) {
        let _ = self.blocking(Self::update).await;
        self.rescheduled.notify_one();
    }

    fn view(&self) -> Arc<PinsView> {
        Arc::clone(&self.view.borrow())
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, PinError> {
        let pins = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || work(&pins)).await;
        done.map_err(|_| PinError::Interrupted)
    }

    /// Brings the pins up to date, and returns when the next scan is due. Blocking.
    fn update(&self) -> Option<Instant> {
        // The room for pins includes the space that the read cache already takes on the disk.
        self.cache.load_read_cache(&self.cancelled);
        let mut set = self.set.lock();
        if set.update(Instant::now()) {
            self.publish(&mut set);
        }
        set.next_scan(Instant::now())
    }

    fn publish(&self, set: &mut PinSet) {
        // A cancelled scan has left its pin empty, and the last push still evicts.
        if self.cancelled.is_cancelled() {
            return;
        }
        let view = set.view(self.cache.pinned_bytes_max());
        if view.bytes > view.kept_blocks.bytes() {
            set.hurry();
        }
        let warming = self.warming.lock();
        self.protect(&view, &warming);
        self.cache.resume_eviction();
        self.view.send_replace(Arc::new(view));
    }

    /// Tells the cache what to keep: the pins, and in the room that they leave, the trees that are being warmed.
    fn protect(&self, view: &PinsView, warming: &[Arc<DataRanges>]) {
        let mut blocks = Cow::Borrowed(&view.kept_blocks);
        for tree in warming {
            blocks
                .to_mut()
                .insert_up_to(tree, self.cache.pinned_bytes_max());
        }
        self.cache.set_pinned(blocks.by_datafile());
    }

    /// Updates the pins whenever the namespace has changed or a scan is due.
    async fn track(self: Arc<Self>) {
        loop {
            let began = Instant::now();
            let Ok(next_scan) = self.blocking(Self::update).await else {
                return;
            };
            let pause = began.elapsed() * UPDATE_PAUSE_FACTOR;
            tokio::time::sleep(pause.clamp(UPDATE_PAUSE_MIN, UPDATE_PAUSE_MAX)).await;
            let due = tokio::time::sleep_until(next_scan.unwrap_or(began).into());
            tokio::select! {
                () = self.filesystem.namespace().edited() => {}
                () = self.rescheduled.notified() => {}
                () = due, if next_scan.is_some() => {}
            }
        }
    }
}
