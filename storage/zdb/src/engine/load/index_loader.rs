//! Collects what the snapshots and datafiles of a namespace contain into an index.

use super::empty_index;
use crate::engine::EngineError;
use crate::engine::damage::DamageReport;
use crate::engine::entry::{EntryHeader, KIND_HEADER_COPIES, NamespaceCounters};
use crate::engine::header_copies::{self, HeaderCopies};
use crate::engine::index::{EntryLocation, KeyIndex, OFFSET_MAX, PhysicalEntry, entry_bytes_of};
use crate::engine::settings::StoredSettings;
use crate::engine::snapshot::{DatafileSnapshot, EntryInfo, FrameKind, PackedSnapshot};
use crate::engine::store::file_name;
use bytes::Bytes;
use qsfs_disk::datafile::{Damage, DatafileError, DatafileReader, FrameInfo, FrameView};
use qsfs_disk::media::Media;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Adds the content of snapshots and datafiles to an index.
pub(super) struct IndexLoader<'a> {
    pub(super) dir: &'a Path,
    pub(super) index: KeyIndex,
    pub(super) counters: NamespaceCounters,
    /// Entries with lower versions were deleted by FLUSH.
    pub(super) flushed_before: u64,
    pub(super) damaged: Vec<DamageReport>,
    /// The first error of the index itself.
    pub(super) index_error: Result<(), EngineError>,
    /// Headers of the current datafile that have no copy yet.
    pub(super) header_copies: HeaderCopies,
    /// Counters as of the part of the current datafile that was read.
    pub(super) datafile_counters: NamespaceCounters,
}

impl<'a> IndexLoader<'a> {
    /// Start with an empty index for these settings.
    pub(super) fn new(
        media: &Arc<dyn Media>,
        dir: &'a Path,
        stored: &StoredSettings,
    ) -> Result<Self, EngineError> {
        Ok(Self {
            dir,
            index: empty_index(media, dir, stored)?,
            counters: NamespaceCounters::FIRST,
            flushed_before: stored.flushed_before,
            damaged: Vec::new(),
            index_error: Ok(()),
            header_copies: HeaderCopies::default(),
            datafile_counters: NamespaceCounters::FIRST,
        })
    }
}

impl IndexLoader<'_> {
    /// Drop `next_id` if the counters are older than the last flush, which restarted ids.
    pub(super) fn since_flush(&self, counters: NamespaceCounters) -> NamespaceCounters {
        NamespaceCounters {
            next_id: if counters.next_version > self.flushed_before {
                counters.next_id
            } else {
                0
            },
            ..counters
        }
    }

    pub(super) fn raise_counters(&mut self, counters: NamespaceCounters) {
        self.counters.raise(self.since_flush(counters));
    }

    fn add_entry(&mut self, entry: &EntryInfo<'_>) {
        let header = &entry.header;
        let sequential = self.index.is_sequential();
        let id = <[u8; 8]>::try_from(header.key).map_or(0, u64::from_le_bytes);
        self.raise_counters(NamespaceCounters {
            next_version: header.version.saturating_add(1),
            // Each version used at most one id, so in user mode the versions give an upper bound.
            next_id: if sequential {
                id.saturating_add(1)
            } else {
                header.version.saturating_sub(self.flushed_before.max(1)) + 1
            },
        });
        let file = entry.location.file;
        if header.version < self.flushed_before {
            let bytes = entry_bytes_of(header.bytes(), entry.value_bytes);
            self.index.add_bytes(file, bytes);
            return;
        }
        if !self.index.accepts(header.key) || entry.location.offset > OFFSET_MAX {
            self.damaged.push(DamageReport {
                path: self.dir.join(file_name(file)),
                offset: entry.location.offset,
                bytes: entry_bytes_of(header.bytes(), entry.value_bytes),
                key: None,
            });
            return;
        }
        if let Err(error) = self.index.add(header.key, &physical(entry), true)
            && self.index_error.is_ok()
        {
            self.index_error = Err(error);
        }
    }

    /// Count ids in sequential mode, where an update uses up an id as well. Copies made by
    /// compaction are skipped; they have lower versions than the counters at the start of the
    /// datafile.
    fn count_ids(&mut self, entry: &EntryInfo<'_>) {
        if self.index.is_sequential() && entry.header.version >= self.datafile_counters.next_version
        {
            self.datafile_counters.next_version = entry.header.version.saturating_add(1);
            self.datafile_counters.next_id += u64::from(!entry.header.deleted);
            self.datafile_counters = self.since_flush(self.datafile_counters);
            self.counters.raise(self.datafile_counters);
        }
    }

    fn add_frame(&mut self, frame: &FrameKind<'_>) {
        match frame {
            FrameKind::Entry(entry) => self.add_entry(entry),
            FrameKind::Counters(counters) => {
                self.datafile_counters = self.since_flush(*counters);
                self.counters.raise(self.datafile_counters);
            }
            FrameKind::Other => {}
        }
    }

    pub(super) fn scan_frame(&mut self, file: u32, frame: FrameView<'_>) {
        let (prefix, value) = frame.payload.split_at(frame.prefix_bytes);
        let header = FrameInfo {
            offset: frame.offset,
            kind: frame.kind,
            prefix,
            payload_bytes: u32::try_from(frame.payload.len()).unwrap_or(u32::MAX),
            rest_crc: crc32fast::hash(value),
        };
        if header.kind == KIND_HEADER_COPIES {
            self.header_copies.mark_copied(header.offset);
        }
        let decoded = EntryInfo::decode_frame(file, &header);
        if let FrameKind::Entry(entry) = &decoded {
            self.header_copies.push(entry);
            self.count_ids(entry);
        }
        self.add_frame(&decoded);
    }

    /// Report damage. Where header copies tell which entries were lost, add those to the index as
    /// well.
    pub(super) fn add_damage(
        &mut self,
        file: u32,
        reader: &DatafileReader,
        from: u64,
        damaged: &[Damage],
    ) -> Result<(), DatafileError> {
        let range = |damage: &Damage| damage.offset..damage.offset + damage.bytes;
        let unidentified: Vec<_> = damaged.iter().filter(|one| one.prefix.is_none()).collect();
        if unidentified.is_empty() {
            damaged
                .iter()
                .for_each(|one| self.add_damaged_region(file, reader.path(), one));
            return Ok(());
        }
        let lost: Vec<_> = unidentified.into_iter().map(range).collect();
        let found = header_copies::find_lost(file, reader, from, &lost, &mut |entry| {
            self.add_frame(&FrameKind::Entry(*entry));
            self.damaged.push(DamageReport {
                path: reader.path().to_owned(),
                offset: entry.location.offset,
                bytes: entry.end() - entry.location.offset,
                key: Some(Bytes::copy_from_slice(entry.header.key)),
            });
        })?;
        for damage in damaged {
            let is_known = damage.prefix.is_none() && header_copies::covers(&found, &range(damage));
            if !is_known {
                self.add_damaged_region(file, reader.path(), damage);
            }
        }
        Ok(())
    }

    fn add_damaged_region(&mut self, file: u32, path: &Path, damage: &Damage) {
        let known = damage
            .kind
            .zip(damage.prefix.as_deref())
            .zip(damage.payload_bytes);
        let mut key = None;
        if let Some(((kind, prefix), payload_bytes)) = known {
            // The key keeps pointing to its damaged value, so that reading it is an error instead
            // of an older value.
            let header = FrameInfo {
                offset: damage.offset,
                kind,
                prefix,
                payload_bytes,
                rest_crc: 0,
            };
            self.add_frame(&EntryInfo::decode_frame(file, &header));
            key =
                EntryHeader::decode(kind, prefix).map(|header| Bytes::copy_from_slice(header.key));
        }
        self.damaged.push(DamageReport {
            path: path.to_owned(),
            offset: damage.offset,
            bytes: damage.bytes,
            key,
        });
    }

    pub(super) fn add_snapshot(
        &mut self,
        snapshot: &DatafileSnapshot,
    ) -> Result<(), DatafileError> {
        self.raise_counters(snapshot.counters());
        snapshot.visit(&mut |entry| self.add_entry(entry))
    }

    pub(super) fn add_packed(&mut self, snapshot: &PackedSnapshot<'_>) {
        // Register the datafile even if it has no entries, so that compaction finds and removes it.
        self.index.add_bytes(snapshot.file, 0);
        self.raise_counters(snapshot.counters());
        snapshot.entries().for_each(|entry| self.add_entry(&entry));
    }

    /// Report a missing datafile. The entries in its snapshot are added, so that reading them is an
    /// error instead of an older value.
    pub(super) fn add_missing_datafile(
        &mut self,
        media: &Arc<dyn Media>,
        file: u32,
        bytes: u64,
    ) -> Result<(), EngineError> {
        self.damaged.push(DamageReport {
            path: self.dir.join(file_name(file)),
            offset: 0,
            bytes,
            key: None,
        });
        if let Some(snapshot) = DatafileSnapshot::open(media, self.dir, file) {
            self.add_snapshot(&snapshot)?;
        }
        Ok(())
    }

    /// Report the lost end of a datafile that is shorter than before, like
    /// [`IndexLoader::add_missing_datafile`].
    pub(super) fn add_lost_end(
        &mut self,
        media: &Arc<dyn Media>,
        file: u32,
        reader: &DatafileReader,
        length: u64,
    ) -> Result<(), EngineError> {
        if length >= reader.durable_bytes() {
            return Ok(());
        }
        self.damaged.push(DamageReport {
            path: reader.path().to_owned(),
            offset: length,
            bytes: reader.durable_bytes() - length,
            key: None,
        });
        let snapshot = DatafileSnapshot::open(media, self.dir, file);
        if let Some(snapshot) = snapshot.filter(|snapshot| snapshot.salt() == reader.salt()) {
            snapshot.visit(&mut |entry| {
                if entry.location.offset >= length {
                    self.add_entry(entry);
                }
            })?;
        }
        Ok(())
    }

    /// Second pass: find the older versions that are kept as history, once every entry is known. Only the
    /// datafiles in `snapshots` have a snapshot that may be used.
    pub(super) fn load_history(
        &mut self,
        media: &Arc<dyn Media>,
        snapshots: &BTreeMap<u32, u64>,
        readers: &BTreeMap<u32, DatafileReader>,
    ) -> Result<(), EngineError> {
        let flushed_before = self.flushed_before;
        let index = &mut self.index;
        let failed = &mut self.index_error;
        let mut offer = |entry: &EntryInfo<'_>| {
            if entry.header.version >= flushed_before
                && index.accepts(entry.header.key)
                && let Err(error) = index.add_history_candidate(entry.header.key, &physical(entry))
                && failed.is_ok()
            {
                *failed = Err(error);
            }
        };
        for (&file, reader) in readers {
            let opened = snapshots
                .get(&file)
                .and_then(|_| DatafileSnapshot::open(media, self.dir, file));
            let snapshot = opened
                .as_ref()
                .filter(|snapshot| snapshot.salt() == reader.salt());
            if let Some(snapshot) = snapshot {
                snapshot.visit(&mut offer)?;
            }
            let mut frames = reader.frame_infos(snapshot.map_or(0, DatafileSnapshot::covered));
            while let Some(header) = frames.next_info() {
                match header.map(|header| EntryInfo::decode_frame(file, &header)) {
                    Ok(FrameKind::Entry(entry)) => offer(&entry),
                    // The first pass reported the damage.
                    Ok(_) | Err(DatafileError::Damaged { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        std::mem::replace(&mut self.index_error, Ok(()))?;
        self.index.build_history()
    }
}

fn physical(entry: &EntryInfo<'_>) -> PhysicalEntry {
    PhysicalEntry {
        version: entry.header.version,
        previous: entry.header.previous,
        location: EntryLocation { ..entry.location },
        value_bytes: entry.value_bytes,
        value_crc: entry.value_crc,
        timestamp: entry.header.timestamp,
        deleted: entry.header.deleted,
    }
}
