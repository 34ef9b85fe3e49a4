//! The complete store of a volume: the local store with its cache, and the shards on the backends.

use crate::backends::Backends;
use crate::cache::Cache;
use crate::cache::read_cache::ReadCache;
use crate::fetch::{FetchUnit, Fetcher};
use crate::push::committed_data::{CommittedData, DatafileSize};
use crate::space_check::{
    CompactionWait, SpaceCheck, SpaceClaim, VolumeSpace, WaitingWrite, reserve_bytes, scale,
};
use crate::store::LocalStore;
use crate::tail::progress::TailProgress;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_fs::namespace::{FileExtent, Namespace};
use qsfs_fs::read_ahead::ReaderPosition;
use qsfs_fs::store_api::{Capacity, DataExtent, Quota, Store, StoreError};
use qsfs_link::Class;
use qsfs_proto::api::{FsyncMode, Retention};
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::internal::DiskShares;
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::{Geometry, Policy};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// What a volume stores.
#[derive(Debug)]
struct VolumeContents {
    /// The namespace, which counts the bytes of all files.
    namespace: Arc<Namespace>,
    committed: Arc<CommittedData>,
}

/// Implements [`Store`] for a mounted volume.
#[derive(Debug)]
pub struct VolumeStore {
    local: Arc<LocalStore>,
    cache: Arc<Cache>,
    fetcher: Arc<Fetcher>,
    backends: Arc<Backends>,
    policy: Mutex<Policy>,
    /// The volume's quota, or 0 if it has none.
    quota_bytes: AtomicU64,
    /// Whether the volume has retention, so that releasing a datafile need not free its space.
    is_retained: AtomicBool,
    /// The bytes of released datafiles that retained states still need.
    held_bytes: AtomicU64,
    /// What the volume stores, to tell files from dead data.
    contents: OnceLock<VolumeContents>,
    runtime: Handle,
    space_check: SpaceCheck,
    /// Counts the room at full policy as `space_check` counts all room.
    policy_check: SpaceCheck,
    compaction_wait: Mutex<CompactionWait>,
    waiting_write: WaitingWrite,
    dead_since: Mutex<DeadBytes>,
    pub(crate) tail: Arc<TailProgress>,
}

/// The largest amount of dead data since metad last reported the pending deletions. Data that is released meanwhile is
/// no longer dead and not in that report yet, so the maximum keeps it counted. The next report includes such data and
/// resets the maximum, so nothing counts twice.
#[derive(Debug, Default)]
struct DeadBytes {
    answer: u64,
    most: u64,
}

impl DeadBytes {
    fn most(&mut self, answer: u64, now: u64) -> u64 {
        let before = match self.answer == answer {
            true => self.most,
            false => 0,
        };
        self.answer = answer;
        self.most = before.max(now);
        self.most
    }
}

/// The space on the backends that compaction may use.
#[derive(Default)]
struct CopyRoom {
    /// Bytes that copies may take.
    left_bytes: u64,
    /// The part of the volume that files may not fill.
    reserve_bytes: u64,
}

const VOLUME_FULL: &str = "the backends have no space left at this volume's policy; remove files and run \
     `qsfs sync`, or add backends, or raise its storage limit if it has one";

const SPACE_RETURNS: &str = "the backends are full, and the space of deleted files is still being freed; \
     try again in a minute";

const FULL_WITH_HISTORY: &str = "the backends have no space left, and removed data is kept until its retention ends; \
     `qsfs status` says when that is. Wait, or add backends";

/// Compaction copies at most `1 / COPIED_PART` of the free space at once, or the volume's reserve if that is more.
const COPIED_PART: u64 = 3;
/// Compaction leaves `1 / JOURNAL_PART` of the volume's reserve to journals.
const JOURNAL_PART: u64 = 4;
/// Replaces [`JOURNAL_PART`] under retention, where the reserve fills up again only when states expire.
const RETAINED_JOURNAL_PART: u64 = 2;

/// Estimates the space on the backends that dead data takes. Unpushed data counts too, because space is set aside for
/// it, and that space also returns.
fn dead_bytes(committed: DatafileSize, at_risk_bytes: u64, live_bytes: u64) -> u64 {
    let stored = committed.plain.saturating_add(at_risk_bytes);
    let dead = stored.saturating_sub(live_bytes).max(committed.dead);
    match committed.plain {
        0 => dead,
        _ => scale(dead, committed.object, committed.plain),
    }
}

impl VolumeStore {
    /// Returns those extents that must be fetched from the backends.
    fn remote_extents(&self, extents: &[FileExtent]) -> Vec<FileExtent> {
        let is_remote = |extent: &&FileExtent| {
            let range = extent.offset..extent.offset + extent.bytes;
            let is_cached = |cache: &ReadCache| cache.seems_to_hold(extent.datafile, range.clone());
            !extent.is_lost()
                && !self.local.has_data(extent.datafile, range.end)
                && !self.cache.read_cache().is_some_and(is_cached)
        };
        extents.iter().filter(is_remote).copied().collect()
    }

    /// Creates the store from its parts. `runtime` runs the fetches that threads outside of the runtime request.
    pub fn new(
        local: Arc<LocalStore>,
        cache: Arc<Cache>,
        fetcher: Arc<Fetcher>,
        backends: Arc<Backends>,
        geometry: Geometry,
        quota_bytes: u64,
        runtime: Handle,
    ) -> Self {
        Self {
            local,
            cache,
            fetcher,
            backends,
            policy: RequiredSurvival::default().with(geometry).into(),
            quota_bytes: AtomicU64::new(quota_bytes),
            is_retained: AtomicBool::default(),
            held_bytes: AtomicU64::default(),
            contents: OnceLock::new(),
            runtime,
            space_check: SpaceCheck::default(),
            policy_check: SpaceCheck::default(),
            compaction_wait: Mutex::default(),
            waiting_write: WaitingWrite::default(),
            dead_since: Mutex::default(),
            tail: Arc::default(),
        }
    }

    /// The space on the backends; `None` while no backend is known.
    pub fn space(&self) -> Option<VolumeSpace> {
        self.backends.volume_space(&self.local, self.geometry())
    }

    /// Returns the space at full policy once pending deletions are done and `dead_bytes` are freed. Writes are accepted
    /// up to [`Self::space`], which is more if locations are uneven. `None` if the disks cannot meet the policy.
    pub(crate) fn space_at_policy(&self, dead_bytes: u64) -> Option<VolumeSpace> {
        self.space_by_model(dead_bytes, |policy| self.backends.shares(policy))
    }

    fn space_by_model(
        &self,
        dead_bytes: u64,
        model: impl FnOnce(&Policy) -> DiskShares,
    ) -> Option<VolumeSpace> {
        let unpushed_bytes = self.local.unpushed_bytes();
        let policy = *self.policy.lock();
        let shares = model(&policy);
        let total_bytes = Some(shares.total_bytes()).filter(|bytes| *bytes > 0)?;
        let stored_bytes = self
            .contents
            .get()
            .map_or(0, |contents| contents.committed.total().object);
        // Free space does not show what data below policy will need, and is unknown for an absent home.
        let unused_bytes = total_bytes.saturating_sub(stored_bytes.saturating_sub(dead_bytes));
        let left_bytes = shares
            .free_bytes()
            .saturating_add(dead_bytes + self.backends.stopgap_room(&policy))
            .min(unused_bytes);
        let reserve_bytes = VolumeSpace {
            total_bytes,
            left_bytes,
        }
        .reserve_bytes(self.local.settings().datafile_bytes);
        Some(VolumeSpace {
            total_bytes,
            left_bytes: left_bytes.saturating_sub(unpushed_bytes + reserve_bytes),
        })
    }

    /// Whether the room at full policy is used up, and freeing dead data would make all data fit. If it would not, or
    /// while a location is absent, the copies of compaction would stay less safe than their originals.
    pub(crate) fn needs_dead_space(&self) -> bool {
        self.space_at_policy(0)
            .is_some_and(VolumeSpace::is_nearly_full)
            && !self.is_any_location_absent()
            && !self.is_beyond_policy()
    }

    /// Whether no room would be left at full policy even without the dead data.
    pub(crate) fn is_beyond_policy(&self) -> bool {
        self.space()
            .is_some_and(|accepted| self.offered_bytes(accepted) == 0)
    }

    /// Returns what `df` offers, apart from the quota. `accepted` is [`Self::space`].
    fn offered_bytes(&self, accepted: VolumeSpace) -> u64 {
        let (deleting_bytes, mut dead_bytes) = self.returning_parts();
        let policy = *self.policy.lock();
        let soon_bytes = accepted
            .left_bytes
            .saturating_add(deleting_bytes + self.backends.stopgap_room(&policy));
        let most = soon_bytes.saturating_add(dead_bytes);
        // Scheduled snapshots are removed only when writes are about to fail, which may be long after the policy has.
        if let Some((safe, contents)) = self.space_at_policy(0).zip(self.contents.get())
            && !(VolumeSpace {
                left_bytes: soon_bytes.saturating_sub(safe.left_bytes),
                ..accepted
            })
            .is_nearly_full()
            && !contents.namespace.has_user_snapshots()
        {
            dead_bytes = dead_bytes.saturating_sub(contents.namespace.snapshot_bytes());
        }
        self.space_at_policy(dead_bytes)
            .map_or(most, |safe| safe.left_bytes.min(most))
    }

    /// Returns the space that the volume will have once these dead bytes are released and the backends have done all
    /// deletions. Blocking.
    pub(crate) fn space_after_deletions(&self, dead_bytes: u64) -> Option<VolumeSpace> {
        self.runtime
            .block_on(self.backends.refresh(Duration::ZERO))
            .ok()?;
        let (deleting_bytes, _) = self.backends.returning_room(self.geometry());
        self.space().map(|space| VolumeSpace {
            left_bytes: space.left_bytes + deleting_bytes + dead_bytes,
            ..space
        })
    }

    /// Whether copies would cross the internet although the disks have ample room.
    pub(crate) fn spares_link(&self) -> bool {
        let mut spaces = self.space().into_iter().chain(self.space_at_policy(0));
        self.backends
            .remote()
            .iter()
            .any(|id| self.backends.is_own(*id))
            && !spaces.any(VolumeSpace::is_low)
    }

    pub(crate) fn is_any_location_absent(&self) -> bool {
        self.backends.is_any_location_absent()
    }

    /// Returns how many bytes compaction may copy in one rewrite, given the space that is left for copies.
    pub fn copy_bytes_max(&self) -> u64 {
        let room = self.room_for_copies();
        room.left_bytes
            .min(room.reserve_bytes.max(room.left_bytes / COPIED_PART))
    }

    /// Returns how many bytes of copies get the full policy, before the unpushed data has taken its part. Uneven disks
    /// would take more, and old files would then depend on the larger home. Returns `None` if no copy can get the
    /// policy, or if writes would stop unless compaction goes on.
    pub(crate) fn room_for_safe_copies(&self) -> Option<u64> {
        if self.space()?.is_nearly_full() || self.is_any_location_absent() {
            return None;
        }
        let policy = *self.policy.lock();
        let shares = self.backends.shares_after(&policy, &BTreeMap::new());
        let room = VolumeSpace {
            total_bytes: Some(shares.total_bytes()).filter(|bytes| *bytes > 0)?,
            left_bytes: shares.free_bytes(),
        };
        let reserve_bytes = room.reserve_bytes(self.local.settings().datafile_bytes);
        Some(room.left_bytes.saturating_sub(reserve_bytes / JOURNAL_PART))
    }

    /// Reserves space for copies, so that writes cannot take it. Returns `None` if the space is not available.
    pub(crate) fn claim_for_copies(&self, bytes: u64) -> Option<SpaceClaim<'_>> {
        self.space_check
            .claim(bytes, || self.room_for_copies().left_bytes)
    }

    /// Returns the space that copies may take. A part of the reserve is left for journals, because nothing can be
    /// released without a journal.
    fn room_for_copies(&self) -> CopyRoom {
        let unpushed_bytes = self.local.unpushed_bytes();
        let Some(known) = self.backends.plain_room(self.geometry()) else {
            return CopyRoom::default();
        };
        let reserve = known.reserve_bytes(self.local.settings().datafile_bytes);
        let journal_bytes = match self.is_retained() {
            true => reserve / RETAINED_JOURNAL_PART,
            false => reserve / JOURNAL_PART,
        };
        // The reserve for names may have grown into that of a full volume, which only compaction can empty. So copies
        // borrow from it, unless retention still holds what earlier copies have replaced.
        let borrowed = self
            .backends
            .plain_room_with_reserve(self.geometry())
            .filter(|_| self.held_bytes() == 0);
        CopyRoom {
            left_bytes: known
                .left_bytes
                .max(borrowed.map_or(0, |all| all.left_bytes.min(reserve)))
                .saturating_sub(unpushed_bytes + journal_bytes),
            reserve_bytes: reserve,
        }
    }

    /// Sets the sources from which the quota and `statfs` count the volume's contents. Only the first call has an
    /// effect.
    pub fn count_contents(&self, namespace: &Arc<Namespace>, committed: &Arc<CommittedData>) {
        // A volume has only one namespace, so a second call changes nothing.
        let _ = self.contents.set(VolumeContents {
            namespace: Arc::clone(namespace),
            committed: Arc::clone(committed),
        });
    }

    /// Returns the space that the backends can free when it is needed: shards that wait for deletion, dead data that is
    /// not released yet, and data that only scheduled snapshots use. Under retention only the first is certain.
    fn returning_bytes(&self) -> u64 {
        let (deleting, dead) = self.returning_parts();
        deleting.saturating_add(dead)
    }

    /// Divides [`Self::returning_bytes`] into what waits for deletion, and the rest.
    fn returning_parts(&self) -> (u64, u64) {
        let (deleting, answer) = self.backends.returning_room(self.geometry());
        if self.is_retained() {
            return (deleting, 0);
        }
        let dead = self.dead_since.lock().most(answer, self.dead_bytes());
        (deleting, dead)
    }

    /// Estimates the data that no file uses, whether it is committed or still to be pushed. The result is not exact,
    /// because shared data counts several times.
    fn dead_bytes(&self) -> u64 {
        let Some(VolumeContents {
            namespace,
            committed,
        }) = self.contents.get()
        else {
            return 0;
        };
        let kept = match namespace.has_user_snapshots() {
            true => namespace.snapshot_bytes(),
            false => 0,
        };
        let live = namespace.file_bytes().saturating_add(kept);
        dead_bytes(committed.total(), self.local.at_risk().bytes, live)
    }

    fn geometry(&self) -> Geometry {
        self.policy.lock().geometry
    }

    /// Sets the policy with which free space is calculated.
    pub(crate) fn set_policy(&self, policy: Policy) {
        *self.policy.lock() = policy;
    }

    pub(crate) fn set_fsync(&self, mode: FsyncMode) {
        self.local
            .backlog()
            .with_offsite(|budget, _| budget.is_fsync_remote = mode != FsyncMode::Local);
        self.tail.with(|tail| tail.mode = mode);
    }

    /// Applies a new quota at once; 0 removes it.
    pub fn set_quota(&self, quota_bytes: u64) {
        self.quota_bytes.store(quota_bytes, Ordering::Release);
    }

    /// Applies what metad has answered about the retention of the volume.
    pub(crate) fn set_retention(&self, retention: &Retention) {
        self.is_retained.store(retention.is_on(), Ordering::Release);
        self.held_bytes
            .store(retention.held_bytes, Ordering::Release);
    }

    /// Whether the volume has retention, according to the last answer of metad.
    pub(crate) fn is_retained(&self) -> bool {
        self.is_retained.load(Ordering::Acquire)
    }

    /// The plaintext bytes that only retained states need, according to the last answer of metad.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.held_bytes.load(Ordering::Acquire)
    }

    /// Returns what `statfs` shows as used. Under retention, that includes all deleted data that is still stored.
    fn used_bytes(&self) -> u64 {
        let stored_bytes = match self.contents.get() {
            Some(contents) if self.is_retained() => {
                contents.committed.total().plain + self.local.at_risk().bytes
            }
            _ => 0,
        };
        self.file_bytes()
            .max(stored_bytes)
            .saturating_add(self.held_bytes())
    }

    /// Refuses data that exceeds the quota while retention holds something. The filesystem lets overwrites pass, but
    /// under retention they take new space too.
    fn check_held_quota(&self, bytes: u64) -> Result<(), StoreError> {
        match self.quota() {
            Some(quota) if bytes > quota.left_bytes && self.held_bytes() > 0 => {
                Err(StoreError::OverQuota(quota.limit_bytes))
            }
            _ => Ok(()),
        }
    }

    /// Refuses new data for which the backends or the quota have no room.
    pub(crate) fn admit(&self, bytes: u64) -> Result<(), StoreError> {
        self.check_held_quota(bytes)?;
        let left = || self.space().map(|room| room.left_bytes);
        match self.space_check.admit(bytes, left) {
            true => {
                self.waiting_write.note_ended(bytes);
                self.wait_for_compaction(bytes)
            }
            false => Err(self.refuse_write(bytes)),
        }
    }

    /// Holds a write back that `df` has offered room for, while deleted data still takes that room. Uneven disks would
    /// accept the write below the policy, and then the copies of compaction too.
    fn wait_for_compaction(&self, bytes: u64) -> Result<(), StoreError> {
        let now = Instant::now();
        if self.compaction_wait.lock().lets_pass(now) {
            return Ok(());
        }
        let as_it_is = |policy: &Policy| self.backends.shares_after(policy, &BTreeMap::new());
        let left = || self.space_by_model(0, as_it_is).map(|room| room.left_bytes);
        if self.policy_check.admit(bytes, left) {
            *self.compaction_wait.lock() = CompactionWait::Idle;
            return Ok(());
        }
        // Compaction may leave some dead data in place, and waits while a location is absent.
        let least_bytes = bytes.saturating_add(reserve_bytes(self.file_bytes()));
        let room_returns = !self.is_any_location_absent()
            && self
                .space()
                .is_some_and(|accepted| self.offered_bytes(accepted) >= least_bytes);
        let is_pushing = self.local.backlog().room_is_coming();
        if !self
            .compaction_wait
            .lock()
            .must_wait(room_returns, is_pushing, now)
        {
            return Ok(());
        }
        self.local.ask_for_room();
        Err(StoreError::SpaceReturns(SPACE_RETURNS))
    }

    /// Returns the room that the backends must have before a waiting write or a blocked push can go on, or 0. metad
    /// deletes needed copies only for this.
    pub(crate) fn wanted_bytes(&self, is_push_blocked: bool) -> u64 {
        let unpushed_bytes = self.local.unpushed_bytes();
        let datafile_bytes = self.local.settings().datafile_bytes;
        let waiting = self.waiting_write.bytes();
        match waiting.and_then(|bytes| Some((bytes, self.backends.plain_room(self.geometry())?))) {
            Some((bytes, room)) => self.needed_bytes(bytes, room),
            None if is_push_blocked => unpushed_bytes.min(datafile_bytes),
            None => 0,
        }
    }

    /// The bytes of names that the backends can take after all that is not pushed yet, if that is known. Shards that
    /// wait for deletion give way to a blocked push.
    pub(crate) fn room_for_names(&self) -> Option<u64> {
        let room = self.backends.plain_room_with_reserve(self.geometry())?;
        let (deleting_bytes, _) = self.backends.returning_room(self.geometry());
        let room_bytes = room.left_bytes.saturating_add(deleting_bytes);
        Some(room_bytes.saturating_sub(self.local.unpushed_bytes()))
    }

    /// The room that the backends must have to accept a write of this size.
    fn needed_bytes(&self, bytes: u64, room: VolumeSpace) -> u64 {
        let reserve_bytes = room.reserve_bytes(self.local.settings().datafile_bytes);
        bytes.saturating_add(self.local.unpushed_bytes() + reserve_bytes)
    }

    /// Whether a write fits once the shards that wait for deletion are gone. However few they are, needed copies go
    /// only if a write asks for their room.
    fn fits_after_deletions(&self, bytes: u64) -> bool {
        let (deleting_bytes, _) = self.backends.returning_room(self.geometry());
        let room = self.backends.plain_room(self.geometry());
        room.is_some_and(|room| {
            deleting_bytes > 0
                && room.left_bytes.saturating_add(deleting_bytes) >= self.needed_bytes(bytes, room)
        })
    }

    /// Returns the error for a write that the backends have no space for, and asks for space if any can be freed.
    fn refuse_write(&self, bytes: u64) -> StoreError {
        let returns = self.returning_bytes() > reserve_bytes(self.file_bytes())
            || self.fits_after_deletions(bytes);
        if returns || self.backends.delays_deletions() {
            self.waiting_write.note_refused(bytes);
            self.local.ask_for_room();
        } else {
            self.waiting_write.note_ended(bytes);
        }
        if returns {
            return StoreError::SpaceReturns(SPACE_RETURNS);
        }
        StoreError::VolumeFull(match self.is_retained() {
            true => FULL_WITH_HISTORY,
            false => VOLUME_FULL,
        })
    }

    fn file_bytes(&self) -> u64 {
        let contents = self.contents.get();
        contents.map_or(0, |contents| contents.namespace.file_bytes())
    }

    /// Returns the parts of a datafile's range that are neither in a local datafile nor in the read cache. Blocking.
    pub fn missing(&self, datafile: DatafileId, range: Range<u64>) -> Vec<Range<u64>> {
        match self.cache.read_cache() {
            _ if self.local.has_data(datafile, range.end) => Vec::new(),
            Some(read_cache) => read_cache.missing(datafile, range),
            None => vec![range],
        }
    }

    /// Fetches a range of a datafile into the read cache, as far as the cache has room. This does not count as a read.
    pub fn warm(
        &self,
        datafile: DatafileId,
        range: Range<u64>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let fetcher = Arc::clone(&self.fetcher);
        Box::pin(async move { fetcher.warm(datafile, range).await })
    }

    /// See [`Cache::awaits_metad`].
    pub(crate) fn cache_awaits_metad(&self) -> bool {
        self.cache.awaits_metad()
    }

    pub(crate) fn fetcher(&self) -> &Arc<Fetcher> {
        &self.fetcher
    }

    /// Returns the store on the local disk.
    pub const fn local(&self) -> &Arc<LocalStore> {
        &self.local
    }
}

impl Store for VolumeStore {
    fn clock(&self) -> qsfs_proto::internal::ClusterClock {
        self.backends.cluster.clock()
    }

    fn append_data(&self, data: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        self.admit(data.len() as u64)?;
        self.local.append_data(data)
    }

    fn append_journal(&self, record: &[u8]) -> Result<(), StoreError> {
        let outcome = self.local.append_journal(record);
        // Evict at once instead of waiting for space, because the kernel keeps the directory locked until we answer.
        if matches!(outcome, Err(StoreError::NoSpace(_))) && self.cache.make_room_at_once() {
            return self.local.append_journal(record);
        }
        outcome
    }

    fn sync(&self) -> Result<(), StoreError> {
        let contents = self.contents.get();
        let sequence = contents.map_or(0, |contents| contents.namespace.applied_sequence());
        self.local.sync()?;
        self.tail.wait(sequence, &self.local)
    }

    fn read_local(
        &self,
        datafile: DatafileId,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<bool, StoreError> {
        if self.local.read_data(datafile, offset, buf)? {
            return Ok(true);
        }
        let Some(read_cache) = self.cache.read_cache() else {
            return Ok(false);
        };
        // The first read of what was just read ahead goes to the fetcher's memory, so that the read-ahead continues.
        let was_read_ahead =
            !read_cache.was_read(datafile, offset) && self.fetcher.is_in_memory(datafile, offset);
        if was_read_ahead || !read_cache.read(datafile, offset, buf) {
            return Ok(false);
        }
        read_cache.note_read(datafile, offset..offset + buf.len() as u64);
        Ok(true)
    }

    fn count_read(&self, local_bytes: u64, missing_bytes: u64) {
        self.cache.count_read(local_bytes, missing_bytes);
    }

    fn note_read(&self, datafile: DatafileId, bytes: std::ops::Range<u64>) {
        if let Some(file) = self.local.catalog().get(datafile) {
            file.usage.lock().note_read(bytes);
        } else if let Some(read_cache) = self.cache.read_cache() {
            read_cache.note_read(datafile, bytes);
        }
    }

    fn note_move(&self, source: (DatafileId, u64), copy: &DataExtent) {
        self.cache.follow_move(source, copy);
    }

    fn fetch(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        let fetcher = Arc::clone(&self.fetcher);
        Box::pin(fetcher.read_for_program(FetchUnit::Groups, datafile, offset, bytes))
    }

    fn fetch_sample(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        let fetcher = Arc::clone(&self.fetcher);
        Box::pin(fetcher.read_for_program(FetchUnit::Chunks, datafile, offset, bytes))
    }

    fn capacity(&self) -> Capacity {
        let Some(room) = self.space() else {
            return Capacity::default();
        };
        let allowed = self.quota().map_or(u64::MAX, |quota| quota.left_bytes);
        let free_bytes = self.offered_bytes(room).min(allowed);
        Capacity {
            total_bytes: self.used_bytes().saturating_add(free_bytes),
            free_bytes,
        }
    }

    fn quota(&self) -> Option<Quota> {
        let limit_bytes = self.quota_bytes.load(Ordering::Acquire);
        (limit_bytes > 0).then(|| Quota {
            limit_bytes,
            left_bytes: limit_bytes
                .saturating_sub(self.file_bytes())
                .saturating_sub(self.held_bytes()),
        })
    }

    fn may_wait(&self) -> bool {
        self.local.held().is_some()
    }

    fn write_delay(&self, bytes: u64) -> Duration {
        self.local.backlog().write_delay(bytes)
    }

    fn delay_over(&self, delay: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.local.backlog().delay_over(delay))
    }

    fn room_is_coming(&self) -> bool {
        self.local.backlog().room_is_coming()
    }

    fn room_made(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.local.room_made())
    }

    fn scratch_dir(&self) -> Option<&Path> {
        Some(self.local.dir().root())
    }

    fn note_request(&self) {
        self.local.note_request();
    }

    fn prefetch(&self, datafile: DatafileId, offset: u64, bytes: u32) {
        let _inside = self.runtime.enter();
        self.fetcher.prefetch(datafile, offset, bytes);
    }

    fn prefetch_for(&self, reader: &Arc<ReaderPosition>, extents: &[FileExtent]) {
        let _inside = self.runtime.enter();
        self.fetcher
            .prefetch_for(reader, &self.remote_extents(extents));
    }

    fn prefetch_in_file(
        &self,
        reader: &Arc<ReaderPosition>,
        extents: &[FileExtent],
        file_bytes: u64,
    ) {
        let _inside = self.runtime.enter();
        (self.fetcher).prefetch_in_file(reader, &self.remote_extents(extents), file_bytes);
    }

    fn fetch_in_background(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        let fetcher = Arc::clone(&self.fetcher);
        Box::pin(async move {
            fetcher
                .read_as(Class::Background, datafile, offset, bytes)
                .await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `df` showed a fifth of the space after a file as large as the volume was deleted before it was pushed, and
    /// writes could be refused.
    #[test]
    fn deleted_data_that_was_not_pushed_returns_too() {
        let size = |plain, object| DatafileSize {
            plain,
            object,
            dead: 0,
        };
        assert_eq!(dead_bytes(size(0, 0), 200, 0), 200);
        assert_eq!(dead_bytes(size(50, 50), 200, 10), 240);
        assert_eq!(dead_bytes(size(100, 50), 0, 60), 20);
        assert_eq!(dead_bytes(size(100, 100), 20, 130), 0);
    }

    #[test]
    fn released_data_counts_until_metad_counts_it() {
        let mut dead = DeadBytes::default();
        assert_eq!(dead.most(1, 10), 10);
        assert_eq!(dead.most(1, 30), 30);
        // 25 were released.
        assert_eq!(dead.most(1, 5), 30);
        assert_eq!(dead.most(2, 5), 5);
        assert_eq!(dead.most(2, 0), 5);
    }
}
