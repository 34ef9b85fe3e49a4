//! Read-ahead. It has two sources:
//!
//! - The filesystem announces the extents that a sequential reader of a file will get to. Their pieces are fetched far
//!   ahead, from all sites at once.
//! - Reads that go through a datafile in order, such as `tar` over many small files, get the next few groups of
//!   chunks.
//!
//! In both cases a few groups are decrypted ahead.

use super::range::pieces_of;
use super::schedule::{Need, Want};
use super::{Chunks, Fetcher, Object, READ_AHEAD_CHUNKS, ReaderPosition};
use qsfs_fs::namespace::FileExtent;
use qsfs_link::Class;
use qsfs_zstor::codec::PieceRef;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use tracing::Instrument;

/// Reads may be out of order by this many groups and still count as sequential, because the kernel sends several reads
/// at once.
const DISORDER_GROUPS: u32 = 4;
/// Reading the beginning of one large file already adds this much to `Streak::signs`. That much evidence is ignored, so
/// that it does not cause groups of other files to be fetched.
const SIGNS_OF_ONE_FILE: u32 = 3;

/// Extents in one datafile that a sequential reader will get to.
#[derive(Debug)]
pub(super) struct Announcement {
    reader: Weak<ReaderPosition>,
    extents: Vec<FileExtent>,
}

/// Recognises reads that go through a datafile in order, beyond what the read-ahead of one file covers.
#[derive(Debug, Default)]
pub(super) struct Streak {
    /// Index after the furthest group that was read.
    next: u32,
    /// Evidence that the datafile is read in order. It counts each group that was reached without the read-ahead of a
    /// file, and each file that had read-ahead.
    signs: u32,
    had_reader: bool,
}

impl Streak {
    /// Records a read of groups. If it reaches a new group in order, returns how many further groups should be fetched.
    fn note(&mut self, reading: &Range<u32>, has_reader: impl FnOnce() -> bool) -> Option<u32> {
        if reading.start > self.next + DISORDER_GROUPS || reading.end + DISORDER_GROUPS < self.next
        {
            *self = Self {
                next: reading.end,
                ..Self::default()
            };
        }
        let new_groups = reading.end.checked_sub(self.next).filter(|new| *new > 0)?;
        let has_reader = has_reader();
        self.signs += match has_reader {
            true => u32::from(!self.had_reader),
            false => new_groups.min(reading.end - reading.start),
        };
        self.next = reading.end;
        self.had_reader = has_reader;
        Some(self.signs.saturating_sub(SIGNS_OF_ONE_FILE))
    }
}

impl Fetcher {
    /// Fetches and decrypts the next groups if the datafile is read sequentially.
    pub(super) fn read_ahead(
        self: &Arc<Self>,
        class: Class,
        object: &Arc<Object>,
        reading: Range<u32>,
    ) {
        let has_reader = || self.pieces.schedule.lock().has_reader(object);
        let Some(fetched_groups) = object.streak().lock().note(&reading, has_reader) else {
            return;
        };
        let following = reading.end..object.groups_covering(0..u64::MAX).end;
        for (distance, group) in (0..READ_AHEAD_CHUNKS).zip(following) {
            let chunks = object.group(group);
            let is_in_memory = || {
                let schedule = self.pieces.schedule.lock();
                pieces_of(object, object.cipher_range(&chunks))
                    .all(|piece| schedule.has(object, piece))
            };
            if distance < fetched_groups || is_in_memory() {
                self.decrypt_ahead(class.max(Class::ReadAhead), object, chunks);
            }
        }
    }

    fn decrypt_ahead(self: &Arc<Self>, class: Class, object: &Arc<Object>, chunks: Chunks) {
        if self.is_loaded_or_loading(object, &chunks) || self.is_on_disk(object, &chunks) {
            return;
        }
        let Ok(permit) = Arc::clone(&self.ahead).try_acquire_owned() else {
            return;
        };
        let fetcher = Arc::clone(self);
        let object = Arc::clone(object);
        let fetching = async move {
            // A failure is ignored here. A read that needs the group fetches it again and reports the failure.
            let _ = fetcher.plaintext(class, &object, chunks).await;
            drop(permit);
        };
        tokio::spawn(fetching.in_current_span());
    }

    /// Hints that these bytes will be read soon. Must be called within a Tokio runtime.
    pub fn prefetch(self: &Arc<Self>, id: DatafileId, offset: u64, bytes: u32) {
        let fetcher = Arc::clone(self);
        if self.ahead.available_permits() == 0 || !self.is_reachable(id) {
            return;
        }
        let fetching = async move {
            let Ok(object) = fetcher.object_as(Class::ReadAhead, id).await else {
                return;
            };
            let range = offset..offset.saturating_add(u64::from(bytes));
            for group in object.groups_covering(range) {
                fetcher.decrypt_ahead(Class::ReadAhead, &object, object.group(group));
            }
        };
        tokio::spawn(fetching.in_current_span());
    }

    /// Fetches the pieces of these extents of a file, and keeps them until the reader has passed them or is dropped.
    /// Must be called within a Tokio runtime.
    pub(crate) fn prefetch_for(
        self: &Arc<Self>,
        reader: &Arc<ReaderPosition>,
        extents: &[FileExtent],
    ) {
        let mut datafiles = BTreeMap::<DatafileId, Vec<FileExtent>>::new();
        for extent in extents
            .iter()
            .filter(|extent| self.is_reachable(extent.datafile))
        {
            datafiles.entry(extent.datafile).or_default().push(*extent);
        }
        for (id, extents) in datafiles {
            let mut announced = self.announced.lock();
            let waiting = announced.entry(id).or_default();
            let reader = Arc::downgrade(reader);
            waiting.push(Announcement { reader, extents });
            if waiting.len() == 1 {
                tokio::spawn(Arc::clone(self).want_announced(id).in_current_span());
            }
        }
    }

    /// Waits for the header of a datafile, and then wants all pieces that were announced meanwhile at once. Otherwise a
    /// later piece could be requested first, and a disk would seek to the middle of a shard before it reads all of it.
    async fn want_announced(self: Arc<Self>, id: DatafileId) {
        let object = self.object_as(Class::ReadAhead, id).await;
        let announced = self.announced.lock().remove(&id).unwrap_or_default();
        // A failure is ignored here, because the read that needs the datafile reports it.
        let Ok(object) = object else { return };
        let span = self.span(&object);
        let mut wants = Vec::new();
        for Announcement { reader, extents } in announced {
            let pieces = self.pieces_ahead(&object, &extents).into_iter();
            wants.extend(pieces.map(|(piece, ends)| Want {
                object: Arc::clone(&object),
                piece,
                part: None,
                class: Class::ReadAhead,
                need: Need::Reader {
                    position: reader.clone(),
                    ends,
                },
                failed: Vec::new(),
                span: span.clone(),
            }));
        }
        self.pieces.want(wants);
    }

    /// Ends the read-ahead for a group that a program has just read. It may have been announced for a later offset of
    /// the file, and its pieces would then be fetched again.
    pub(super) fn end_read_ahead(&self, object: &Object, chunks: &Chunks) {
        if let Some(group) = object.as_group(chunks) {
            let mut schedule = self.pieces.schedule.lock();
            for piece in pieces_of(object, object.cipher_range(chunks)) {
                schedule.note_cached(object, piece, group);
            }
        }
    }

    /// The pieces that are needed to read these extents, each with the `ends` of [`Need::Reader`].
    fn pieces_ahead(
        &self,
        object: &Object,
        extents: &[FileExtent],
    ) -> BTreeMap<PieceRef, BTreeMap<u32, u64>> {
        let mut pieces = BTreeMap::<_, BTreeMap<_, _>>::new();
        for extent in extents {
            for group in object.groups_covering(extent.offset..extent.offset + extent.bytes) {
                let chunks = object.group(group);
                if self.is_cached(object, &chunks) {
                    continue;
                }
                let end = extent.start
                    + extent
                        .bytes
                        .min(object.plain_range(&chunks).end - extent.offset);
                for piece in pieces_of(object, object.cipher_range(&chunks)) {
                    // The extents are in the order of the file, so the first one has the lowest end.
                    pieces.entry(piece).or_default().entry(group).or_insert(end);
                }
            }
        }
        pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ahead_after(reads: impl IntoIterator<Item = (u32, bool)>) -> u32 {
        let mut streak = Streak::default();
        let note = |(group, has_reader)| streak.note(&(group..group + 1), || has_reader);
        reads.into_iter().filter_map(note).last().unwrap_or(0)
    }

    #[test]
    fn one_large_file_causes_no_groups_of_other_files_to_be_fetched() {
        assert_eq!(ahead_after((0..30).map(|group| (group, group > 0))), 0);
    }

    #[test]
    fn many_files_in_order_get_the_next_groups() {
        assert!(ahead_after((0..10).map(|group| (group, false))) >= READ_AHEAD_CHUNKS);
        assert!(ahead_after((0..16).map(|group| (group, group % 3 > 0))) >= READ_AHEAD_CHUNKS);
    }

    #[test]
    fn random_reads_get_nothing_ahead() {
        assert_eq!(
            ahead_after([9, 40, 41, 3, 60, 22].map(|group| (group, false))),
            0
        );
    }
}
