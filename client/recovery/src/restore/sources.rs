//! Mirrors and old disks as sources of an object.

use crate::disks::index::PieceIndex;
use async_trait::async_trait;
use bytes::Bytes;
use qsfs_mirror::internal::{Mirror, MirrorError, MirroredDatafile};
use qsfs_shards::ShardClients;
use qsfs_volume::internal::{ObjectSource, ObjectVersion, PieceHolders};
use qsfs_zstor::codec::{ObjectError, ObjectHeader};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::{PieceKey, verify_piece};
use qsfs_zstor::record::EncodingRecord;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A request to a mirror takes this many bytes.
const READ_AHEAD_BYTES: u64 = 4 << 20;

/// One file of a mirror.
pub(super) struct MirrorCopy<'a> {
    mirror: &'a Mirror,
    name: MirroredDatafile,
    /// Whether the copy will probably be read whole. Otherwise its header is read without the bytes behind it.
    is_preferred: bool,
    /// The range that was asked for last, with its bytes if they could be read.
    ahead: (Range<u64>, Option<Bytes>),
    /// Set once the mirror has failed. It is not asked again.
    pub(super) outage: Option<MirrorError>,
    /// The file, if a read of it has failed as on a bad sector. A disk that resets gives the same error.
    pub(super) unreadable: Option<String>,
    /// Whether a chunk was read. The header may come from the page cache.
    pub(super) has_delivered: bool,
}

impl<'a> MirrorCopy<'a> {
    pub(super) const fn new(
        mirror: &'a Mirror,
        name: MirroredDatafile,
        is_preferred: bool,
    ) -> Self {
        Self {
            mirror,
            name,
            is_preferred,
            ahead: (0..0, None),
            outage: None,
            unreadable: None,
            has_delivered: false,
        }
    }

    async fn read(&mut self, range: Range<u64>) -> Option<Bytes> {
        if range.start < self.ahead.0.start || range.end > self.ahead.0.end {
            let end = self
                .name
                .bytes()
                .min(range.start + READ_AHEAD_BYTES)
                .max(range.end);
            // The last request may have ended within this chunk.
            let known = self
                .part_ahead(range.start..self.ahead.0.end)
                .unwrap_or_default();
            let read = self.request(range.start + known.len() as u64..end).await;
            self.ahead = (
                range.start..end,
                read.map(|read| [known, read].concat().into()),
            );
        }
        match self.part_ahead(range.clone()) {
            // A bad sector fails a whole request, so the chunks near it are read one by one.
            None => self.request(range).await,
            found => found,
        }
    }

    fn part_ahead(&self, range: Range<u64>) -> Option<Bytes> {
        let (ahead, bytes) = (&self.ahead.0, self.ahead.1.as_ref()?);
        let at = |offset: u64| usize::try_from(offset.checked_sub(ahead.start)?).ok();
        Some(bytes.slice_ref(bytes.get(at(range.start)?..at(range.end)?)?))
    }

    async fn read_start(&mut self, bytes: usize) -> Option<Bytes> {
        match self.is_preferred {
            true => self.read(0..bytes as u64).await,
            false => self.request(0..bytes as u64).await,
        }
    }

    /// Needs no byte behind the header, because an unreadable sector may lie there.
    async fn read_header(&mut self, key: &VolumeKey) -> Option<Bytes> {
        let start = self.read_start(ObjectHeader::encoded_len(0)).await?;
        match ObjectHeader::open(key, &start) {
            Err(ObjectError::Length { want, .. }) => self.read_start(want).await,
            _ => Some(start),
        }
    }

    async fn request(&mut self, range: Range<u64>) -> Option<Bytes> {
        if self.outage.is_some() || range.end > self.name.bytes() {
            return None;
        }
        match self.mirror.read_object(self.name, range, Some).await {
            // Nothing must be given up that the server may deliver later.
            Err(error) if !error.is_loss() || matches!(error, MirrorError::Withheld(_)) => {
                self.outage = Some(error);
                None
            }
            Err(MirrorError::Damaged(file)) => {
                self.unreadable = Some(file);
                None
            }
            read => read.ok(),
        }
    }
}

/// A server may have damaged the bytes only on their way, so what does not authenticate is requested once more.
#[async_trait]
impl ObjectSource for MirrorCopy<'_> {
    async fn header(&mut self, key: &VolumeKey) -> Option<Vec<u8>> {
        let mut header = self.read_header(key).await?;
        if ObjectHeader::open(key, &header).is_err() {
            self.is_preferred = false;
            header = self.read_header(key).await?;
        }
        Some(header.into())
    }

    async fn chunk(&mut self, version: &ObjectVersion, chunk: u32) -> Option<Vec<u8>> {
        let range = version.header.object_range(chunk..chunk + 1);
        let mut cipher = self.read(range.clone()).await?;
        self.has_delivered = true;
        if version.open(chunk, &cipher).is_none() {
            cipher = self.request(range).await?;
            version.open(chunk, &cipher)?;
        }
        Some(cipher.into())
    }
}

/// The pieces of one stripe on the given disks, in the cluster, or some in each.
pub(super) struct OutsidePieces<'a> {
    disks: Option<(&'a PieceIndex, ShardClients)>,
    cluster: Option<(&'a ShardClients, &'a EncodingRecord)>,
    /// Whether a read of a disk has failed as on a bad sector. A disk that resets gives the same error.
    pub(super) has_failed: AtomicBool,
}

impl<'a> OutsidePieces<'a> {
    pub(super) fn new(
        disks: Option<&'a Arc<PieceIndex>>,
        cluster: Option<(&'a ShardClients, &'a EncodingRecord)>,
    ) -> Self {
        Self {
            disks: disks.map(|index| (&**index, index.clients())),
            cluster,
            has_failed: AtomicBool::new(false),
        }
    }

    async fn on_disks(&self, key: PieceKey) -> Option<Bytes> {
        let (index, clients) = self.disks.as_ref()?;
        let value = clients.unverified(BackendId(0), key).await;
        self.has_failed
            .fetch_or(index.take_read_failure(key), Ordering::Relaxed);
        value
    }
}

#[async_trait]
impl PieceHolders for OutsidePieces<'_> {
    /// Returns an intact value of a piece if there is one, or else a damaged one.
    async fn piece(&self, key: PieceKey) -> Option<Bytes> {
        let is_intact = |value: &Bytes| verify_piece(value).is_ok();
        let on_disks = self.on_disks(key).await;
        let Some((clients, record)) = self.cluster.filter(|_| !on_disks.iter().any(is_intact))
        else {
            return on_disks;
        };
        let backend = record.shards[key.shard as usize].backend;
        match clients.unverified(backend, key).await {
            Some(value) if is_intact(&value) => Some(value),
            other => on_disks.or(other),
        }
    }
}
