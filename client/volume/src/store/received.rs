//! Data that a follower has received from the tail of the writer, in `STATE/received/`.
//!
//! The existence of the directory also means that the namespace has operations which are in no local journal. The next
//! mount takes them back with the undo record that a clean stop leaves there, or else rebuilds the namespace.

use super::append::OpenData;
use super::ids::first_id_after;
use super::layout::{DatafileName, Stage, StateDir};
use super::sealer::Close;
use super::{LocalStore, io_error};
use crate::error::MountError;
use bytes::Bytes;
use qsfs_disk::media::{Media, OpenMode};
use qsfs_fs::namespace::Namespace;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_zstor::id::{DatafileId, Stream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Time limit for sealing the received datafiles on the local disk at a takeover.
const SEAL_WAIT_MAX: Duration = Duration::from_secs(300);
/// Size of the parts in which a received datafile is copied.
const COPY_BYTES: usize = 1 << 20;

/// Name of the undo record in the directory. It has a checksum, so it needs no sync.
const UNDO_NAME: &str = "undo";

/// Removes all that was received from a state directory that is not in use, and from its namespace. Blocking.
pub(crate) fn discard(media: &dyn Media, state: &StateDir) -> Result<(), MountError> {
    if !media.exists(&state.received()) {
        return Ok(());
    }
    let read = || {
        let file = media.open(&state.received().join(UNDO_NAME), OpenMode::Read)?;
        let mut record = vec![0; usize::try_from(file.length()?).unwrap_or(0)];
        file.read_exact_at(&mut record, 0).map(|()| record)
    };
    // The store of the namespace panics on some damage of its files.
    let undo = |record: Vec<u8>| {
        std::panic::catch_unwind(|| Namespace::undo(&state.names(), &record).is_ok())
    };
    if !read().is_ok_and(|record| undo(record).unwrap_or(false)) {
        Namespace::reset(&state.names())?;
    }
    Ok(remove_all(media, state)?)
}

/// Removes the directory of received data with its files, if it exists.
fn remove_all(media: &dyn Media, state: &StateDir) -> Result<(), StoreError> {
    let dir = state.received();
    let remove = || {
        for name in media.list(&dir)? {
            media.remove(&dir.join(name))?;
        }
        media.remove_dir(&dir)
    };
    if media.exists(&dir) {
        remove().map_err(|source| io_error("remove", &dir, source))
    } else {
        Ok(())
    }
}

impl LocalStore {
    pub(crate) fn begin_receiving(&self) -> Result<(), StoreError> {
        let dir = self.dir.received();
        self.media
            .create_dir_all(&dir)
            .map_err(|source| io_error("create", &dir, source))
    }

    /// Stores the undo record of the namespace, if anything was received.
    pub(crate) fn save_undo(&self, record: &[u8]) {
        let path = self.dir.received().join(UNDO_NAME);
        let file = self.media.open(&path, OpenMode::CreateNew);
        if let Err(error) = file.and_then(|file| file.write_all_at(record, 0)) {
            tracing::debug!(%error, "no undo record is stored");
        }
    }

    pub(crate) fn end_receiving(&self) -> Result<(), StoreError> {
        remove_all(self.media.as_ref(), &self.dir)
    }

    /// Appends the part of these bytes that was not received before. If the start of the datafile was never received,
    /// the datafile is committed, and the bytes are ignored.
    pub(crate) fn receive(
        &self,
        id: DatafileId,
        offset: u64,
        data: &[u8],
    ) -> Result<(), StoreError> {
        let open = match self.received_up_to(id, offset) {
            Some(open) => open,
            None if offset > 0 => return Ok(()),
            None => {
                let name = DatafileName {
                    id,
                    stream: Stream::Data,
                    stage: Stage::Open,
                };
                let open = OpenData::create(
                    self.media.as_ref(),
                    id,
                    self.dir.received().join(name.file_name()),
                    false,
                )?;
                self.received.write().insert(id, Arc::clone(&open));
                open
            }
        };
        let known = usize::try_from(open.bytes() - offset).unwrap_or(usize::MAX);
        open.append(data.get(known..).unwrap_or_default())
    }

    /// Returns the received copy of a datafile if the copy reaches the offset `end`. Bytes that it lacks are committed.
    pub(super) fn received_up_to(&self, id: DatafileId, end: u64) -> Option<Arc<OpenData>> {
        self.received
            .read()
            .get(&id)
            .filter(|open| open.bytes() >= end)
            .cloned()
    }

    /// Whether the bytes of this extent were received from the tail.
    pub fn has_received(&self, extent: &DataExtent) -> bool {
        self.received_up_to(extent.datafile, extent.offset + u64::from(extent.bytes))
            .is_some()
    }

    /// The id under which the local store has a datafile.
    pub(crate) fn present_id(&self, id: DatafileId) -> DatafileId {
        self.renamed.read().get(&id).copied().unwrap_or(id)
    }

    pub(crate) fn has_renamed(&self) -> bool {
        !self.renamed.read().is_empty()
    }

    /// Returns the first of the ids that received datafiles may get, which no other writer uses.
    pub(crate) fn unused_id_after(&self, last_known: DatafileId) -> DatafileId {
        first_id_after(last_known.max(self.last_id()))
    }

    /// Adds what was received of the datafile `from` to the datafile `to`, which has the same bytes.
    pub(crate) fn copy_received(&self, from: DatafileId, to: DatafileId) -> Result<(), StoreError> {
        let bytes_of = |id| self.received_up_to(id, 0).map_or(0, |open| open.bytes());
        let (mut offset, end) = (bytes_of(to), bytes_of(from));
        while offset < end {
            let mut part = vec![
                0;
                usize::try_from(end - offset)
                    .map_or(COPY_BYTES, |rest| rest.min(COPY_BYTES))
            ];
            self.read_verified(from, offset, &mut part)?;
            self.receive(to, offset, &part)?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// Lets the copy of [`Self::copy_received`] take the place of its source.
    pub(crate) fn replace_received(&self, from: DatafileId, to: DatafileId) {
        let mut renamed = self.renamed.write();
        renamed.remove(&to);
        let earlier = renamed.values_mut().filter(|id| **id == from);
        earlier.for_each(|id| *id = to);
        renamed.insert(from, to);
        drop(renamed);
        self.drop_received(from);
    }

    pub(crate) fn drop_received(&self, id: DatafileId) {
        let open = self.received.write().remove(&id);
        if let Some(open) = open
            && let Err(error) = self.media.remove(&open.path)
        {
            tracing::warn!(path = %open.path.display(), %error, "cannot remove received data");
        }
    }

    /// Makes the store writable, and seals the received datafiles and a journal with these records. Every writer begins
    /// here. New datafiles get ids above `last_known` that no other writer uses.
    pub(crate) fn adopt_received<'a>(
        &self,
        last_known: DatafileId,
        records: impl Iterator<Item = &'a Bytes>,
    ) -> Result<(), StoreError> {
        let received = self.received.read().clone();
        let last = received.keys().copied().fold(last_known, Ord::max);
        let first = first_id_after(last.max(self.last_id()));
        self.next_id.fetch_max(first.0, Ordering::AcqRel);
        for (id, open) in received.into_iter().filter(|(_, open)| open.bytes() > 0) {
            self.open_data.write().insert(id, Arc::clone(&open));
            self.sealer.close(Close::Data(open));
        }
        self.received.write().clear();
        // Wait before writing the journal: sealing moves the datafiles to the directory in which the next mount expects
        // them.
        if !self.wait_sealed(Instant::now() + SEAL_WAIT_MAX)? {
            return Err(io_error(
                "seal the files in",
                &self.dir.received(),
                std::io::ErrorKind::TimedOut.into(),
            ));
        }
        self.read_only.store(false, Ordering::Release);
        for record in records {
            self.append_journal(record)?;
        }
        self.sync()?;
        self.rotate();
        self.end_receiving()
    }
}
