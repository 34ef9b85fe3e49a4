//! Packs: copies of the snapshots of many datafiles in one file, so that a start needs no seek for each datafile. Byte
//! layout: `docs/internals/format.md`, section "Pack of snapshots".
//!
//! A pack has no information of its own and never changes. It is removed when half of its datafiles are gone, and the
//! others then join the next pack.

use super::EngineError;
use super::compact::KeepGoing;
use super::snapshot::{DatafileSnapshot, PackedSnapshot};
use super::store::{DatafileStore, number_before};
use qsfs_disk::datafile::{Datafile, DatafileHeader};
use qsfs_disk::media::Media;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

const PURPOSE: [u8; 4] = *b"ZDBP";
const KIND_SNAPSHOT: u8 = 1;
/// Number of datafiles in a new pack.
pub(super) const PACK_DATAFILES: usize = 64;
/// A snapshot with more entries is not packed, because reading it takes as long as a seek anyway.
const PACKED_ENTRIES_MAX: u64 = 8192;
/// On a full disk, packs are removed until this much space is free.
const FREED_BYTES: u64 = 16 << 20;

#[derive(Debug)]
struct Pack {
    /// The datafiles that still exist as the pack describes them.
    datafiles: Vec<u32>,
    bytes: u64,
}

/// The packs of a namespace, and the datafiles that wait for one.
#[derive(Debug, Default)]
pub(super) struct Packs {
    packs: BTreeMap<u32, Pack>,
    waiting: BTreeSet<u32>,
}

fn file_name(pack: u32) -> String {
    format!("{pack:08x}.pack")
}

fn header(pack: u32) -> DatafileHeader {
    DatafileHeader {
        purpose: PURPOSE,
        id: u64::from(pack),
    }
}

impl Packs {
    /// Reads the packs among the `names` of a directory, and passes their snapshots to `add`, which returns whether it
    /// could use one. Of a damaged pack, only some snapshots are passed.
    pub(super) fn load(
        media: &Arc<dyn Media>,
        dir: &Path,
        names: &[String],
        add: &mut dyn FnMut(&PackedSnapshot<'_>) -> bool,
    ) -> Self {
        let mut packs = Self::default();
        for number in names.iter().filter_map(|name| number_before(name, ".pack")) {
            let path = dir.join(file_name(number));
            let mut datafiles = Vec::new();
            let read = Datafile::inspect(media, &path, header(number), &mut |frame| {
                let snapshot =
                    PackedSnapshot::decode(frame.payload).filter(|_| frame.kind == KIND_SNAPSHOT);
                datafiles.extend(
                    snapshot
                        .filter(|snapshot| add(snapshot))
                        .map(|snapshot| snapshot.file),
                );
            });
            let bytes = read.map_or(0, |(_, report)| report.length);
            packs.packs.insert(number, Pack { datafiles, bytes });
            packs.remove_if_half_empty(media, dir, number);
        }
        packs
    }

    /// Notes that a complete datafile has a snapshot with this many entries, which no pack has.
    pub(super) fn add_waiting(&mut self, file: u32, entries: u64) {
        if entries <= PACKED_ENTRIES_MAX {
            self.waiting.insert(file);
        }
    }

    /// Forgets a datafile that was removed.
    pub(super) fn forget(&mut self, media: &Arc<dyn Media>, dir: &Path, file: u32) {
        self.waiting.remove(&file);
        let mut packs = self.packs.iter_mut();
        if let Some((&number, pack)) = packs.find(|(_, pack)| pack.datafiles.contains(&file)) {
            pack.datafiles.retain(|other| *other != file);
            self.remove_if_half_empty(media, dir, number);
        }
    }

    fn remove_if_half_empty(&mut self, media: &Arc<dyn Media>, dir: &Path, number: u32) {
        if self.packs[&number].datafiles.len() < PACK_DATAFILES / 2 {
            self.remove(media, dir, number);
        }
    }

    /// Removes a pack, and returns the bytes that were freed.
    fn remove(&mut self, media: &Arc<dyn Media>, dir: &Path, number: u32) -> u64 {
        let Some(pack) = self.packs.remove(&number) else {
            return 0;
        };
        self.waiting.extend(pack.datafiles);
        // If the removal fails, the next start finds the pack and tries again.
        media
            .remove(&dir.join(file_name(number)))
            .map_or(0, |()| pack.bytes)
    }

    /// Removes packs from a full disk. Returns false if they did not free enough space.
    pub(super) fn free_space(&mut self, media: &Arc<dyn Media>, dir: &Path) -> bool {
        let mut freed = 0;
        while freed < FREED_BYTES
            && let Some(&number) = self.packs.keys().next()
        {
            freed += self.remove(media, dir, number);
        }
        freed >= FREED_BYTES
    }
}

impl DatafileStore {
    /// True if enough datafiles wait for a pack, and there is space for it.
    pub(super) fn lacks_pack(&self) -> bool {
        !self.was_low_on_space() && self.packs.lock().waiting.len() >= PACK_DATAFILES
    }

    /// Writes the packs that are due. No datafile may be removed meanwhile.
    pub(super) fn write_packs(&self, keep_going: KeepGoing<'_>) {
        while self.lacks_pack() && self.check_directory().is_ok() {
            let began = Instant::now();
            let mut packs = self.packs.lock();
            let number = packs
                .packs
                .keys()
                .next_back()
                .map_or(0, |last| last.wrapping_add(1));
            let waiting = std::iter::from_fn(|| packs.waiting.pop_first());
            let files: Vec<u32> = waiting.take(PACK_DATAFILES).collect();
            drop(packs);
            match self.write_pack(number, files) {
                Ok(pack) => drop(self.packs.lock().packs.insert(number, pack)),
                // The datafiles wait again after the next start.
                Err(error) => {
                    tracing::info!(%error, "cannot write a pack of snapshots; the next start reads them one by one");
                    let _ = self.media.remove(&self.dir.join(file_name(number)));
                }
            }
            if !keep_going(began.elapsed()) {
                return;
            }
        }
    }

    fn write_pack(&self, number: u32, files: Vec<u32>) -> Result<Pack, EngineError> {
        let path = self.dir.join(file_name(number));
        let mut pack = Datafile::create(&self.media, &path, header(number))?;
        let mut datafiles = Vec::new();
        for file in files {
            if let Some(snapshot) = DatafileSnapshot::open(&self.media, &self.dir, file) {
                pack.append(KIND_SNAPSHOT, &[&snapshot.packed()?])?;
                datafiles.push(file);
            }
        }
        pack.mark()?;
        let bytes = pack.len();
        Ok(Pack { datafiles, bytes })
    }
}
