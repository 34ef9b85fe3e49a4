//! Reads pieces from the places that the index has for them.

use super::index::{PieceIndex, PiecePlace, StripeKey};
use crate::scratch_table::ScratchError;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use qsfs_shards::internal::PieceSource;
use qsfs_shards::{PieceFault, ShardClients};
use qsfs_zdb::client::{ClientError, ScanEntry, ScanPage};
use qsfs_zdb::internal::read_around_bad_sectors;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{BackendId, ShardHash};
use qsfs_zstor::piece::{PIECE_BYTES_MAX, PIECE_HEADER_BYTES, PieceHeader, PieceKey, verify_piece};
use qsfs_zstor::record::EncodingRecord;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// A disk that keeps one read waiting for this long is given up. The kernel tries a bad sector for up to three minutes.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// The number of damaged pieces that are remembered, so that a bad sector is not read again and again.
const DAMAGED_MAX: usize = 65_536;
/// A page of a scan ends with the stripe that fills it.
const PAGE_PIECES: usize = 1_000;

/// The pieces on some disks of an index.
struct DiskPieces {
    index: Arc<PieceIndex>,
    disks: Range<usize>,
}

/// Why one copy of a piece was not read.
enum CopyFault {
    /// The datafile is gone, probably because an agent has compacted it.
    Removed,
    Damaged,
    Silent,
}

impl PieceIndex {
    /// Returns the pieces of one backend, by its position in the list with which the index was created.
    pub fn source_of(self: &Arc<Self>, backend: usize) -> Arc<dyn PieceSource> {
        Arc::new(DiskPieces {
            index: Arc::clone(self),
            disks: backend..backend + 1,
        })
    }

    /// Whether a disk has failed to read the remains of this piece since the last call.
    pub(crate) fn take_read_failure(&self, key: PieceKey) -> bool {
        self.read_failures.lock().remove(&key.to_bytes()[..])
    }

    /// Returns clients that find each piece on whichever disk has it.
    pub fn clients(self: &Arc<Self>) -> ShardClients {
        ShardClients::of_source(Arc::new(DiskPieces {
            index: Arc::clone(self),
            disks: 0..self.disks.len(),
        }))
    }
}

/// Returns a record with which [`PieceIndex::clients`] read a stripe. They need neither backends nor hashes from it.
pub(super) fn record_of(stripe: &Stripe) -> EncodingRecord {
    let shards = stripe.layout().geometry().total();
    let hashes = vec![ShardHash::from_bytes([0; 32]); shards];
    let record = stripe.record(&hashes, &vec![BackendId(0); shards]);
    record.expect("there is a hash and a backend for each shard")
}

fn unreadable_index(error: ScratchError) -> PieceFault {
    tracing::warn!(%error, "a piece cannot be looked up");
    PieceFault::Unreachable
}

impl DiskPieces {
    /// Reads up to `bytes_max` of a piece, from the first copy that `check` accepts.
    async fn read<T: Send + 'static>(
        &self,
        key: PieceKey,
        bytes_max: usize,
        check: fn(PieceKey, Bytes) -> Option<T>,
    ) -> Result<T, PieceFault> {
        loop {
            let places = self.index.places(StripeKey::of(key));
            let places = places.map_err(unreadable_index)?;
            let copies = places.get(&(key.shard, key.piece)).into_iter().flatten();
            let mut fault = PieceFault::Missing;
            let mut may_have_moved = false;
            for &place in copies.filter(|place| self.disks.contains(&place.disk)) {
                let check = move |value| check(key, value);
                match self.read_copy(place, bytes_max, check).await {
                    Ok(found) => return Ok(found),
                    Err(CopyFault::Damaged) => fault = PieceFault::Corrupt,
                    Err(CopyFault::Silent) => fault = PieceFault::Unreachable,
                    Err(CopyFault::Removed) => {
                        let index = Arc::clone(&self.index);
                        let update = spawn_blocking(move || index.note_removed(place));
                        may_have_moved |= update.await.unwrap_or(false);
                        // Another read may have updated the index meanwhile.
                        let now = self.index.places(StripeKey::of(key));
                        may_have_moved |= now.is_ok_and(|now| now != places);
                    }
                }
            }
            if !may_have_moved {
                return Err(fault);
            }
        }
    }

    async fn read_copy<T: Send + 'static>(
        &self,
        place: PiecePlace,
        bytes_max: usize,
        check: impl FnOnce(Bytes) -> Option<T> + Send + 'static,
    ) -> Result<T, CopyFault> {
        let disk = &self.index.disks[place.disk];
        let mut last_file = disk.turn.lock().await;
        if disk.is_silent.load(Ordering::Relaxed) {
            return Err(CopyFault::Silent);
        }
        if self.index.damaged.lock().contains(&place) {
            return Err(CopyFault::Damaged);
        }
        let path = disk.namespace.path_of(place.file);
        let open = last_file.take().filter(|(file, _)| *file == place.file);
        let reading = spawn_blocking(move || -> io::Result<_> {
            let file = match open {
                Some((_, file)) => file,
                None => Arc::new(File::open(path)?),
            };
            let mut value = vec![0; bytes_max.min(place.bytes as usize)];
            file.read_exact_at(&mut value, place.offset)?;
            Ok((file, check(value.into())))
        });
        let Ok(read) = tokio::time::timeout(SILENCE_MAX, reading).await else {
            disk.is_silent.store(true, Ordering::Relaxed);
            return Err(CopyFault::Silent);
        };
        match read {
            Ok(Ok((file, Some(found)))) => {
                *last_file = Some((place.file, file));
                Ok(found)
            }
            Ok(Err(error)) if error.kind() == ErrorKind::NotFound => Err(CopyFault::Removed),
            _ => {
                disk.damaged_pieces.fetch_add(1, Ordering::Relaxed);
                let mut damaged = self.index.damaged.lock();
                if damaged.len() >= DAMAGED_MAX {
                    damaged.clear();
                }
                damaged.insert(place);
                Err(CopyFault::Damaged)
            }
        }
    }

    /// Reads what is left of a damaged copy. Also returns whether the disk has delivered all of it.
    async fn read_damaged(&self, place: PiecePlace) -> Option<(Bytes, bool)> {
        let disk = &self.index.disks[place.disk];
        let _turn = disk.turn.lock().await;
        if disk.is_silent.load(Ordering::Relaxed) {
            return None;
        }
        let path = disk.namespace.path_of(place.file);
        let reading = spawn_blocking(move || {
            let file = File::open(path).ok()?;
            let bytes = (PIECE_HEADER_BYTES + PIECE_BYTES_MAX).min(place.bytes as usize);
            let mut has_failed = false;
            let value = read_around_bad_sectors(place.offset, bytes, |at, block| {
                let read = file.read_exact_at(block, place.offset + at as u64);
                has_failed |=
                    matches!(&read, Err(error) if error.kind() != ErrorKind::UnexpectedEof);
                read.is_ok()
            });
            Some((value.into(), !has_failed))
        });
        // Several bad sectors may take this long together, so the disk does not count as silent.
        let read = tokio::time::timeout(SILENCE_MAX, reading).await;
        read.ok()?.ok()?
    }

    fn page_after(&self, mut last: Option<StripeKey>) -> Result<Option<ScanPage>, ScratchError> {
        let disk = self.disks.start;
        let mut entries = Vec::new();
        while entries.len() < PAGE_PIECES
            && let Some(stripe) = self.index.next_stripe(disk, last)?
        {
            last = Some(stripe);
            for (piece, copies) in self.index.places(stripe)?.iter() {
                let here = copies.iter().find(|place| place.disk == disk);
                entries.extend(here.map(|place| ScanEntry {
                    key: Bytes::copy_from_slice(&stripe.piece(*piece).to_bytes()),
                    bytes: place.bytes.into(),
                    timestamp: 0,
                }));
            }
        }
        let cursor = entries.last().map(|entry| entry.key.clone());
        Ok(cursor.map(|cursor| ScanPage { cursor, entries }))
    }
}

impl PieceSource for DiskPieces {
    fn piece(&self, key: PieceKey) -> BoxFuture<'_, Result<(PieceHeader, Bytes), PieceFault>> {
        let verify = |key: PieceKey, value: Bytes| {
            let (header, _) = verify_piece(&value).ok()?;
            (header.key() == key).then(|| (header, value.slice(PIECE_HEADER_BYTES..)))
        };
        self.read(key, PIECE_HEADER_BYTES + PIECE_BYTES_MAX, verify)
            .boxed()
    }

    fn unverified(&self, key: PieceKey) -> BoxFuture<'_, Option<Bytes>> {
        async move {
            let verify = |_, value: Bytes| verify_piece(&value).is_ok().then_some(value);
            if let Ok(intact) = self
                .read(key, PIECE_HEADER_BYTES + PIECE_BYTES_MAX, verify)
                .await
            {
                return Some(intact);
            }
            let places = self.index.places(StripeKey::of(key)).ok()?;
            for &place in places.get(&(key.shard, key.piece))? {
                if !self.disks.contains(&place.disk) {
                    continue;
                }
                let read = self.read_damaged(place).await;
                if !matches!(read, Some((_, true))) {
                    let mut failed = self.index.read_failures.lock();
                    if failed.len() >= DAMAGED_MAX {
                        failed.clear();
                    }
                    failed.insert(key.to_bytes().to_vec());
                }
                let has_bytes = |(value, _): &(Bytes, bool)| value.iter().any(|byte| *byte != 0);
                if !matches!(read, Some((_, true))) && !read.iter().any(has_bytes) {
                    let disk = &self.index.disks[place.disk];
                    disk.has_withheld_piece.store(true, Ordering::Relaxed);
                }
                if let Some((value, _)) = read {
                    return Some(value);
                }
            }
            None
        }
        .boxed()
    }

    fn start(&self, key: PieceKey) -> BoxFuture<'_, Result<Bytes, PieceFault>> {
        self.read(key, PIECE_HEADER_BYTES, |_, start| Some(start))
            .boxed()
    }

    fn scan(&self, cursor: Option<&[u8]>) -> Result<Option<ScanPage>, ClientError> {
        let last = cursor.and_then(PieceKey::from_bytes).map(StripeKey::of);
        self.page_after(last)
            .map_err(|error| ClientError::Unreachable {
                endpoint: "in a directory".to_owned(),
                reason: error.to_string(),
            })
    }

    fn pieces(&self) -> u64 {
        let disks = self.index.disks[self.disks.clone()].iter();
        disks.map(|disk| disk.entries.load(Ordering::Relaxed)).sum()
    }

    fn fingerprint(&self) -> u64 {
        let disks = self.index.disks[self.disks.clone()].iter();
        let sums = disks.map(|disk| disk.fingerprint.load(Ordering::Relaxed));
        sums.fold(0, u64::wrapping_add)
    }
}
