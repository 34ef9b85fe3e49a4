//! Cuts the journals that were open to the longest prefix whose data verifies.

use super::{NOT_VERIFIED, OpenError, Scan, damaged_journal, journal_error};
use crate::store::append::{KIND_RECORD, meta_header};
use crate::store::layout::{DatafileName, Stage};
use crate::store::{datafile_error, io_error, parity};
use qsfs_disk::datafile::{Datafile, DatafileError, Tail};
use qsfs_zstor::id::{DatafileId, Stream};
use std::path::Path;
use std::sync::Arc;

impl Scan<'_> {
    /// Cuts the journals to the longest prefix whose data verifies. Returns the remaining journals, in order.
    pub(super) fn cut_journals(
        &mut self,
        names: &[DatafileName],
    ) -> Result<Vec<(DatafileId, Datafile)>, OpenError> {
        let mut kept = Vec::new();
        for name in names
            .iter()
            .filter(|name| (name.stream, name.stage) == (Stream::Meta, Stage::Open))
        {
            let path = self.dir.datafile(*name);
            if self.report.cut_at.is_some() {
                // Drop every journal after a cut, so that a prefix of the operations remains.
                self.drop_journal(name.id, &path)?;
                continue;
            }
            if let Some(journal) = self.cut_journal(name.id, &path)? {
                kept.push((name.id, journal));
            }
        }
        Ok(kept)
    }

    fn cut_journal(&mut self, id: DatafileId, path: &Path) -> Result<Option<Datafile>, OpenError> {
        let mut cut: Option<u64> = None;
        let mut kept = 0_u64;
        let mut dropped = 0_u64;
        let mut checkpoint = false;
        let mut unreadable = None;
        let media = Arc::clone(&self.media);
        let opened =
            Datafile::open_visiting(&media, path, meta_header(id), Tail::Cut, &mut |frame| {
                checkpoint |= frame.kind != KIND_RECORD;
                if cut.is_some() || frame.kind != KIND_RECORD {
                    dropped += u64::from(cut.is_some());
                    return;
                }
                match (self.context.extents)(frame.payload) {
                    Ok(extents) if extents.iter().all(|extent| self.verifies(extent)) => {
                        kept += 1;
                        self.account(&extents);
                    }
                    Ok(_) => {
                        cut = Some(frame.offset);
                        dropped += 1;
                    }
                    Err(reason) => unreadable = Some(reason),
                }
            });
        let (journal, found) = match opened {
            Ok(opened) => opened,
            Err(DatafileError::NoHeader {
                never_born: true, ..
            }) => {
                self.remove(path)?;
                return Ok(None);
            }
            Err(error) => return Err(journal_error(path, error)),
        };
        let damage = found.damaged.first().map(|damage| damage.offset);
        if let Some(offset) = damage.filter(|offset| cut.is_none_or(|cut| *offset < cut)) {
            return Err(damaged_journal(path, offset, NOT_VERIFIED));
        }
        if let Some(reason) = unreadable {
            return Err(OpenError::Record {
                path: path.display().to_string(),
                reason,
            });
        }
        self.report.journal_bytes_cut += found.torn_bytes_cut;
        if checkpoint || kept == 0 {
            // An incomplete checkpoint is dropped: another one is taken when it is due.
            if let Some(offset) = cut {
                self.note_cut(path, offset, dropped);
            }
            drop(journal);
            self.remove(path)?;
            return Ok(None);
        }
        let Some(offset) = cut else {
            return Ok(Some(journal));
        };
        self.note_cut(path, offset, dropped);
        self.rewrite(id, path, &journal, offset).map(Some)
    }

    fn note_cut(&mut self, path: &Path, offset: u64, records: u64) {
        self.report.records_cut += records;
        self.report.cut_at = Some(format!(
            "{} at byte {offset}: its data never reached the disk",
            path.display()
        ));
    }

    fn drop_journal(&mut self, id: DatafileId, path: &Path) -> Result<(), OpenError> {
        let mut records = 0;
        let inspected =
            Datafile::inspect(&self.media, path, meta_header(id), &mut |_| records += 1);
        drop(inspected);
        self.report.records_cut += records;
        self.remove(path)
    }

    /// Replaces the journal by a copy of its frames before `end`.
    fn rewrite(
        &self,
        id: DatafileId,
        path: &Path,
        journal: &Datafile,
        end: u64,
    ) -> Result<Datafile, OpenError> {
        let fresh = path.with_extension("open.cut");
        if self.media.exists(&fresh) {
            self.remove(&fresh)?;
        }
        let fail = |error| OpenError::Store(datafile_error("cut", path, error));
        let mut copy = Datafile::create(&self.media, &fresh, meta_header(id)).map_err(fail)?;
        for frame in journal.frames(0) {
            let frame = frame.map_err(fail)?;
            if frame.offset >= end {
                break;
            }
            copy.append(frame.kind, &[&frame.payload]).map_err(fail)?;
        }
        copy.sync().map_err(fail)?;
        drop(copy);
        parity::remove(&*self.media, &self.dir, id);
        let renamed = self
            .media
            .rename(&fresh, path)
            .and_then(|()| self.media.sync_dir(&self.dir.datafiles()));
        renamed.map_err(|source| io_error("rename", &fresh, source))?;
        let (journal, _) = Datafile::open(&self.media, path, meta_header(id)).map_err(fail)?;
        Ok(journal)
    }
}
