//! Compaction: gives back the space of overwritten and deleted data.
//!
//! ```text
//! choose datafiles with many dead bytes -> scan all files for what refers to them -> copy and push the live bytes
//!     -> Relocate in the journal: the files refer to the copies -> a second scan finds the old datafiles unused
//!     -> the next journal that is committed releases them
//! ```
//!
//! A datafile never changes once it is sealed, so dead bytes stay in it until all of it is released. [`mod@choose`]
//! decides what is rewritten, and [`qsfs_fs::namespace::copies`] in which order. The counters of the namespace count
//! shared bytes several times, so [`mod@audit`] looks for the dead bytes that they hide. Compaction also copies
//! the small extents of a file next to each other, and joins them.
//!
//! Invariants:
//! - A copy is closed before the journal refers to it, so it is sealed and committed before the journal is.
//! - A datafile is released only if the namespace's own count and a scan of all files agree that nothing refers to it.
//! - An interrupted compaction leaves unused copies, which are released like other dead datafiles.
//!
//! A scan reads the extents of all files. Scans may take only a fixed share of the time, so on large volumes dead data
//! waits a little longer.

pub mod audit;
pub mod choose;
mod join;
pub(crate) mod limit;
mod ranges;
pub(crate) mod rescue;
mod rewrite;

use limit::CompactionLimit;

use crate::push::committed_data::CommittedData;
use crate::space_check::VolumeSpace;
use crate::store::LocalStore;
use crate::store::layout::Stage;
use crate::volume_store::VolumeStore;
use choose::{
    CHEAP_LIVE_PERCENT, DatafileUse, IGNORED_PART, Pressure, choose, choose_across_homes,
    choose_retained,
};
use join::JoinSearch;
use limit::CopyAllowance;
use parking_lot::Mutex;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::copies::{PlannedCopy, References};
use qsfs_fs::namespace::{LiveBytes, NamespaceError};
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

#[doc(hidden)]
pub use crate::compat::compaction::*;

/// Scans for a rewrite or a release may take `1 / SCAN_SHARE` of the time.
const SCAN_SHARE: u32 = 20;
/// Audits may take `1 / AUDIT_SHARE` of the time. The share is small because they often find nothing new.
const AUDIT_SHARE: u32 = 100;
/// On a volume that is nearly full, scans and audits may each take `1 / URGENT_SHARE` of the time.
const URGENT_SHARE: u32 = 2;
/// With more datafiles than this, reading their counters is paced like an audit.
const MANY_DATAFILES: usize = 10_000;
/// After this time a rewrite ends, so that the datafiles that it has emptied are released. Slow scans extend the time.
const REWRITE_TIME: Duration = Duration::from_secs(15);
/// The room that a rewrite has released is back after this time. If there still is none at the policy, only a copy
/// below the policy can make some.
const SAFE_ROOM_WAIT: Duration = Duration::from_secs(120);
/// Time for which compaction skips a datafile that could not be read or copied.
const LEFT_ALONE_FOR: Duration = Duration::from_secs(600);
/// A scan that is expected to take longer than this is not run while a caller waits.
const QUICK: Duration = Duration::from_millis(100);
/// Expected duration of the first scan, per inode.
const SCAN_PER_INODE: Duration = Duration::from_micros(2);
/// The volume counts as being written to if `1 / WRITING_PART` of its files' bytes was written within [`WRITING_TIME`].
const WRITING_PART: u64 = 500;
/// Time for which a volume counts as being written to after much was written.
const WRITING_TIME: Duration = Duration::from_secs(10);
/// Time limit for waiting until the writes whose data is already stored have reached the journal.
const WRITES_WAIT_MAX: Duration = Duration::from_secs(1);

/// Why a compaction ended early. The next compaction continues the work.
#[derive(Debug, thiserror::Error)]
pub enum CompactionError {
    /// The files cannot be read.
    #[error("read the files of the volume: {0}")]
    Namespace(#[from] NamespaceError),
    /// Data cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The journal does not accept the new locations of the copied data.
    #[error("note the new places in the journal: {0}")]
    Journal(#[from] FsError),
    /// The mount is shutting down.
    #[error("the mount ends")]
    Cancelled,
}

/// When a scan ended, and how long it took. The next scan waits for a multiple of that time.
#[derive(Debug, Clone, Copy)]
struct TimedWork {
    ended: Instant,
    took: Duration,
}

impl TimedWork {
    fn since(begun: Instant) -> Self {
        Self {
            ended: Instant::now(),
            took: begun.elapsed(),
        }
    }
}

#[derive(Debug, Default)]
struct Pace {
    /// The last scan for a rewrite or a release.
    last_scan: Option<TimedWork>,
    /// The last audit.
    last_audit: Option<TimedWork>,
    /// The last time that the counters of all datafiles were read.
    last_look: Option<TimedWork>,
    /// The sequence number of the newest operation and the number of committed datafiles, both at the last complete
    /// audit.
    audited: Option<(u64, usize)>,
    /// The datafile with which the next audit begins.
    audit_from: DatafileId,
    /// When programs were last found to have written much, and the total of written bytes at that time.
    last_writing: Option<(Instant, u64)>,
    /// Since when no copy has fitted into the room at the policy, and that has been less than a datafile.
    short_since: Option<Instant>,
}

/// Rewrites datafiles that are mostly dead, and confirms by a scan which datafiles may be released.
pub struct Compaction {
    filesystem: Arc<FileSystem>,
    local: Arc<LocalStore>,
    committed: Arc<CommittedData>,
    pub(crate) volume_store: Arc<VolumeStore>,
    runtime: Handle,
    /// Held during a compaction, because two compactions at once would share `copying_after`.
    running: Mutex<()>,
    pace: Mutex<Pace>,
    joins: Mutex<JoinSearch>,
    allowance: Mutex<CopyAllowance>,
    /// Datafiles with a higher id are being written by compaction; the journal might not refer to them yet.
    copying_after: Mutex<Option<DatafileId>>,
    /// Datafiles that could not be read or copied, and when.
    left_alone: Mutex<BTreeMap<DatafileId, Instant>>,
    /// Datafiles that must be rewritten even if they have few dead bytes.
    required: Mutex<BTreeSet<DatafileId>>,
    /// Datafiles that the cluster cannot read. Only a rescue rewrites them.
    lost: Mutex<BTreeSet<DatafileId>>,
    copied_bytes: AtomicU64,
}

impl std::fmt::Debug for Compaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compaction")
            .field("copied_bytes", &self.copied_bytes)
            .finish_non_exhaustive()
    }
}

impl Compaction {
    /// Creates the compaction of a volume. Must be called within a Tokio runtime.
    pub fn new(
        filesystem: Arc<FileSystem>,
        volume_store: Arc<VolumeStore>,
        committed: Arc<CommittedData>,
    ) -> Self {
        Self {
            filesystem,
            local: Arc::clone(volume_store.local()),
            volume_store,
            committed,
            runtime: Handle::current(),
            running: Mutex::default(),
            pace: Mutex::default(),
            joins: Mutex::default(),
            allowance: Mutex::default(),
            copying_after: Mutex::default(),
            left_alone: Mutex::default(),
            required: Mutex::default(),
            lost: Mutex::default(),
            copied_bytes: AtomicU64::default(),
        }
    }

    /// Bytes that compaction has copied since the mount began.
    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes.load(Ordering::Relaxed)
    }

    /// Estimates the committed bytes that nothing uses, if they are more than any compaction would leave, and returns 0
    /// otherwise. A mirror cannot see these bytes without the key. Returns `None` until the datafiles are known.
    pub(crate) fn excess_dead_bytes(&self) -> Option<u64> {
        let stored = Some(self.committed.total()).filter(|total| total.plain > 0)?;
        let namespace = self.filesystem.namespace();
        let live = namespace
            .file_bytes()
            .saturating_add(namespace.snapshot_bytes());
        let dead = stored.plain.saturating_sub(live).max(stored.dead);
        let is_excess = dead > stored.plain / 100 * (100 - CHEAP_LIVE_PERCENT)
            && dead > self.local.usual_datafile_bytes() / IGNORED_PART;
        Some(if is_excess { dead } else { 0 })
    }

    pub(crate) fn limit(&self) -> CompactionLimit {
        self.allowance.lock().limit.clone()
    }

    pub(crate) fn set_limit(&self, limit: CompactionLimit) {
        self.allowance.lock().limit = limit;
    }

    /// Sets the datafiles that must be rewritten. They are chosen whenever no other datafile is due.
    pub(crate) fn require(&self, datafiles: BTreeSet<DatafileId>) {
        *self.required.lock() = datafiles;
    }

    /// Confirms with a scan which datafiles are unused, if that is quick. Blocking.
    pub fn confirm_unused(&self) -> Result<(), CompactionError> {
        if self.expected_scan() <= QUICK && !self.committed.unconfirmed()?.is_empty() {
            self.scan(Vec::new(), &CancellationToken::new())?;
        }
        Ok(())
    }

    /// Rewrites datafiles if that is due, and confirms which datafiles are unused. Returns whether enough can be
    /// released to make sealing the journal worthwhile. Blocking.
    pub fn run(&self, cancelled: &CancellationToken) -> Result<bool, CompactionError> {
        let _running = self.running.lock();
        // With very many datafiles, even finding out that nothing is due takes long.
        let last_look = self.pace.lock().last_look;
        if self.committed.count() > MANY_DATAFILES && !self.may_scan(last_look, AUDIT_SHARE) {
            return Ok(false);
        }
        let pressure = self.pressure();
        self.audit_if_due(cancelled)?;
        let begun = Instant::now();
        let mut copy_bytes_max = self.safe_copy_bytes_max();
        let mut chosen = Vec::new();
        if self.may_copy() {
            chosen = self.choose(pressure, copy_bytes_max)?;
            if !chosen.is_empty() {
                self.pace.lock().short_since = None;
            } else if self.has_waited_for_safe_room() {
                copy_bytes_max = self.volume_store.copy_bytes_max();
                chosen = self.choose(pressure, copy_bytes_max)?;
            }
        }
        let last_scan = self.pace.lock().last_scan;
        let none_dead = self.committed.unconfirmed()?.is_empty();
        self.pace.lock().last_look = Some(TimedWork::since(begun));
        let mut is_worth_sealing = false;
        if (!chosen.is_empty() || !none_dead) && self.may_scan(last_scan, SCAN_SHARE) {
            let (references, unused_bytes) = self.scan(chosen, cancelled)?;
            is_worth_sealing =
                self.copy_and_relocate(references.into_copies(), copy_bytes_max, cancelled)?
                    || self.is_worth_a_journal(unused_bytes);
        }
        Ok(self.join_if_due(cancelled)? || is_worth_sealing)
    }

    /// Returns how many bytes one rewrite may copy without going below the policy.
    pub(crate) fn safe_copy_bytes_max(&self) -> u64 {
        let safe_bytes = self.volume_store.room_for_safe_copies();
        let safe_bytes = safe_bytes.map_or(u64::MAX, |bytes| {
            bytes.saturating_sub(self.local.unpushed_bytes())
        });
        self.volume_store.copy_bytes_max().min(safe_bytes)
    }

    fn has_waited_for_safe_room(&self) -> bool {
        let room = self.volume_store.room_for_safe_copies();
        // Copies release their originals only once they are pushed, which takes long on a slow link.
        let is_short = room.is_some_and(|bytes| bytes < self.local.settings().datafile_bytes)
            && !self.local.has_queued_copies();
        let since = &mut self.pace.lock().short_since;
        *since = is_short.then(|| since.unwrap_or_else(Instant::now));
        since.is_some_and(|since| since.elapsed() >= SAFE_ROOM_WAIT)
    }

    /// Whether the push queue and the limit allow the next copies.
    fn may_copy(&self) -> bool {
        !self.local.copies_must_wait() && self.allowance.lock().wait().is_zero()
    }

    /// Makes as many of these copies as the time allows. Returns false if there are none, or no space for them.
    fn copy_and_relocate(
        &self,
        copies: Vec<PlannedCopy>,
        bytes_max: u64,
        cancelled: &CancellationToken,
    ) -> Result<bool, CompactionError> {
        let bytes = self
            .volume_store
            .copy_bytes_max()
            .min(bytes_max)
            .min(copies.iter().map(|copy| copy.bytes).sum());
        let claim = self.volume_store.claim_for_copies(bytes);
        let Some(claim) = claim.filter(|_| !copies.is_empty()) else {
            return Ok(false);
        };
        let time = REWRITE_TIME.max(self.expected_scan() * self.share(SCAN_SHARE));
        self.rewrite(copies, None, claim, Instant::now() + time, cancelled)?;
        self.confirm_unused()?;
        Ok(true)
    }

    /// Looks for dead bytes in datafiles whose other bytes are shared.
    fn audit_if_due(&self, cancelled: &CancellationToken) -> Result<(), CompactionError> {
        let namespace = self.filesystem.namespace();
        let Pace {
            last_audit,
            audited,
            audit_from,
            ..
        } = *self.pace.lock();
        // List the committed datafiles before the scan, because uncommitted datafiles may still get more data.
        let committed = self.committed.all();
        let state = Some((namespace.applied_sequence(), committed.len()));
        if state == audited || !self.may_scan(last_audit, AUDIT_SHARE) {
            return Ok(());
        }
        let begun = Instant::now();
        let found = audit::audit_from(namespace, audit_from, cancelled)?;
        for (id, used) in found.used {
            if committed.contains_key(&id) {
                self.committed.found_used(id, used.all);
            }
        }
        let mut pace = self.pace.lock();
        pace.last_audit = Some(TimedWork::since(begun));
        pace.audit_from = found.next.unwrap_or_default();
        pace.audited = state.filter(|_| found.next.is_none());
        Ok(())
    }

    fn counted(&self) -> Result<LiveBytes, NamespaceError> {
        let counted = self.filesystem.namespace().live_datafiles()?;
        Ok(counted.into_iter().collect())
    }

    fn choose(
        &self,
        pressure: Pressure,
        copy_bytes_max: u64,
    ) -> Result<Vec<DatafileId>, CompactionError> {
        let committed = self.committed.all();
        let live = self.counted()?;
        let mut left_alone = self.left_alone.lock();
        left_alone.retain(|_, failed| failed.elapsed() < LEFT_ALONE_FOR);
        let lost = self.lost.lock().clone();
        let uses: Vec<DatafileUse> = committed
            .iter()
            .filter(|(id, _)| !left_alone.contains_key(id) && !lost.contains(id))
            .map(|(id, size)| DatafileUse {
                id: *id,
                bytes: size.plain,
                live_bytes: live
                    .get(id)
                    .map_or(0, |counted| (size.plain - size.dead).min(*counted)),
            })
            // A datafile without live bytes needs no copying.
            .filter(|datafile| datafile.live_bytes > 0)
            .collect();
        let datafile_bytes = self.local.usual_datafile_bytes();
        let store = &self.volume_store;
        let mut chosen = match store.space().filter(|_| store.is_retained()) {
            // The copies would be less safe than their sources, which the cluster must then keep as well.
            _ if pressure != Pressure::ShortOfSpace
                && (store.is_any_location_absent() || store.is_beyond_policy()) =>
            {
                Vec::new()
            }
            // The link is needed for data that has no copy elsewhere yet.
            _ if pressure != Pressure::ShortOfSpace
                && self.local.backlog().offsite().is_behind_by_choice() =>
            {
                Vec::new()
            }
            _ if pressure != Pressure::ShortOfSpace && store.spares_link() => {
                choose_across_homes(&uses, datafile_bytes, copy_bytes_max, store.is_retained())
            }
            Some(space) => choose_retained(
                &uses,
                datafile_bytes,
                copy_bytes_max,
                space,
                store.held_bytes(),
            ),
            None => choose(&uses, datafile_bytes, copy_bytes_max, pressure),
        };
        if chosen.is_empty() {
            let required = self.required.lock();
            let mut room = copy_bytes_max;
            for datafile in uses
                .iter()
                .filter(|datafile| required.contains(&datafile.id))
            {
                if let Some(left) = room.checked_sub(datafile.live_bytes) {
                    room = left;
                    chosen.push(datafile.id);
                }
            }
        }
        Ok(chosen)
    }

    /// Returns whether releasing this many bytes is reason enough to seal the journal.
    pub fn is_worth_a_journal(&self, bytes: u64) -> bool {
        let ignored_bytes = self.local.settings().datafile_bytes / IGNORED_PART;
        bytes > ignored_bytes || (bytes > 0 && self.is_nearly_full())
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.volume_store
            .space()
            .is_some_and(VolumeSpace::is_nearly_full)
    }

    /// Returns whether the volume would still be nearly full after all reclaimable dead data was freed, so that only
    /// removing a snapshot helps. Under retention that would free nothing, so the answer is false. Blocking.
    pub fn stays_nearly_full(&self) -> Result<bool, CompactionError> {
        if self.volume_store.is_retained()
            || !self.is_nearly_full()
            || self.local.copies_must_wait()
        {
            return Ok(false);
        }
        // Read the sealed datafiles before the committed ones, so that a datafile that is committed meanwhile is not
        // missed.
        let sealed = self.local.catalog().at(Stream::Data, Stage::Sealed);
        let committed = self.committed.all();
        let counted = self.counted()?;
        let live = |id| counted.get(&id).copied().unwrap_or_default();
        let unpushed = sealed
            .iter()
            .map(|file| file.bytes.saturating_sub(live(file.name.id)));
        let unused = committed
            .iter()
            .filter(|(id, _)| live(**id) == 0)
            .map(|(_, size)| size.object);
        let space = self
            .volume_store
            .space_after_deletions(unpushed.chain(unused).sum());
        let Some(space) = space.filter(|space| space.is_nearly_full()) else {
            return Ok(false);
        };
        // Count the space that pending deletions will free: compaction may only be waiting for the space that its last
        // rewrite released.
        let copy_bytes_max = self.volume_store.copy_bytes_max() + space.left_bytes;
        Ok(self
            .choose(Pressure::ShortOfSpace, copy_bytes_max)?
            .is_empty())
    }

    fn written_bytes(&self) -> u64 {
        self.local.counters().written_bytes.load(Ordering::Relaxed)
    }

    fn is_written_to(&self) -> bool {
        let written = self.written_bytes();
        let much = self.filesystem.namespace().file_bytes() / WRITING_PART;
        let last = &mut self.pace.lock().last_writing;
        if written - last.map_or(0, |(_, before)| before) > much {
            *last = Some((Instant::now(), written));
        }
        last.is_some_and(|(at, _)| at.elapsed() < WRITING_TIME)
    }

    fn pressure(&self) -> Pressure {
        match self.volume_store.space() {
            Some(space) if space.is_nearly_full() || self.volume_store.needs_dead_space() => {
                Pressure::ShortOfSpace
            }
            Some(space) if !space.is_low() && self.is_written_to() => Pressure::Writing,
            _ => Pressure::AtRest,
        }
    }

    fn expected_scan(&self) -> Duration {
        let inodes = u32::try_from(self.filesystem.namespace().inodes()).unwrap_or(u32::MAX);
        let last = self.pace.lock().last_scan;
        last.map_or(SCAN_PER_INODE * inodes, |scan| scan.took)
    }

    fn share(&self, usual: u32) -> u32 {
        if self.is_nearly_full() {
            URGENT_SHARE
        } else {
            usual
        }
    }

    fn may_scan(&self, last: Option<TimedWork>, share: u32) -> bool {
        last.is_none_or(|last| last.ended.elapsed() >= last.took * self.share(share))
    }

    /// Reads the extents of all files. Returns the references to the chosen datafiles, and the bytes of datafiles that
    /// are now confirmed to be unused.
    fn scan(
        &self,
        chosen: Vec<DatafileId>,
        cancelled: &CancellationToken,
    ) -> Result<(References, u64), CompactionError> {
        // The order of these steps matters: a datafile that is committed now, and is neither the target of a copy nor
        // staged, gets no new references from writes that began earlier. See `CommittedData::found_unused`.
        let committed = self.committed.all();
        let copying_after = *self.copying_after.lock();
        let staged = self.local.staged();
        let settled = self.filesystem.wait_for_writes(WRITES_WAIT_MAX);
        let begun = Instant::now();
        let first = chosen.first().copied();
        let mut references = match first.is_some_and(|id| self.required.lock().contains(&id)) {
            true => References::to(chosen),
            false => References::to_optional(chosen),
        };
        let mut found = LiveBytes::new();
        let namespace = self.filesystem.namespace();
        let counted = namespace.references(&mut |owner, extent| {
            if cancelled.is_cancelled() {
                return ControlFlow::Break(());
            }
            *found.entry(extent.datafile).or_default() += extent.bytes;
            references.add(owner, extent);
            ControlFlow::Continue(())
        })?;
        self.pace.lock().last_scan = Some(TimedWork::since(begun));
        let counted = counted.ok_or(CompactionError::Cancelled)?;
        if let Some(crowded) = first.filter(|_| references.is_empty()) {
            tracing::info!(datafile = %crowded, "a datafile has too many references to be compacted");
            self.left_alone.lock().insert(crowded, Instant::now());
        }
        let mut unused_bytes = 0;
        if settled {
            let copied = |id: &DatafileId| copying_after.is_some_and(|last| *id > last);
            let candidates = committed
                .into_keys()
                .filter(|id| !copied(id) && !staged.contains(id));
            unused_bytes = self
                .committed
                .found_unused(unused(candidates, &counted, &found));
        }
        Ok((references, unused_bytes))
    }
}

/// Returns the datafiles that have no live byte according to both the counters and the scan. Logs each disagreement.
fn unused(
    datafiles: impl Iterator<Item = DatafileId>,
    counted: &LiveBytes,
    found: &LiveBytes,
) -> Vec<DatafileId> {
    let bytes = |of: &LiveBytes, id| of.get(&id).copied().unwrap_or_default();
    let mut unused = Vec::new();
    for id in datafiles {
        match (bytes(counted, id), bytes(found, id)) {
            (0, 0) => unused.push(id),
            (counted, found) if counted != found => {
                tracing::error!(
                    datafile = %id, counted, found,
                    "the live bytes of a datafile are counted wrongly; it is kept if either number is not 0"
                );
            }
            _ => {}
        }
    }
    unused
}
