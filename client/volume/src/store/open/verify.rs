//! Checks that all durable bytes are there: sealed datafiles up to their marked end, open datafiles up to the synced
//! point. Changes nothing.

use super::{CUT_OFF, NOT_VERIFIED, OpenError, Scan, damaged_journal, journal_error};
use crate::store::append::{KIND_RECORD, meta_header};
use crate::store::layout::{DatafileName, Stage};
use crate::store::pages;
use qsfs_disk::datafile::{Datafile, DatafileError, FrameView};
use qsfs_disk::media::OpenMode;
use qsfs_fs::store_api::DataExtent;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::BTreeSet;
use std::path::Path;

impl Scan<'_> {
    /// Size of a data datafile when it was sealed, from its side file. If the datafile was cut since, reads of the
    /// missing part fail. `None` if the side file cannot be read, in which case every read fails.
    pub(super) fn sealed_bytes(&self, id: DatafileId) -> Option<u64> {
        let file = self
            .media
            .open(&self.dir.page_sums(id), OpenMode::Read)
            .ok()?;
        let mut raw = vec![0; usize::try_from(file.length().ok()?).ok()?];
        file.read_exact_at(&mut raw, 0).ok()?;
        Some(pages::decode(&raw).ok()?.0)
    }

    /// Verifies a meta datafile that is not committed. Returns whether it is a checkpoint.
    pub(super) fn check_sealed_meta(
        &mut self,
        id: DatafileId,
        path: &Path,
    ) -> Result<bool, OpenError> {
        let mut checkpoint = false;
        let mut named = BTreeSet::new();
        let mut visit = |frame: FrameView<'_>| {
            checkpoint |= frame.kind != KIND_RECORD;
            if frame.kind == KIND_RECORD {
                // A record that cannot be decoded is skipped here. Replaying it reports the error.
                let extents = (self.context.extents)(frame.payload).unwrap_or_default();
                named.extend(extents.iter().map(|extent| extent.datafile));
            }
        };
        let inspected = Datafile::inspect(&self.media, path, meta_header(id), &mut visit);
        let (_, report) = inspected.map_err(|error| journal_error(path, error))?;
        match report.damaged.first() {
            Some(damage) => Err(damaged_journal(path, damage.offset, NOT_VERIFIED)),
            None if report.torn_bytes_cut > 0 || !report.ends_marked => {
                Err(damaged_journal(path, report.length, CUT_OFF))
            }
            None => {
                self.named.append(&mut named);
                Ok(checkpoint)
            }
        }
    }

    /// Checks the data that sealed journals refer to, and everything before the synced point.
    pub(super) fn check_synced(&self, names: &[DatafileName]) -> Result<(), OpenError> {
        let known =
            |id: &&DatafileId| self.catalog.get(**id).is_some() || (self.context.committed)(**id);
        if let Some(id) = self.named.iter().find(|id| !known(id)) {
            let stage = Stage::Sealed;
            return Err(self.damaged_data(*id, stage, 0, "it is missing"));
        }
        let Some(synced) = self.synced else {
            return Ok(());
        };
        let newest = |name: &&DatafileName| name.id == synced.journal;
        if names.iter().find(newest).is_none() && synced.journal > self.context.last_known_id {
            let gone = DatafileName {
                id: synced.journal,
                stream: Stream::Meta,
                stage: Stage::Open,
            };
            return Err(damaged_journal(
                &self.dir.datafile(gone),
                0,
                "it is missing",
            ));
        }
        let open = |name: &&DatafileName| (name.stream, name.stage) == (Stream::Meta, Stage::Open);
        for name in names.iter().filter(open) {
            let durable = synced.durable_bytes(name.id);
            if durable > 0 {
                self.check_synced_journal(name.id, &self.dir.datafile(*name), durable)?;
            }
        }
        Ok(())
    }

    fn damaged_data(
        &self,
        id: DatafileId,
        stage: Stage,
        offset: u64,
        what: &'static str,
    ) -> OpenError {
        let name = DatafileName {
            id,
            stream: Stream::Data,
            stage,
        };
        OpenError::DamagedData {
            path: self.dir.datafile(name).display().to_string(),
            offset,
            what,
        }
    }

    /// Checks the first `durable` bytes of an open journal and all data that these bytes refer to.
    fn check_synced_journal(
        &self,
        id: DatafileId,
        path: &Path,
        durable: u64,
    ) -> Result<(), OpenError> {
        let mut records = 0_u64;
        let mut checkpoint = false;
        let mut bad = None;
        let mut visit = |frame: FrameView<'_>| {
            checkpoint |= frame.kind != KIND_RECORD;
            records += 1;
            if frame.offset >= durable || checkpoint || bad.is_some() {
                return;
            }
            // A record that cannot be decoded is skipped here. Cutting the journal reports the error.
            let extents = (self.context.extents)(frame.payload).unwrap_or_default();
            bad = extents
                .iter()
                .find_map(|extent| Some((*extent, self.complaint(extent)?)));
        };
        let inspected = Datafile::inspect(&self.media, path, meta_header(id), &mut visit);
        let report = match inspected {
            Ok((_, report)) => report,
            // A meta datafile before the synced point may be a checkpoint that had just been created.
            Err(DatafileError::NoHeader {
                never_born: true, ..
            }) if durable == u64::MAX => return Ok(()),
            Err(error) => return Err(journal_error(path, error)),
        };
        if checkpoint || (durable == u64::MAX && records == 0) {
            // An incomplete checkpoint is dropped: another one is taken when it is due.
            return Ok(());
        }
        if let Some((extent, what)) = bad {
            return Err(self.damaged_data(extent.datafile, Stage::Open, extent.offset, what));
        }
        let whole = report.torn_bytes_cut == 0 && report.damaged.is_empty();
        let short = match durable {
            u64::MAX => !whole,
            durable => report.length < durable,
        };
        if short {
            return Err(damaged_journal(path, report.length, CUT_OFF));
        }
        Ok(())
    }

    pub(super) fn verifies(&self, extent: &DataExtent) -> bool {
        self.complaint(extent).is_none()
    }

    /// Returns what is wrong with the data of an extent, if anything. For a sealed datafile only the length is checked,
    /// because reads and the push verify its contents.
    fn complaint(&self, extent: &DataExtent) -> Option<&'static str> {
        let end = extent.offset.saturating_add(u64::from(extent.bytes));
        let Some(open) = self.open_data.get(&extent.datafile) else {
            let known = match self.catalog.get(extent.datafile) {
                Some(file) => file.name.stream == Stream::Data && end <= file.bytes,
                None => (self.context.committed)(extent.datafile),
            };
            return (!known).then_some("it is missing");
        };
        if end > open.length {
            return Some("its end is missing");
        }
        let mut data = vec![0; extent.bytes as usize];
        let read = open.file.read_exact_at(&mut data, extent.offset);
        match read {
            Ok(()) if crc32fast::hash(&data) == extent.crc => None,
            Ok(()) => Some("the bytes do not match their checksum"),
            Err(_) => Some("the bytes cannot be read"),
        }
    }
}
