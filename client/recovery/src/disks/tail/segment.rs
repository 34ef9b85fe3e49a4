//! Reads the entries of a segment from all its copies, and passes over those that every copy has lost.
//!
//! An entry does not store its number, but only the right number decrypts it. So after a damaged part, which may have
//! had any number of entries, the next numbers are tried.

use qsfs_disk::datafile::{DatafileReader, FrameInfos};
use qsfs_tail::entry::{EntryId, TailItem};
use qsfs_tail::internal::StoredTailFile;
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::key::VolumeKey;
use std::ops::ControlFlow;

/// The rest of a file is given up if it has lost more entries in a row. A page has room for fewer than 64.
const LOST_ENTRIES_MAX: u64 = 256;

/// A position in one file of a segment.
struct EntryCursor<'a> {
    /// `None` at the end of the file.
    frames: Option<(&'a DatafileReader, FrameInfos)>,
    /// The next entry. After damage, its number may be higher.
    id: EntryId,
    follows_damage: bool,
    /// The items of that entry, once it is read.
    items: Option<Vec<TailItem>>,
}

impl EntryCursor<'_> {
    /// Reads the next frame, or skips it if its number is below `wanted`.
    fn advance(&mut self, key: &VolumeKey, wanted: u64) {
        let Some((reader, frames)) = &mut self.frames else {
            return;
        };
        let frame = match frames.next_info() {
            None => {
                self.frames = None;
                return;
            }
            Some(Ok(_)) if self.id.number < wanted && !self.follows_damage => {
                self.id.number += 1;
                return;
            }
            Some(info) => info.and_then(|info| reader.read_sized(info.offset, info.payload_bytes)),
        };
        let Ok(frame) = frame else {
            self.follows_damage = true;
            return;
        };
        let last = self
            .id
            .number
            .saturating_add(LOST_ENTRIES_MAX * u64::from(self.follows_damage));
        let opened = (self.id.number..=last).find_map(|number| {
            let id = EntryId { number, ..self.id };
            Some((id, id.open(key, &frame.payload)?))
        });
        self.follows_damage = opened.is_none();
        match opened {
            Some((id, items)) => {
                self.id = id;
                self.items = Some(items);
            }
            None => self.frames = None,
        }
    }
}

/// Passes the items of a segment to `visit`, each from a copy that has it intact. `files` are the files of all copies.
/// Continues with whether the last entry of any copy was read.
pub(super) fn read_segment<B>(
    files: &[&StoredTailFile],
    volume: VolumeId,
    key: &VolumeKey,
    visit: &mut dyn FnMut(TailItem) -> ControlFlow<B>,
) -> ControlFlow<B, bool> {
    let cursors = files.iter().map(|file| EntryCursor {
        frames: file
            .reader
            .as_ref()
            .map(|reader| (reader, reader.frame_infos(0))),
        id: EntryId {
            volume,
            segment: file.segment,
            number: file.first,
        },
        follows_damage: file.reader.is_none(),
        items: None,
    });
    let mut cursors: Vec<_> = cursors.collect();
    let mut next = 0;
    while let Some(cursor) = cursors
        .iter_mut()
        .filter(|cursor| cursor.frames.is_some())
        .min_by_key(|cursor| cursor.id.number)
    {
        let Some(items) = cursor.items.take() else {
            cursor.advance(key, next);
            continue;
        };
        cursor.id.number += 1;
        if cursor.id.number > next {
            next = cursor.id.number;
            items.into_iter().try_for_each(&mut *visit)?;
        }
    }
    let has_more = |cursor: &EntryCursor<'_>| cursor.follows_damage && cursor.id.number >= next;
    ControlFlow::Continue(!cursors.iter().any(has_more))
}
