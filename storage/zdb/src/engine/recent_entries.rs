//! The headers of the newest entries of the active datafile, kept for its snapshot. Reading them back would take a
//! spinning disk as long as writing the datafile did, because its head has to pass over all the values between them.

use super::entry::NamespaceCounters;
use super::snapshot::EntryInfo;

/// Limit on the headers. It suffices for about 10,000 entries.
const HEADER_BYTES_MAX: usize = 1 << 20;

/// All entries of a datafile from an offset on.
#[derive(Debug)]
pub(super) struct RecentEntries {
    /// The entries before this offset must be read from the datafile.
    pub(super) from: u64,
    /// Encoded as in a snapshot.
    headers: Vec<u8>,
}

impl RecentEntries {
    pub(super) const fn starting_at(from: u64) -> Self {
        Self {
            from,
            headers: Vec::new(),
        }
    }

    /// Add an appended entry. At the limit, the earlier ones are dropped.
    pub(super) fn push(&mut self, entry: &EntryInfo<'_>) {
        if self.headers.len() > HEADER_BYTES_MAX {
            *self = Self::starting_at(entry.location.offset);
        }
        entry.encode(&mut self.headers);
    }

    pub(super) fn all(&self, file: u32) -> impl Iterator<Item = EntryInfo<'_>> {
        EntryInfo::all(file, &self.headers)
    }
}

/// What is known about the datafile that was completed last, until its snapshot is written.
#[derive(Debug)]
pub(super) struct CompletedDatafile {
    pub(super) file: u32,
    pub(super) entries: RecentEntries,
    /// The counters with which the datafile ends.
    pub(super) counters: NamespaceCounters,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::entry::{EntryHeader, KIND_DELETE};
    use crate::engine::index::EntryLocation;

    #[test]
    fn beyond_the_limit_exactly_the_entries_from_a_later_offset_are_known() {
        const ENTRIES: u64 = 20_000;
        let mut recent = RecentEntries::starting_at(0);
        for offset in 0..ENTRIES {
            recent.push(&EntryInfo {
                header: EntryHeader {
                    version: offset,
                    previous: None,
                    timestamp: 0,
                    deleted: true,
                    key: &[7; 48],
                },
                kind: KIND_DELETE,
                location: EntryLocation { file: 0, offset },
                value_bytes: 0,
                value_crc: 0,
            });
        }
        assert!(recent.from > 0);
        let known = recent.all(0).map(|entry| entry.location.offset);
        assert!(known.eq(recent.from..ENTRIES));
    }
}
