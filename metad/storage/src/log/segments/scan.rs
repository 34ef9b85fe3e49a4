//! Reads the segments of a log, and decides whether damage in them has cost an entry.
//!
//! An entry replaces all earlier entries from its index on. So damage is harmless if the first entry after it is not
//! later than the first entry that is needed: whatever the damaged bytes held is either purged or replaced.

use super::{KIND_ENTRY, KIND_TRUNCATE, LogEntryLocation, decode, header, parity_path, reached};
use crate::environment::CommandSet;
use crate::log::LogError;
use crate::raft::LogId;
use openraft::RaftLogId;
use qsfs_disk::datafile::{Datafile, FrameView, Tail};
use qsfs_disk::media::Media;
use qsfs_disk::page_parity::PageParity;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The index of a log, while its segments are read in order.
#[derive(Debug, Default)]
pub(super) struct LogScan {
    pub(super) locations: BTreeMap<u64, LogEntryLocation>,
    /// The entries up to this one are not needed.
    purged: Option<LogId>,
    /// Damage that may have held a needed entry.
    damage: Option<LogError>,
    /// The damage is known to matter, so the index ends before it.
    has_ended: bool,
}

/// What a frame does to the log.
pub(super) enum LogChange {
    Append(LogEntryLocation),
    Truncate(u64),
}

impl LogChange {
    pub(super) fn parse(
        path: &Path,
        segment: u64,
        frame: FrameView<'_>,
        program: CommandSet,
    ) -> Result<Self, LogError> {
        let bad = |reason: String| LogError::Frame {
            path: path.to_owned(),
            offset: frame.offset,
            reason,
        };
        match frame.kind {
            KIND_ENTRY => Ok(Self::Append(LogEntryLocation {
                segment,
                offset: frame.offset,
                bytes: u32::try_from(frame.payload.len()).map_err(|e| bad(e.to_string()))?,
                reached: 0,
                id: *decode(path, frame.offset, frame.payload, program)?.get_log_id(),
            })),
            KIND_TRUNCATE => match frame.payload.try_into() {
                Ok(index) => Ok(Self::Truncate(u64::from_le_bytes(index))),
                Err(_) => Err(bad("a truncation must have 8 bytes".into())),
            },
            other => Err(bad(format!("kind {other} is unknown: use a newer version"))),
        }
    }

    pub(super) fn apply(self, locations: &mut BTreeMap<u64, LogEntryLocation>) {
        match self {
            Self::Append(mut location) => {
                locations.split_off(&location.id.index);
                location.reached = reached(locations) + u64::from(location.bytes);
                locations.insert(location.id.index, location);
            }
            Self::Truncate(index) => drop(locations.split_off(&index)),
        }
    }
}

impl LogScan {
    pub(super) fn new(purged: Option<LogId>) -> Self {
        Self {
            purged,
            ..Self::default()
        }
    }

    /// Repairs a segment from its parity, opens it, and adds its entries.
    pub(super) fn open_segment(
        &mut self,
        media: &Arc<dyn Media>,
        path: &Path,
        id: u64,
        program: CommandSet,
    ) -> Result<Datafile, LogError> {
        if let Some(parity) = PageParity::load(&**media, &parity_path(path)) {
            parity.repair(&**media, path);
        }
        let mut changes = Vec::new();
        let mut visit = |frame: FrameView<'_>| {
            changes.push((frame.offset, LogChange::parse(path, id, frame, program)));
        };
        let (datafile, report) =
            Datafile::open_visiting(media, path, header(id), Tail::Cut, &mut visit)?;
        let mut damaged = report.damaged.iter().peekable();
        let mut note_before = |scan: &mut Self, offset: u64| {
            while let Some(damage) = damaged.next_if(|damage| damage.offset < offset) {
                scan.note_damage(LogError::Damaged {
                    path: path.to_owned(),
                    offset: damage.offset,
                    bytes: damage.bytes,
                });
            }
        };
        for (offset, change) in changes {
            note_before(self, offset);
            self.add(change?);
        }
        note_before(self, u64::MAX);
        Ok(datafile)
    }

    pub(super) fn note_damage(&mut self, error: LogError) {
        self.damage.get_or_insert(error);
    }

    fn add(&mut self, change: LogChange) {
        if let (Some(_), LogChange::Append(next)) = (&self.damage, &change) {
            self.has_ended |= self
                .purged
                .is_none_or(|purged| next.id.index > purged.index + 1);
            if !self.has_ended {
                self.damage = None;
            }
        }
        if !self.has_ended {
            change.apply(&mut self.locations);
        }
    }

    /// Leaves the consecutive entries after the purged ones in the index. Returns the damage that ends them, if any.
    pub(super) fn finish(&mut self) -> Option<LogError> {
        let mut expected = self.purged.map(|purged| purged.index + 1);
        self.locations = self.locations.split_off(&expected.unwrap_or(0));
        let hole = self.locations.keys().find_map(|next| {
            let missing = expected.replace(next + 1)?;
            (missing != *next).then_some((missing, *next))
        });
        if let Some((missing, next)) = hole {
            self.locations.split_off(&next);
            self.note_damage(LogError::Hole { missing, next });
        }
        self.damage.take()
    }
}
