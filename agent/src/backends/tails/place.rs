//! One directory with segments of tails. An SSD that hangs must not hold up the backend, whose own disk is healthy.

use parking_lot::Mutex;
use qsfs_disk::media::DiskMedia;
use qsfs_proto::api::SegmentId;
use qsfs_tail::protocol::{ReplicaAction, ReplicaAnswer, ReplicaError, ReplicaRequest};
use qsfs_tail::replica::{ReplicaLimits, ReplicaStore};
use qsfs_zstor::id::VolumeId;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

/// A place outside of the backend's disk counts as hanging while a call has waited for it for this long.
const HANGS_AFTER: Duration = Duration::from_secs(5);

pub(crate) type SegmentKey = (VolumeId, SegmentId);

/// A directory with segments. It is opened when it is first found.
pub(super) struct TailPlace {
    pub(super) dir: PathBuf,
    pub(super) store: OnceLock<ReplicaStore>,
    opening: Mutex<()>,
    /// When the calls in progress have begun.
    calls: Mutex<Vec<Instant>>,
    /// The backend's own disk may take long to spin up, and the backend's checks notice if it hangs.
    is_own: bool,
    /// Whether the last check has missed the directory. An open store still lists its segments then.
    is_gone: AtomicBool,
}

impl TailPlace {
    /// Opens the place on the backend's own disk.
    pub(super) fn own(dir: PathBuf) -> Result<Arc<Self>, ReplicaError> {
        let place = Self::new(dir, true);
        place.open_now()?;
        Ok(place)
    }

    /// Returns a place on another disk, without looking at that disk.
    pub(super) fn elsewhere(dir: PathBuf) -> Arc<Self> {
        Self::new(dir, false)
    }

    fn new(dir: PathBuf, is_own: bool) -> Arc<Self> {
        Arc::new(Self {
            dir,
            store: OnceLock::new(),
            opening: Mutex::default(),
            calls: Mutex::default(),
            is_own,
            is_gone: AtomicBool::new(false),
        })
    }

    fn open_now(&self) -> Result<(), ReplicaError> {
        let _opening = self.opening.lock();
        if self.store.get().is_some() {
            return Ok(());
        }
        if !self.dir.parent().is_some_and(Path::is_dir) {
            return Err(ReplicaError::failed("the directory is missing"));
        }
        let store = ReplicaStore::open(
            Arc::new(DiskMedia),
            self.dir.clone(),
            ReplicaLimits::default(),
        )?;
        self.store.get_or_init(|| store);
        self.is_gone.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn open(self: &Arc<Self>) -> Result<&ReplicaStore, ReplicaError> {
        if self.store.get().is_none() {
            self.unless_it_hangs(Self::open_now)??;
        }
        Ok(self.store.get().expect("it was opened"))
    }

    /// Fails while a call hangs. It does not block.
    pub(super) fn check_not_hanging(&self) -> Result<(), ReplicaError> {
        let is_late = |begun: &Instant| begun.elapsed() >= HANGS_AFTER;
        match !self.is_own && self.calls.lock().iter().any(is_late) {
            true => Err(hanging()),
            false => Ok(()),
        }
    }

    /// Notes a call that has waited for too long, and never ends.
    #[cfg(test)]
    pub(super) fn hang(&self) {
        let begun = Instant::now().checked_sub(HANGS_AFTER);
        self.calls.lock().extend(begun);
    }

    /// Runs a call that uses the disk, so that other threads can tell if it hangs.
    fn timed<T>(&self, call: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        self.calls.lock().push(begun);
        let outcome = call();
        let mut calls = self.calls.lock();
        if let Some(index) = calls.iter().position(|other| *other == begun) {
            calls.swap_remove(index);
        }
        outcome
    }

    /// Runs a call that uses the disk. If it hangs, it goes on in the background, and this fails.
    fn unless_it_hangs<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, ReplicaError> {
        if self.is_own {
            return Ok(call(self));
        }
        self.check_not_hanging()?;
        let (place, (sender, outcome)) = (Arc::clone(self), mpsc::channel());
        std::thread::Builder::new()
            .spawn(move || drop(sender.send(place.timed(|| call(&place)))))
            .map_err(ReplicaError::failed)?;
        outcome.recv_timeout(HANGS_AFTER).map_err(|_| hanging())
    }

    /// Whether the directory exists. A disk that hangs is assumed to have it.
    pub(super) fn may_exist(self: &Arc<Self>) -> bool {
        let is_gone = self.unless_it_hangs(|place| place.dir.is_dir()) == Ok(false);
        self.is_gone.store(is_gone, Ordering::Relaxed);
        !is_gone
    }

    /// The size of a segment. It is 0 on a disk that hangs.
    pub(super) fn segment_bytes(self: &Arc<Self>, key: SegmentKey) -> u64 {
        let bytes = self.unless_it_hangs(move |place| Some(place.store.get()?.segment_bytes(key)));
        bytes.ok().flatten().unwrap_or(0)
    }

    /// Returns the store, unless the place hangs, or was absent at its last use or check. It does not block.
    pub(super) fn present_store(&self) -> Option<&ReplicaStore> {
        self.store
            .get()
            .filter(|_| !self.is_gone.load(Ordering::Relaxed) && self.check_not_hanging().is_ok())
    }

    /// Opens the place if its disk is there. After a failure, the next use tries again.
    pub(super) fn try_open(self: &Arc<Self>) {
        drop(self.open());
    }

    /// Whether the place can be read and has segments. `false` does not prove that it has none.
    pub(super) fn shows_segments(self: &Arc<Self>) -> bool {
        self.open().is_ok_and(|store| !store.segments().is_empty())
    }

    pub(super) fn has(self: &Arc<Self>, key: SegmentKey) -> Result<bool, ReplicaError> {
        Ok(self.open()?.segments().contains(&key))
    }

    /// The answer for a segment that may be here while the place cannot be read.
    pub(super) fn absence(&self) -> ReplicaError {
        ReplicaError::absent(self.dir.parent().unwrap_or(&self.dir))
    }

    /// Carries out a request. It waits for as long as the disk takes, because only the sender knows how long it can
    /// wait.
    pub(super) fn handle(
        self: &Arc<Self>,
        volume: VolumeId,
        request: ReplicaRequest,
    ) -> Result<ReplicaAnswer, ReplicaError> {
        let store = self.open()?;
        self.timed(|| store.handle(volume, request))
    }

    /// Fails unless the place can take more entries.
    pub(super) fn probe(self: &Arc<Self>) -> Result<ReplicaAnswer, ReplicaError> {
        self.check_not_hanging()?;
        let request = ReplicaRequest {
            segment: SegmentId::default(),
            action: ReplicaAction::Probe,
        };
        self.handle(VolumeId::from_bytes([0; 16]), request)
    }

    pub(super) fn remove(self: &Arc<Self>, key: SegmentKey) -> io::Result<()> {
        let remove =
            move |place: &Self| place.store.get().map_or(Ok(()), |store| store.remove(key));
        self.unless_it_hangs(remove).map_err(io::Error::other)?
    }
}

fn hanging() -> ReplicaError {
    ReplicaError::failed("the disk does not answer")
}
