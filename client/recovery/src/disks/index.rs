//! The index of the pieces in the directories of backends. It is a temporary table with these rows:
//!
//! ```text
//! p | disk | stripe | 0-db datafile  ->  the entries of that stripe in that datafile
//! s | stripe                         ->  the header of one of its pieces
//! m | stripe                         ->  the same, for journals and checkpoints only
//! u | stripe                         ->  if a datafile has only damaged headers of it: a rebuilt one, or nothing
//! ```
//!
//! A stripe is its volume, datafile and salt. The entries come from the snapshots of the 0-db, so building the index
//! reads no payload, and only one header of each stripe.

mod lost_header;

use super::{BackendFiles, DiskError};
use crate::scratch_table::{ScratchError, ScratchTable};
use parking_lot::Mutex;
use qsfs_disk::datafile::DatafileError;
use qsfs_tail::internal::StoredTailFile;
use qsfs_zdb::internal::{ReadOnlyNamespace, read_around_bad_sectors};
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{DatafileId, Salt, Stream, VolumeId};
use qsfs_zstor::piece::{PIECE_BYTES_MAX, PIECE_HEADER_BYTES, PieceHeader, PieceKey};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

const ENTRIES: u8 = b'p';
const STRIPE: u8 = b's';
const META_STRIPE: u8 = b'm';
const UNDESCRIBED: u8 = b'u';
/// The number of stripes whose places stay in memory.
const CACHED_STRIPES: usize = 16;
/// An agent appends only to its newest datafiles, so an update looks for growth in only so many.
const GROWING_DATAFILES: usize = 4;

/// Identifies a stripe. Its bytes sort by volume and datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StripeKey {
    volume: VolumeId,
    datafile: DatafileId,
    salt: Salt,
}

impl StripeKey {
    pub(super) const fn of(key: PieceKey) -> Self {
        Self {
            volume: key.volume,
            datafile: key.datafile,
            salt: key.salt,
        }
    }

    pub(super) const fn piece(self, (shard, piece): (u32, u32)) -> PieceKey {
        PieceKey {
            volume: self.volume,
            datafile: self.datafile,
            salt: self.salt,
            shard,
            piece,
        }
    }

    fn after(self, prefix: &[u8]) -> Vec<u8> {
        let id = self.datafile.0.to_be_bytes();
        [prefix, self.volume.as_bytes(), &id, self.salt.as_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (volume, rest) = bytes.split_first_chunk()?;
        let (datafile, rest) = rest.split_first_chunk()?;
        Some(Self {
            volume: VolumeId::from_bytes(*volume),
            datafile: DatafileId(u64::from_be_bytes(*datafile)),
            salt: Salt::from_bytes(*rest.first_chunk()?),
        })
    }
}

/// An entry of a 0-db datafile.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct IndexedEntry {
    shard: u32,
    piece: u32,
    version: u64,
    is_deleted: bool,
    offset: u64,
    bytes: u32,
}

/// Where one copy of a piece is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct PiecePlace {
    pub(super) disk: usize,
    pub(super) file: u32,
    pub(super) offset: u64,
    pub(super) bytes: u32,
}

/// The copies of the pieces of a stripe, by shard and piece.
pub(super) type StripePlaces = BTreeMap<(u32, u32), Vec<PiecePlace>>;

/// The length of a datafile and the time of its last change. An agent also appends within the length.
type FileStamp = (u64, SystemTime);

/// One backend of the index.
pub(super) struct IndexedDisk {
    files: BackendFiles,
    pub(super) namespace: ReadOnlyNamespace,
    /// The datafiles as they were when they were indexed. An update holds the lock.
    indexed: Mutex<BTreeMap<u32, Option<FileStamp>>>,
    pub(super) entries: AtomicU64,
    /// The sum of the versions of all entries.
    pub(super) fingerprint: AtomicU64,
    unreadable_files: Mutex<BTreeSet<u32>>,
    pub(super) damaged_pieces: AtomicU64,
    /// Whether all reads of some piece have failed.
    pub(super) has_withheld_piece: AtomicBool,
    /// Whether a read has hung. Nothing more is read from the disk then.
    pub(super) is_silent: AtomicBool,
    /// Reads wait for this lock in their order, which keeps them in sequence. It guards the datafile read last.
    pub(super) turn: tokio::sync::Mutex<Option<(u32, Arc<File>)>>,
}

/// What could not be read of one backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskDamage {
    /// The directory of its pieces.
    pub dir: PathBuf,
    /// The number of its files whose entries could not all be listed.
    pub unreadable_files: usize,
    /// The number of pieces that were needed and are damaged.
    pub damaged_pieces: u64,
    /// Whether the disk has stopped answering.
    pub is_silent: bool,
}

/// Knows where the pieces of some backends are.
pub struct PieceIndex {
    table: ScratchTable,
    pub(super) disks: Vec<IndexedDisk>,
    /// The volumes that are indexed, with a header of each stripe. `None` stands for all volumes, without headers.
    volumes: Option<Vec<VolumeId>>,
    cached: Mutex<VecDeque<(StripeKey, Arc<StripePlaces>)>>,
    pub(super) damaged: Mutex<std::collections::HashSet<PiecePlace>>,
    /// The keys of the pieces at which a disk has given read errors.
    pub(super) read_failures: Mutex<std::collections::BTreeSet<Vec<u8>>>,
}

impl std::fmt::Debug for PieceIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PieceIndex").finish_non_exhaustive()
    }
}

fn entries_prefix(disk: usize) -> Vec<u8> {
    [&[ENTRIES][..], &(disk as u64).to_be_bytes()[6..]].concat()
}

impl PieceIndex {
    /// Creates an empty index in the directory `scratch`, which must not exist. [`Self::update`] fills it. With
    /// `volumes`, only their pieces are indexed.
    pub fn new(
        backends: &[BackendFiles],
        volumes: Option<Vec<VolumeId>>,
        scratch: &Path,
    ) -> Result<Self, DiskError> {
        let disk = |files: &BackendFiles| IndexedDisk {
            files: files.clone(),
            namespace: ReadOnlyNamespace::new(&files.pieces),
            indexed: Mutex::default(),
            entries: AtomicU64::default(),
            fingerprint: AtomicU64::default(),
            unreadable_files: Mutex::default(),
            damaged_pieces: AtomicU64::default(),
            has_withheld_piece: AtomicBool::default(),
            is_silent: AtomicBool::default(),
            turn: tokio::sync::Mutex::default(),
        };
        Ok(Self {
            table: ScratchTable::create(scratch)?,
            disks: backends.iter().map(disk).collect(),
            volumes,
            cached: Mutex::default(),
            damaged: Mutex::default(),
            read_failures: Mutex::default(),
        })
    }

    /// Indexes what is new on all disks, with a thread for each. `expect` gets numbers of files that are still to be
    /// read, and `progress` is called after each. Blocks.
    pub fn update(
        &self,
        expect: &(dyn Fn(u64) + Sync),
        progress: &(dyn Fn() + Sync),
    ) -> Result<(), DiskError> {
        std::thread::scope(|scope| {
            let spawn = |disk| scope.spawn(move || self.update_disk(disk, expect, progress));
            let threads: Vec<_> = (0..self.disks.len()).map(spawn).collect();
            threads.into_iter().try_for_each(|thread| {
                let joined = thread.join();
                joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        })
    }

    /// Looks for the pieces of a datafile that an agent has compacted. Returns whether the index has changed. Blocks.
    pub(super) fn note_removed(&self, place: PiecePlace) -> bool {
        let indexed = self.disks[place.disk].indexed.lock();
        let is_news = indexed.contains_key(&place.file);
        drop(indexed);
        if is_news && let Err(error) = self.update_disk(place.disk, &|_| {}, &|| {}) {
            tracing::warn!(%error, "cannot find the pieces that an agent has moved");
        }
        is_news
    }

    fn update_disk(
        &self,
        at: usize,
        expect: &(dyn Fn(u64) + Sync),
        progress: &(dyn Fn() + Sync),
    ) -> Result<(), DiskError> {
        let disk = &self.disks[at];
        let dir = &disk.files.pieces;
        let mut indexed = disk.indexed.lock();
        let present = match disk.namespace.datafiles() {
            Ok(present) => present,
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                return Err(DiskError::NoAccess(dir.clone()));
            }
            Err(error) => return Err(DiskError::io("list", dir)(error)),
        };
        let stamp_of = |file| {
            let found = fs::metadata(disk.namespace.path_of(file)).ok()?;
            Some((found.len(), found.modified().ok()?))
        };
        let growing = indexed.keys().rev().take(GROWING_DATAFILES).next_back();
        let growing = growing.copied().unwrap_or(0);
        indexed.retain(|file, stamp| {
            present.binary_search(file).is_ok() && (*file < growing || *stamp == stamp_of(*file))
        });
        let mut due = present;
        due.retain(|file| !indexed.contains_key(file));
        expect(due.len() as u64);
        for file in due {
            indexed.insert(file, stamp_of(file));
            self.add_datafile(at, file)?;
            progress();
        }
        self.cached.lock().clear();
        Ok(())
    }

    fn add_datafile(&self, at: usize, file: u32) -> Result<(), DiskError> {
        let disk = &self.disks[at];
        let path = disk.namespace.path_of(file);
        // A file of small pushes has many stripes. A map of them would take far more memory, which is not returned.
        let mut found = Vec::new();
        let listed = disk.namespace.list(file, &mut |entry| {
            let is_wanted = |key: &PieceKey| {
                let volumes = self.volumes.as_ref();
                volumes.is_none_or(|volumes| volumes.contains(&key.volume))
            };
            let Some(key) = PieceKey::from_bytes(entry.key).filter(is_wanted) else {
                return;
            };
            disk.entries.fetch_add(1, Ordering::Relaxed);
            disk.fingerprint.fetch_add(entry.version, Ordering::Relaxed);
            found.push((
                StripeKey::of(key),
                IndexedEntry {
                    shard: key.shard,
                    piece: key.piece,
                    version: entry.version,
                    is_deleted: entry.is_deleted,
                    offset: entry.value_offset,
                    bytes: entry.value_bytes,
                },
            ));
        });
        match listed {
            // What looked damaged before may have been an entry that an agent was writing.
            Ok(()) => drop(disk.unreadable_files.lock().remove(&file)),
            // An agent has compacted the file. The next update finds its pieces.
            Err(DatafileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
            Err(DatafileError::Io { source, .. })
                if source.kind() == ErrorKind::PermissionDenied =>
            {
                return Err(DiskError::NoAccess(path));
            }
            Err(error) => {
                tracing::info!(%error, "a file of a backend cannot be read completely");
                disk.unreadable_files.lock().insert(file);
            }
        }
        let prefix = entries_prefix(at);
        let opened = self.volumes.as_ref().and_then(|_| File::open(&path).ok());
        found.sort_unstable_by_key(|(stripe, entry)| (*stripe, entry.offset));
        for of_stripe in found.chunk_by(|one, other| one.0 == other.0) {
            let stripe = of_stripe[0].0;
            let entries = Vec::from_iter(of_stripe.iter().map(|(_, entry)| *entry));
            let key = [stripe.after(&prefix), file.to_be_bytes().to_vec()].concat();
            self.table.insert(&key, &entries)?;
            if let Some(opened) = &opened {
                self.add_header(opened, stripe, &entries)?;
            }
        }
        Ok(())
    }

    /// Stores the header of one piece of a stripe, unless the index has one.
    fn add_header(
        &self,
        file: &File,
        stripe: StripeKey,
        entries: &[IndexedEntry],
    ) -> Result<(), ScratchError> {
        let key = stripe.after(&[STRIPE]);
        if self.table.get::<Vec<u8>>(&key)?.is_some() {
            return Ok(());
        }
        let mut raw = vec![0; PIECE_HEADER_BYTES];
        for entry in entries.iter().filter(|entry| !entry.is_deleted) {
            if file.read_exact_at(&mut raw, entry.offset).is_ok()
                && let Ok(header) = PieceHeader::decode(&raw)
                && StripeKey::of(header.key()) == stripe
            {
                if header.stripe().ids().stream == Stream::Meta {
                    self.table.insert(&stripe.after(&[META_STRIPE]), &raw)?;
                }
                return self.table.insert(&key, &raw);
            }
        }
        self.add_undescribed(file, stripe, entries)
    }

    /// Notes that these entries have no intact header. The row counts only if no other datafile has one either.
    fn add_undescribed(
        &self,
        file: &File,
        stripe: StripeKey,
        entries: &[IndexedEntry],
    ) -> Result<(), ScratchError> {
        let key = stripe.after(&[UNDESCRIBED]);
        let is_rebuilt = |raw: Vec<u8>| !raw.is_empty();
        if entries.iter().all(|entry| entry.is_deleted)
            || self.table.get(&key)?.is_some_and(is_rebuilt)
        {
            return Ok(());
        }
        let rebuild = |entry: &IndexedEntry| {
            let offset = entry.offset + PIECE_HEADER_BYTES as u64;
            let bytes = (entry.bytes as usize).checked_sub(PIECE_HEADER_BYTES)?;
            let payload =
                read_around_bad_sectors(offset, bytes.min(PIECE_BYTES_MAX), |at, block| {
                    file.read_exact_at(block, offset + at as u64).is_ok()
                });
            lost_header::rebuild(stripe.piece((entry.shard, entry.piece)), &payload)
        };
        let raw = entries
            .iter()
            .filter(|entry| entry.piece == 0)
            .find_map(rebuild);
        self.table.insert(&key, &raw.unwrap_or_default())
    }

    /// Returns the stripes with this prefix of which no piece has an intact header. Each comes as its datafile, and
    /// with its description if that could be rebuilt.
    fn undescribed(
        &self,
        prefix: &[u8],
    ) -> Result<Vec<(DatafileId, Option<Stripe>)>, ScratchError> {
        let mut found = Vec::new();
        let prefix = [&[UNDESCRIBED], prefix].concat();
        for row in self.table.with_prefix::<Vec<u8>>(&prefix) {
            let (key, raw) = row?;
            if let Some(stripe) = StripeKey::decode(&key[1..])
                && self
                    .table
                    .get::<Vec<u8>>(&stripe.after(&[STRIPE]))?
                    .is_none()
                && !self.places(stripe)?.is_empty()
            {
                let header = PieceHeader::decode(&raw).ok();
                found.push((stripe.datafile, header.map(|header| *header.stripe())));
            }
        }
        Ok(found)
    }

    /// Returns the datafiles that are so damaged that nothing tells whether they are journals.
    pub(super) fn unidentified(&self, volume: VolumeId) -> Result<Vec<DatafileId>, ScratchError> {
        let mut ids = Vec::new();
        for (id, _) in self.undescribed(volume.as_bytes())? {
            ids.extend(self.stripes_of(volume, id)?.is_empty().then_some(id));
        }
        Ok(ids)
    }

    /// Returns the copies of all pieces of a stripe that are not deleted.
    pub(super) fn places(&self, stripe: StripeKey) -> Result<Arc<StripePlaces>, ScratchError> {
        let mut cached = self.cached.lock();
        if let Some((_, places)) = cached.iter().find(|(key, _)| *key == stripe) {
            return Ok(Arc::clone(places));
        }
        let mut places = StripePlaces::new();
        for disk in 0..self.disks.len() {
            let mut entries = Vec::new();
            let prefix = stripe.after(&entries_prefix(disk));
            for row in self.table.with_prefix::<Vec<IndexedEntry>>(&prefix) {
                let (key, found) = row?;
                let file = key.last_chunk().copied().map_or(0, u32::from_be_bytes);
                entries.extend(found.into_iter().map(|entry| (file, entry)));
            }
            add_current(disk, entries, &mut places);
        }
        let places = Arc::new(places);
        cached.truncate(CACHED_STRIPES - 1);
        cached.push_front((stripe, Arc::clone(&places)));
        Ok(places)
    }

    /// Returns the first stripe after `after` of which a disk has an entry.
    pub(super) fn next_stripe(
        &self,
        disk: usize,
        after: Option<StripeKey>,
    ) -> Result<Option<StripeKey>, ScratchError> {
        let prefix = entries_prefix(disk);
        let from = after.map_or_else(
            || prefix.clone(),
            |stripe| [stripe.after(&prefix), u32::MAX.to_be_bytes().to_vec()].concat(),
        );
        let until = entries_prefix(disk + 1);
        let range = (Bound::Excluded(from), Bound::Excluded(until));
        let key = self.table.first_key(range)?;
        Ok(key.and_then(|key| StripeKey::decode(&key[prefix.len()..])))
    }

    /// Returns the stripes of all journals and checkpoints of a volume.
    pub(super) fn meta_stripes(&self, volume: VolumeId) -> Result<Vec<Stripe>, ScratchError> {
        let mut stripes = self.stripes_at(META_STRIPE, volume.as_bytes())?;
        stripes.retain(|stripe| stripe.ids().stream == Stream::Meta);
        Ok(stripes)
    }

    /// Returns the stripes of a datafile. There are several if it was pushed or encoded more than once.
    pub(crate) fn stripes_of(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Vec<Stripe>, ScratchError> {
        let id = datafile.0.to_be_bytes();
        self.stripes_at(STRIPE, &[&volume.as_bytes()[..], &id].concat())
    }

    fn stripes_at(&self, kind: u8, prefix: &[u8]) -> Result<Vec<Stripe>, ScratchError> {
        let mut stripes = Vec::new();
        let rows = [&[kind], prefix].concat();
        for row in self.table.with_prefix::<Vec<u8>>(&rows) {
            if let Ok(header) = PieceHeader::decode(&row?.1)
                && !self.places(StripeKey::of(header.key()))?.is_empty()
            {
                stripes.push(*header.stripe());
            }
        }
        stripes.extend(
            self.undescribed(prefix)?
                .into_iter()
                .filter_map(|(_, rebuilt)| rebuilt),
        );
        Ok(stripes)
    }

    /// Whether the disks have or had a piece of this volume.
    pub(super) fn knows(&self, volume: VolumeId) -> bool {
        let prefix = [&[STRIPE], &volume.as_bytes()[..]].concat();
        self.table.with_prefix::<Vec<u8>>(&prefix).next().is_some()
    }

    /// Whether the disks have enough pieces to read all of a stripe, if none of them is damaged.
    pub(super) fn has_enough_of(&self, stripe: &Stripe) -> Result<bool, ScratchError> {
        let layout = stripe.layout();
        let mut rows = vec![0; layout.pieces_per_shard() as usize];
        let places = self.places(StripeKey::of(stripe.piece_key(0, 0)))?;
        for (_, row) in places.keys() {
            if let Some(pieces) = rows.get_mut(*row as usize) {
                *pieces += 1;
            }
        }
        let needed = layout.geometry().data();
        Ok(rows.into_iter().all(|pieces: usize| pieces >= needed))
    }

    /// Opens the files of a volume's tail on all disks. Also returns whether every disk could list its tails.
    pub(super) fn tail_files(&self, volume: VolumeId) -> (Vec<StoredTailFile>, bool) {
        let of_disk = |disk: &IndexedDisk| StoredTailFile::open_all(&disk.files.tails, volume);
        let opened: Vec<_> = self.disks.iter().map(of_disk).collect();
        let are_all_listed = opened.iter().all(Result::is_ok);
        (
            opened.into_iter().flatten().flatten().collect(),
            are_all_listed,
        )
    }

    /// Returns the disks of which something could not be read so far.
    pub fn damage(&self) -> Vec<DiskDamage> {
        let of_disk = |disk: &IndexedDisk| DiskDamage {
            dir: disk.files.pieces.clone(),
            unreadable_files: disk.unreadable_files.lock().len(),
            damaged_pieces: disk.damaged_pieces.load(Ordering::Relaxed),
            is_silent: disk.is_silent.load(Ordering::Relaxed),
        };
        let mut all: Vec<_> = self.disks.iter().map(of_disk).collect();
        all.retain(|disk| disk.unreadable_files > 0 || disk.damaged_pieces > 0 || disk.is_silent);
        all
    }

    /// Returns a disk that may have more than it has given: a file was not listed, or nothing of a piece was read.
    pub fn failing_disk(&self) -> Option<PathBuf> {
        let failing = self.disks.iter().find(|disk| {
            disk.has_withheld_piece.load(Ordering::Relaxed)
                || !disk.unreadable_files.lock().is_empty()
        });
        failing.map(|disk| disk.files.pieces.clone())
    }
}

/// Adds the entries of one disk that have the highest version of their piece. Each entry comes with its datafile.
/// Compaction keeps versions, so a piece may be in two datafiles. The newer datafile is tried first.
fn add_current(disk: usize, mut entries: Vec<(u32, IndexedEntry)>, places: &mut StripePlaces) {
    entries.sort_unstable_by_key(|(file, entry)| {
        (entry.shard, entry.piece, Reverse((entry.version, *file)))
    });
    let of_one_piece = entries
        .chunk_by(|(_, one), (_, other)| (one.shard, one.piece) == (other.shard, other.piece));
    for versions in of_one_piece {
        let newest = versions[0].1.version;
        let current = versions.iter().filter(|(_, entry)| entry.version == newest);
        for (file, entry) in current.filter(|(_, entry)| !entry.is_deleted) {
            let copies = places.entry((entry.shard, entry.piece)).or_default();
            copies.push(PiecePlace {
                disk,
                file: *file,
                offset: entry.offset,
                bytes: entry.bytes,
            });
        }
    }
}
