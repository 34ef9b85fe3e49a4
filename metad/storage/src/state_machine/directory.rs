//! The directory: the first key and the page of every block. It is in memory, in segments that copies share.
//!
//! ```text
//! root parts -> segments (a block of `first key -> segment id`) -> blocks (a block of `first key -> block id`)
//! ```
//!
//! A directory never changes. An edited directory shares all unchanged segments with the previous one. So copying the
//! state only means keeping a directory, and a change reaches the store by writing new pages and then the root.

use super::block;
use qsfs_metad_state::state::kv::{KvError, Pair, RowKey};
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::directory::*;

/// What the directory knows of one block.
#[derive(Debug, Clone)]
pub struct BlockEntry {
    /// The first key of the block.
    pub first: Box<[u8]>,
    /// The id of its page.
    pub id: u64,
}

/// Neighbouring blocks, which are listed in one page.
#[derive(Debug)]
pub struct Segment {
    /// The id of this page.
    pub id: u64,
    /// The blocks in key order, at least one.
    pub entries: Vec<BlockEntry>,
}

/// All blocks, in key order. The first block also covers keys below its first key.
#[derive(Debug, Clone, Default)]
pub struct Directory {
    segments: Vec<Arc<Segment>>,
}

/// The position of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    segment: usize,
    entry: usize,
}

/// An edited directory, and what has to be written for it.
#[derive(Debug)]
pub struct Edited {
    /// The new directory.
    pub directory: Directory,
    /// The new segments, as page id and content.
    pub written: Vec<(u64, Vec<u8>)>,
    /// Pages of segments that the new directory no longer uses.
    pub freed: Vec<u64>,
}

fn number(value: &[u8]) -> Result<u64, KvError> {
    let bytes = value.try_into();
    let bytes = bytes.map_err(|_| KvError::Damaged("a page number is invalid".into()))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Decodes the `first key -> page` pairs of a segment.
fn segment(id: u64, rows: Vec<Pair>) -> Result<Segment, KvError> {
    let entries = rows.into_iter().map(|(first, value)| {
        Ok(BlockEntry {
            first: first.into_boxed_slice(),
            id: number(&value)?,
        })
    });
    Ok(Segment {
        id,
        entries: entries.collect::<Result<_, KvError>>()?,
    })
}

impl Directory {
    /// Reads a directory from the parts of its root, in order. `page` reads the segments' pages.
    pub fn load(
        parts: &[Vec<u8>],
        mut page: impl FnMut(u64) -> Result<Vec<u8>, KvError>,
    ) -> Result<Self, KvError> {
        let mut segments = Vec::new();
        for part in parts {
            for (_, value) in block::decode(part)? {
                let id = number(&value)?;
                segments.push(Arc::new(segment(id, block::decode(&page(id)?)?)?));
            }
        }
        let directory = Self { segments };
        let firsts = directory.entries().map(|entry| &entry.first);
        if !firsts.is_sorted_by(|a, b| a < b) {
            return Err(KvError::Damaged("its directory is not in order".into()));
        }
        Ok(directory)
    }

    /// The parts of the root.
    pub fn root(&self) -> Vec<Vec<u8>> {
        let pair = |segment: &Arc<Segment>| {
            let first = segment
                .entries
                .first()
                .map(|entry| RowKey::from_slice(&entry.first));
            Some((first?, segment.id.to_le_bytes().to_vec()))
        };
        let rows: Vec<Pair> = self.segments.iter().filter_map(pair).collect();
        if rows.is_empty() {
            return Vec::new();
        }
        block::encode(&rows).into_iter().map(|(_, p)| p).collect()
    }

    /// All blocks, in key order.
    pub fn entries(&self) -> impl Iterator<Item = &BlockEntry> {
        self.segments.iter().flat_map(|segment| &segment.entries)
    }

    /// The page ids of all segments.
    pub fn segment_ids(&self) -> impl Iterator<Item = u64> {
        self.segments.iter().map(|segment| segment.id)
    }

    /// The number of blocks.
    pub fn len(&self) -> usize {
        self.segments.iter().map(|s| s.entries.len()).sum()
    }

    /// Whether there are no blocks.
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// The block that covers a key. `None` if there are no blocks.
    pub fn position(&self, key: &[u8]) -> Option<Position> {
        let at = |segment: usize| self.segments[segment].entries.as_slice();
        let segment = self
            .segments
            .partition_point(|segment| *segment.entries[0].first <= *key)
            .saturating_sub(1);
        if self.segments.is_empty() {
            return None;
        }
        let entry = at(segment)
            .partition_point(|entry| *entry.first <= *key)
            .saturating_sub(1);
        Some(Position { segment, entry })
    }

    /// The block at a position.
    pub fn at(&self, position: Position) -> &BlockEntry {
        &self.segments[position.segment].entries[position.entry]
    }

    /// The position of the following block.
    pub fn next(&self, position: Position) -> Option<Position> {
        let Position { segment, entry } = position;
        if entry + 1 < self.segments[segment].entries.len() {
            let entry = entry + 1;
            Some(Position { segment, entry })
        } else if segment + 1 < self.segments.len() {
            let segment = segment + 1;
            Some(Position { segment, entry: 0 })
        } else {
            None
        }
    }

    /// The directory with other blocks. `edits` has the new page of each changed block by its first key, in order;
    /// `None` removes the block.
    pub fn edited(
        &self,
        edits: &[(RowKey, Option<u64>)],
        mut new_id: impl FnMut() -> u64,
    ) -> Result<Edited, KvError> {
        let mut edited = Edited {
            directory: Self::default(),
            written: Vec::new(),
            freed: Vec::new(),
        };
        let segments = &mut edited.directory.segments;
        let mut rest = edits;
        let count = self.segments.len().max(1);
        for index in 0..count {
            let old = self.segments.get(index);
            let until = self.segments.get(index + 1).map(|s| &s.entries[0].first);
            let mine = until.map_or(rest.len(), |until| {
                rest.partition_point(|(key, _)| key.as_slice() < &**until)
            });
            let (here, behind) = rest.split_at(mine);
            rest = behind;
            if here.is_empty() {
                segments.extend(old.cloned());
                continue;
            }
            let mut rows: std::collections::BTreeMap<RowKey, u64> = old
                .iter()
                .flat_map(|old| &old.entries)
                .map(|entry| (RowKey::from_slice(&entry.first), entry.id))
                .collect();
            for (key, id) in here {
                match id {
                    Some(id) => rows.insert(key.clone(), *id),
                    None => rows.remove(key),
                };
            }
            edited.freed.extend(old.map(|old| old.id));
            let rows: Vec<Pair> = rows
                .into_iter()
                .map(|(key, id)| (key, id.to_le_bytes().to_vec()))
                .collect();
            if rows.is_empty() {
                continue;
            }
            for (_, page) in block::encode(&rows) {
                let id = new_id();
                segments.push(Arc::new(segment(id, block::decode(&page)?)?));
                edited.written.push((id, page));
            }
        }
        Ok(edited)
    }
}
