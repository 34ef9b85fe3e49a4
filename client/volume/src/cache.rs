//! The cache: committed datafiles that are still on the local disk, evicted when space is needed.
//!
//! [`eviction`] chooses the datafiles, and this module drops them. An evicted datafile is read from its shards, for
//! which metad must have its record. So nothing is evicted after metad was restored from a backup, until metad's
//! records have been compared with the local state. Even then, each datafile stays until its shards have been found.

pub mod eviction;

use crate::cluster::Cluster;
use crate::space_check::reserve_bytes;
use crate::store::LocalStore;
use crate::store::layout::Stage;
use eviction::{Eviction, EvictionAction, EvictionCandidate, EvictionRequest};
use parking_lot::Mutex;
use qsfs_zstor::id::{DatafileId, Stream};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Default limit of the cache. A small disk lowers it to [`DISK_SHARE_PERCENT`] of the disk.
pub const DEFAULT_LIMIT_BYTES: u64 = 10 << 30;
/// Largest share of the disk that the default limit may take.
pub const DISK_SHARE_PERCENT: u64 = 80;
/// Until they are committed, the copies that compaction writes count as at most `1 / COPIES_PART` of the limit. Only a
/// single large extent makes them larger, and writers must not wait for that.
const COPIES_PART: u64 = 8;
/// Shortest time between two evictions by [`Cache::make_room_at_once`], however many changes are refused.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The sizes of the datafiles on the local disk, by kind, and the limit of the cache.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CacheStatus {
    /// Limit of the cache.
    pub limit_bytes: u64,
    /// Bytes of all local datafiles.
    pub local_bytes: u64,
    /// The part of `local_bytes` that may be evicted.
    pub evictable_bytes: u64,
    /// Datafiles that may be evicted.
    pub evictable_datafiles: u64,
    /// Bytes of data that is not committed.
    pub uncommitted_bytes: u64,
    /// Bytes of the meta stream, kept for a quick start.
    pub meta_bytes: u64,
    /// Number of damaged local copies that were dropped, because their data can be read from the shards.
    pub damaged_dropped: u64,
}

/// What `evict --all` did.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Evicted {
    /// Datafiles evicted.
    pub datafiles: u64,
    /// Total size of the evicted datafiles.
    pub bytes: u64,
    /// Files whose pages the kernel dropped.
    pub kernel_files: u64,
    /// Descriptions of what was not evicted and why, one line each.
    pub kept: Vec<String>,
}

/// Keeps the local datafiles within a size limit. It evicts committed datafiles, and holds writers if that is not
/// enough.
pub struct Cache {
    store: Arc<LocalStore>,
    cluster: Arc<dyn Cluster>,
    /// The time of the newest restore of metad for which the local state has been compared with metad's records.
    compared: AtomicU64,
    eviction: Eviction,
    looked: Mutex<Option<Instant>>,
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache")
            .field("eviction", &self.eviction)
            .finish_non_exhaustive()
    }
}

impl Cache {
    /// Creates a cache with this limit, or with the default limit. If metad was ever restored from a backup, nothing is
    /// evicted before [`Self::compared`] was called.
    pub fn new(
        store: Arc<LocalStore>,
        cluster: Arc<dyn Cluster>,
        limit_bytes: Option<u64>,
    ) -> Self {
        let limit_bytes = limit_bytes.unwrap_or_else(|| {
            let space = store.media().space(store.dir().root());
            space.map_or(DEFAULT_LIMIT_BYTES, |space| {
                DEFAULT_LIMIT_BYTES.min(space.total_bytes / 100 * DISK_SHARE_PERCENT)
            })
        });
        let cache = Self {
            store,
            cluster,
            compared: AtomicU64::new(0),
            eviction: Eviction::new(limit_bytes),
            looked: Mutex::new(None),
        };
        cache.measure_room();
        cache
    }

    /// Tells the backlog how much uncommitted data fits within the cache limit and on the disk.
    fn measure_room(&self) {
        let status = self.status();
        let space = self.store.media().space(self.store.dir().root());
        let on_disk = space.map_or(u64::MAX, |space| {
            let usable = space.free_bytes + status.evictable_bytes + status.uncommitted_bytes;
            usable.saturating_sub(reserve_bytes(space.total_bytes))
        });
        let in_cache = status.limit_bytes.saturating_sub(status.meta_bytes);
        self.store.backlog().set_room(in_cache.min(on_disk));
    }

    /// Notes that the local state was compared with the records of a metad that was restored at the time `began_anew`.
    pub fn compared(&self, began_anew: u64) {
        self.compared.store(began_anew, Ordering::Release);
    }

    /// Whether metad has a record of every datafile that is marked as committed here, as far as is known.
    pub fn may_evict(&self) -> bool {
        self.cluster.began_anew() <= self.compared.load(Ordering::Acquire)
    }

    fn files(&self) -> Vec<EvictionCandidate> {
        let evictable = |file: &crate::store::catalog::LocalFile| {
            file.name.stream == Stream::Data && file.name.stage == Stage::Pushed
        };
        let mut closed = self.store.catalog().all();
        let sealed_copies = closed.extract_if(.., |file| file.copies && !evictable(file));
        let sealed_copy_bytes: u64 = sealed_copies.map(|file| file.bytes).sum();
        let open_copy_bytes = self.store.open_copy_bytes();
        let copy_bytes =
            (sealed_copy_bytes + open_copy_bytes).min(self.eviction.limit_bytes() / COPIES_PART);
        let unverified = self.store.catalog().unverified().get().datafiles.clone();
        let mut files: Vec<EvictionCandidate> = closed
            .iter()
            .map(|file| EvictionCandidate {
                id: file.name.id,
                bytes: file.bytes,
                evictable: evictable(file) && !unverified.contains(&file.name.id),
                last_used: file.last_used(),
            })
            .collect();
        // Open datafiles count, and cannot be evicted.
        files.push(EvictionCandidate {
            id: DatafileId(u64::MAX),
            bytes: self.store.open_bytes().saturating_sub(open_copy_bytes) + copy_bytes,
            evictable: false,
            last_used: u64::MAX,
        });
        files
    }

    /// Evicts datafiles if the limit is exceeded, and holds writers if that is not enough.
    pub fn enforce_limit(&self) {
        self.look(self.store.full_disk().is_some());
    }

    /// Like [`Self::make_room`], for a change that cannot wait. Does nothing and returns false if this method has
    /// already made room within the last `LOOK_EVERY`.
    pub fn make_room_at_once(&self) -> bool {
        {
            let mut looked = self.looked.lock();
            if looked.is_some_and(|at| at.elapsed() < LOOK_EVERY) {
                return false;
            }
            *looked = Some(Instant::now());
        }
        self.make_room();
        true
    }

    /// Evicts datafiles for a write that found no space.
    pub fn make_room(&self) {
        let space = self.store.media().space(self.store.dir().root());
        // Start evicting when less than twice the reserve is free, because writes are refused as soon as less than the
        // reserve is free.
        self.look(space.is_ok_and(|space| space.free_bytes < 2 * reserve_bytes(space.total_bytes)));
    }

    /// Evicts datafiles to meet the limit. On a full disk, evicts everything that may be evicted.
    fn look(&self, disk_is_full: bool) {
        self.measure_room();
        if !self.may_evict() {
            return;
        }
        let files = self.files();
        let request = if disk_is_full {
            EvictionRequest::EvictAll(files)
        } else {
            EvictionRequest::Files(files)
        };
        self.carry_out(self.eviction.step(request));
    }

    /// Returns why writes fail for lack of local space, or `None` if they succeed.
    pub fn full(&self) -> Option<String> {
        if self.store.backlog().room_is_coming() {
            return None;
        }
        let status = self.status();
        let path = self.store.dir().root().display();
        if let Some(reason) = self.store.held() {
            return Some(format!("{path} has reached its limit: {reason}"));
        }
        let free_bytes = self.store.full_disk()?;
        // The disk does not count as full while something can be evicted, because the eviction follows soon.
        (status.evictable_bytes == 0).then(|| {
            format!(
                "the disk of {path} is full: {free_bytes} bytes are free, and {} bytes of the mount are not pushed yet",
                status.uncommitted_bytes
            )
        })
    }

    /// Evicts everything that may be evicted.
    pub fn evict_all(&self) -> Evicted {
        if !self.may_evict() {
            let kept = "everything: metad was restored, and its records are being compared with the local \
                 state; try again soon";
            return Evicted {
                kept: vec![kept.to_owned()],
                ..Evicted::default()
            };
        }
        let actions = self.eviction.step(EvictionRequest::EvictAll(self.files()));
        let (datafiles, bytes) = self.carry_out(actions);
        let status = self.status();
        let mut kept = Vec::new();
        if status.uncommitted_bytes > 0 {
            kept.push(format!(
                "{} bytes of data are not committed yet: run `qsfs sync` first",
                status.uncommitted_bytes
            ));
        }
        let is_verifying = self.store.catalog().unverified().get().began_anew.is_some();
        if is_verifying && status.evictable_bytes > 0 {
            kept.push(format!(
                "{} bytes stay until the writer has found their shards, because metad was restored from a backup",
                status.evictable_bytes
            ));
        }
        if status.meta_bytes > 0 {
            kept.push(format!(
                "{} bytes of journal and checkpoint stay for a quick start",
                status.meta_bytes
            ));
        }
        Evicted {
            datafiles,
            bytes,
            kernel_files: 0,
            kept,
        }
    }

    fn carry_out(&self, actions: Vec<EvictionAction>) -> (u64, u64) {
        let mut datafiles = 0;
        let mut bytes = 0;
        for action in actions {
            match action {
                EvictionAction::Drop(ids) => {
                    for id in ids {
                        // The datafile may be gone, or back in the push queue. Then nothing is evicted.
                        if let Some(evicted) = self.store.evict(id) {
                            datafiles += 1;
                            bytes += evicted;
                        }
                    }
                }
                EvictionAction::HoldWriters { bytes } => {
                    let limit = self.eviction.limit_bytes();
                    self.store.hold_writers(Some(format!(
                        "{bytes} local bytes cannot be dropped because they are not committed, and the cache limit is \
                         {limit} bytes"
                    )));
                }
                EvictionAction::ReleaseWriters => self.store.hold_writers(None),
            }
        }
        (datafiles, bytes)
    }

    /// Returns the current sizes of the datafiles on the local disk.
    pub fn status(&self) -> CacheStatus {
        let mut status = CacheStatus {
            limit_bytes: self.eviction.limit_bytes(),
            local_bytes: self.store.local_bytes(),
            uncommitted_bytes: self.store.open_bytes(),
            damaged_dropped: self
                .store
                .counters()
                .damaged_dropped
                .load(Ordering::Relaxed),
            ..CacheStatus::default()
        };
        for file in self.store.catalog().all() {
            match (file.name.stream, file.name.stage) {
                (Stream::Meta, _) => status.meta_bytes += file.bytes,
                (Stream::Data, Stage::Pushed) => {
                    status.evictable_bytes += file.bytes;
                    status.evictable_datafiles += 1;
                }
                (Stream::Data, _) => status.uncommitted_bytes += file.bytes,
            }
        }
        status
    }
}
