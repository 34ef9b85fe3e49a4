//! Finds the datafiles that are not committed, for the tail. The stages are searched in the order in which datafiles
//! pass through them, so that no datafile is missed.

use super::append::meta_header;
use super::layout::Stage;
use super::{LocalStore, StoreEvent, datafile_error};
use qsfs_disk::datafile::{Datafile, DatafileReader};
use qsfs_fs::store_api::StoreError;
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::BTreeSet;

/// A data datafile that is not committed.
pub(crate) struct UnpushedData {
    pub(crate) bytes: u64,
    /// Whether the datafile is closed, and so on its way to the backends.
    pub(crate) closed: bool,
    /// Whether the datafile, at its rate so far, will be full within a second of its first byte.
    pub(crate) fills_quickly: bool,
}

impl LocalStore {
    /// The journals that are not sealed.
    pub(crate) fn open_journals(&self) -> Vec<DatafileReader> {
        let active = self.active.journal_reader();
        active
            .into_iter()
            .chain(self.sealer.journal_readers())
            .collect()
    }

    /// Returns the ids of the journals that are not committed. Checkpoints are not included.
    pub(crate) fn unpushed_journals(&self) -> BTreeSet<DatafileId> {
        let open = self
            .open_journals()
            .into_iter()
            .map(|reader| DatafileId(reader.header().id));
        let sealed = self.catalog.at(Stream::Meta, Stage::Sealed).into_iter();
        open.chain(
            sealed
                .filter(|file| !file.checkpoint)
                .map(|file| file.name.id),
        )
        .collect()
    }

    /// Returns a reader of the journal that also sees later records, or `None` if the journal is committed. Blocking.
    pub(crate) fn read_unpushed_journal(
        &self,
        id: DatafileId,
    ) -> Result<Option<DatafileReader>, StoreError> {
        if let Some(open) = self
            .open_journals()
            .into_iter()
            .find(|reader| reader.header().id == id.0)
        {
            return Ok(Some(open));
        }
        let Some(file) = self
            .catalog
            .get(id)
            .filter(|file| file.name.stage == Stage::Sealed)
        else {
            return Ok(None);
        };
        let path = self.path_of(&file);
        let inspected = Datafile::inspect(&self.media, &path, meta_header(id), &mut |_| {});
        Ok(Some(
            inspected
                .map_err(|error| datafile_error("read", &path, error))?
                .0,
        ))
    }

    /// Returns the state of a data datafile, or `None` if the datafile is committed.
    pub(crate) fn unpushed_data(&self, id: DatafileId) -> Option<UnpushedData> {
        let open = self
            .open_data
            .read()
            .get(&id)
            .map(|open| (open.bytes(), open.first_byte_ms()));
        if let Some((bytes, first_byte_ms)) = open {
            let limit = self.settings().datafile_bytes;
            let age_ms = now_ms().abs_diff(first_byte_ms);
            return Some(UnpushedData {
                bytes,
                closed: bytes >= limit,
                fills_quickly: bytes * 1_000 >= limit.saturating_mul(age_ms),
            });
        }
        let file = self
            .catalog
            .get(id)
            .filter(|file| file.name.stage == Stage::Sealed)?;
        Some(UnpushedData {
            bytes: file.bytes,
            closed: true,
            fills_quickly: false,
        })
    }

    /// Asks for a seal if this journal is still appended to.
    pub(crate) fn seal_soon(&self, journal: DatafileId) {
        self.hurry_push();
        if self
            .active
            .journal_reader()
            .is_some_and(|reader| reader.header().id == journal.0)
        {
            self.events.send(StoreEvent::SealDue);
        }
    }
}
