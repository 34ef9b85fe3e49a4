//! The segments that one backend stores, each in a directory `VOLUME-EPOCH-NUMBER`. All calls block.

pub(crate) mod elsewhere;
pub(crate) mod read_only;
mod segment_files;

use crate::protocol::{
    ENTRY_BYTES_MAX, ReplicaAction, ReplicaAnswer, ReplicaError, ReplicaRequest,
};
use parking_lot::Mutex;
use qsfs_disk::media::Media;
use qsfs_types::api::SegmentId;
use qsfs_zstor::id::{Epoch, VolumeId};
use segment_files::SegmentFiles;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// Maximum number of segments on one backend.
const SEGMENTS_MAX: usize = 4_096;

/// How much of a backend's disk tails may take.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaLimits {
    /// Maximum size of all tails together.
    pub bytes_max: u64,
    /// Bytes of the disk that tails must leave free for shards, because only a push frees the space of a tail.
    pub free_bytes_min: u64,
}

impl Default for ReplicaLimits {
    fn default() -> Self {
        Self {
            bytes_max: 4 << 30,
            free_bytes_min: 1 << 30,
        }
    }
}

/// A segment, or why it cannot be used.
type SegmentSlot = Arc<Mutex<Result<SegmentFiles, ReplicaError>>>;

/// The copies of tails that one backend keeps on its disk.
#[derive(Debug)]
pub struct ReplicaStore {
    media: Arc<dyn Media>,
    dir: PathBuf,
    limits: ReplicaLimits,
    segments: Mutex<BTreeMap<(VolumeId, SegmentId), SegmentSlot>>,
    /// The bytes of each volume that has segments. No disk holds this lock up.
    bytes: Mutex<BTreeMap<VolumeId, u64>>,
}

impl ReplicaStore {
    /// Opens and verifies the segments in a directory, which is created if it is missing.
    pub fn open(
        media: Arc<dyn Media>,
        dir: PathBuf,
        limits: ReplicaLimits,
    ) -> Result<Self, ReplicaError> {
        media.create_dir_all(&dir).map_err(ReplicaError::failed)?;
        let mut segments = BTreeMap::new();
        let mut bytes = BTreeMap::<_, u64>::new();
        for name in media.list(&dir).map_err(ReplicaError::failed)? {
            if let Some(key) = parse_name(&name) {
                let files = SegmentFiles::open(&media, dir.join(name));
                *bytes.entry(key.0).or_default() += files.as_ref().map_or(0, SegmentFiles::bytes);
                segments.insert(key, Arc::new(Mutex::new(files)));
            }
        }
        Ok(Self {
            media,
            dir,
            limits,
            segments: Mutex::new(segments),
            bytes: bytes.into(),
        })
    }

    /// Bytes of all segments.
    pub fn bytes(&self) -> u64 {
        self.bytes.lock().values().sum()
    }

    /// Bytes of the segments of one volume.
    #[doc(hidden)]
    pub fn bytes_of(&self, volume: VolumeId) -> u64 {
        self.bytes.lock().get(&volume).copied().unwrap_or(0)
    }

    /// Bytes of one segment. It waits for a running request to that segment.
    #[doc(hidden)]
    pub fn segment_bytes(&self, key: (VolumeId, SegmentId)) -> u64 {
        let slot = self.segments.lock().get(&key).cloned();
        slot.map_or(0, |slot| {
            slot.lock().as_ref().map_or(0, SegmentFiles::bytes)
        })
    }

    /// Counts the change of a segment's size.
    fn count(&self, volume: VolumeId, before: u64, after: u64) {
        let mut bytes = self.bytes.lock();
        let sum = bytes.remove(&volume).unwrap_or(0) + after - before;
        if sum > 0 {
            bytes.insert(volume, sum);
        }
    }

    /// Lists all segments, including damaged segments.
    pub fn segments(&self) -> Vec<(VolumeId, SegmentId)> {
        self.segments.lock().keys().copied().collect()
    }

    /// Carries out a request.
    pub fn handle(
        &self,
        volume: VolumeId,
        request: ReplicaRequest,
    ) -> Result<ReplicaAnswer, ReplicaError> {
        let key = (volume, request.segment);
        match request.action {
            ReplicaAction::Probe => {
                return self
                    .check_room(ENTRY_BYTES_MAX)
                    .map(|()| ReplicaAnswer::default());
            }
            ReplicaAction::Create => self.create(key)?,
            _ => {}
        }
        let slot = self
            .segments
            .lock()
            .get(&key)
            .cloned()
            .ok_or(ReplicaError::Unknown)?;
        let mut slot = slot.lock();
        let files = slot.as_mut().map_err(|error| error.clone())?;
        let (before, mut entries) = (files.bytes(), Vec::new());
        let done = match request.action {
            ReplicaAction::Probe | ReplicaAction::Create | ReplicaAction::Inspect => Ok(()),
            ReplicaAction::Append(number, entry) => self
                .check_room(entry.len())
                .and_then(|()| files.append(number, &entry)),
            ReplicaAction::Fence => files.fence(),
            ReplicaAction::Read(from) => files.read(from, &mut entries),
            ReplicaAction::Trim(before) => files.trim(before),
        };
        self.count(volume, before, files.bytes());
        done.map(|()| ReplicaAnswer {
            first: files.first(),
            next: files.next(),
            entries,
        })
    }

    /// Deletes a segment that metad does not list.
    pub fn remove(&self, key: (VolumeId, SegmentId)) -> std::io::Result<()> {
        let slot = self.segments.lock().remove(&key);
        if let Some(Ok(files)) =
            slot.map(|slot| std::mem::replace(&mut *slot.lock(), Err(ReplicaError::Unknown)))
        {
            self.count(key.0, files.bytes(), 0);
        }
        let dir = self.path(key);
        for name in self.media.list(&dir)? {
            self.media.remove(&dir.join(name))?;
        }
        self.media.remove_dir(&dir)
    }

    fn create(&self, key: (VolumeId, SegmentId)) -> Result<(), ReplicaError> {
        let slot = Arc::new(Mutex::new(Err(ReplicaError::Unknown)));
        let mut files = slot.lock();
        let mut segments = self.segments.lock();
        if segments.contains_key(&key) {
            return Ok(());
        }
        if segments.len() >= SEGMENTS_MAX {
            return Err(ReplicaError::Full);
        }
        segments.insert(key, Arc::clone(&slot));
        drop(segments);
        *files = SegmentFiles::create(&self.media, self.path(key));
        self.count(key.0, 0, files.as_ref().map_or(0, SegmentFiles::bytes));
        Ok(())
    }

    fn check_room(&self, bytes: usize) -> Result<(), ReplicaError> {
        let free_bytes = self
            .media
            .space(&self.dir)
            .map_err(ReplicaError::failed)?
            .free_bytes;
        let fits = bytes <= ENTRY_BYTES_MAX
            && self.bytes() + bytes as u64 <= self.limits.bytes_max
            && free_bytes >= self.limits.free_bytes_min;
        if fits {
            Ok(())
        } else {
            Err(ReplicaError::Full)
        }
    }

    fn path(&self, (volume, id): (VolumeId, SegmentId)) -> PathBuf {
        self.dir
            .join(format!("{volume}-{}-{}", id.epoch, id.number))
    }
}

fn parse_name(name: &str) -> Option<(VolumeId, SegmentId)> {
    let (rest, number) = name.rsplit_once('-')?;
    let (volume, epoch) = rest.rsplit_once('-')?;
    Some((
        volume.parse().ok()?,
        SegmentId {
            epoch: Epoch(epoch.parse().ok()?),
            number: number.parse().ok()?,
        },
    ))
}
