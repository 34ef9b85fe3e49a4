//! Reads the items of the tail from the local store: each journal record that is not committed, after the data that it
//! refers to.
//!
//! A datafile is sent from its beginning and without holes, until it is committed.

use crate::backlog::LARGE_COPY_BYTES;
use crate::store::LocalStore;
use qsfs_disk::datafile::DatafileReader;
use qsfs_fs::namespace::Operation;
use qsfs_fs::store_api::DataExtent;
use qsfs_proto::clock::now_ms;
use qsfs_tail::TailError;
use qsfs_tail::entry::TailItem;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The tail waits for the push of a closed datafile if most of the datafile, and at least this many bytes, are not sent
/// yet. Sending the datafile twice would only slow down both the tail and the push.
const LEFT_TO_PUSH_BYTES: u64 = 4 << 20;
/// During a large copy, an operation waits at most this long for its datafile to fill.
const FILL_WAIT_MAX_MS: u64 = 5_000;
/// Upper bound of the bytes that an item takes besides its contents.
const ITEM_OVERHEAD_BYTES: usize = 40;

/// What the next entry may contain.
#[derive(Clone, Copy)]
pub(super) struct BatchLimits {
    /// The newest operation that the entry may contain.
    pub(super) sequence: u64,
    /// Size limit of the entry. A single record may exceed the limit.
    pub(super) bytes: usize,
    /// Whether the push is making progress, so that waiting for it makes sense.
    pub(super) push_works: bool,
    /// Whether a remote `fsync` may be waiting. If not, a datafile that is about to be closed counts as closed.
    pub(super) remote_fsync: bool,
    /// If the tail lacks more than this many bytes of an open datafile, the datafile is closed and left to the push,
    /// which is quicker.
    pub(super) backlog_bytes_max: u64,
    /// Whether large copies are left to the push even if the tail could keep up, so that they cross the link once.
    pub(super) spares_link: bool,
}

/// The items of one entry, all of one journal.
#[derive(Default)]
pub(super) struct TailBatch {
    pub(super) items: Vec<TailItem>,
    pub(super) bytes: usize,
    /// No unsent operation is older than this time, in ms since the Unix epoch. `None` means that all operations were
    /// sent.
    pub(super) rest_since_ms: Option<u64>,
    /// Whether the open datafile must be sealed, because the remaining operations wait for its push.
    pub(super) wants_seal: bool,
}

impl TailBatch {
    fn push(&mut self, item: TailItem) {
        self.bytes += item.bytes.len() + ITEM_OVERHEAD_BYTES;
        self.items.push(item);
    }
}

/// A read position in the journals. The caller reads from a clone, and keeps the old position until the entry is
/// acknowledged.
#[derive(Clone)]
pub(super) struct TailSource {
    store: Arc<LocalStore>,
    pub(super) journal: DatafileId,
    reader: Option<DatafileReader>,
    offset: u64,
    /// Bytes that were sent for this journal, with its data.
    pub(super) journal_bytes: u64,
    sent: BTreeMap<DatafileId, u64>,
    /// The last datafile that was found to belong to a large copy.
    of_large_copy: Option<DatafileId>,
}

impl TailSource {
    /// Creates a source that begins with the first journal after the head.
    pub(super) fn new(store: &Arc<LocalStore>) -> Self {
        Self {
            store: Arc::clone(store),
            journal: DatafileId(0),
            reader: None,
            offset: 0,
            journal_bytes: 0,
            sent: BTreeMap::new(),
            of_large_copy: None,
        }
    }

    /// Reads the next items. If the batch is empty although operations are left, these operations wait for a push.
    /// Blocking.
    pub(super) fn next(&mut self, limits: BatchLimits) -> Result<TailBatch, TailError> {
        self.sent
            .retain(|id, _| self.store.unpushed_data(*id).is_some());
        let mut batch = TailBatch::default();
        loop {
            // List the journals before reading: a journal is known to be complete only if its successor existed before
            // the read.
            let journals = self.store.unpushed_journals();
            if !journals.contains(&self.journal) {
                self.reader = None;
            }
            for frame in self
                .reader
                .as_ref()
                .map(|reader| reader.frames(self.offset))
                .into_iter()
                .flatten()
            {
                let frame = frame.map_err(TailError::local)?;
                let operation = Operation::decode(&frame.payload).map_err(TailError::local)?;
                let sequence = operation.sequence;
                let time = operation.time;
                if sequence > limits.sequence {
                    return Ok(TailBatch {
                        rest_since_ms: None,
                        ..batch
                    });
                }
                batch.rest_since_ms = Some(
                    u64::try_from(time.seconds).unwrap_or(0) * 1_000
                        + u64::from(time.nanos) / 1_000_000,
                );
                if batch.bytes >= limits.bytes
                    || !self.add_data(sequence, &operation.all_extents(), limits, &mut batch)?
                {
                    return Ok(batch);
                }
                self.offset = frame.next_offset();
                self.journal_bytes += frame.payload.len() as u64;
                batch.push(TailItem {
                    sequence,
                    place: None,
                    bytes: frame.payload,
                });
            }
            let Some(&next) = journals.range(self.journal.next()..).next() else {
                return Ok(TailBatch {
                    rest_since_ms: None,
                    ..batch
                });
            };
            if !batch.items.is_empty() {
                return Ok(batch);
            }
            self.reader = self
                .store
                .read_unpushed_journal(next)
                .map_err(TailError::local)?;
            self.journal = next;
            self.offset = 0;
            self.journal_bytes = 0;
        }
    }

    /// Adds the data that an operation needs to the batch. Returns false if some of that data is still not sent.
    fn add_data(
        &mut self,
        sequence: u64,
        extents: &[DataExtent],
        limits: BatchLimits,
        batch: &mut TailBatch,
    ) -> Result<bool, TailError> {
        for extent in extents {
            let id = extent.datafile;
            let end = extent.offset + u64::from(extent.bytes);
            let sent = self.sent.get(&id).copied().unwrap_or(0);
            let Some(file) = self.store.unpushed_data(id).filter(|_| sent < end) else {
                continue;
            };
            let unsent = file.bytes.saturating_sub(sent);
            if limits.push_works && limits.spares_link {
                let is_copying = self.store.backlog().is_copying();
                // What the tail already has of a datafile would delay the rest.
                if (is_copying && sent <= 2 * LARGE_COPY_BYTES)
                    || unsent >= sent.max(LARGE_COPY_BYTES)
                {
                    self.of_large_copy = Some(id);
                }
                if self.of_large_copy == Some(id) {
                    let waited_ms = batch
                        .rest_since_ms
                        .map_or(0, |since_ms| now_ms().abs_diff(since_ms));
                    batch.wants_seal =
                        !file.closed && (!is_copying || waited_ms >= FILL_WAIT_MAX_MS);
                    return Ok(false);
                }
            }
            if limits.push_works && unsent >= sent.max(LEFT_TO_PUSH_BYTES) {
                if file.closed || file.fills_quickly && !limits.remote_fsync {
                    return Ok(false);
                }
                if unsent > limits.backlog_bytes_max {
                    batch.wants_seal = true;
                    return Ok(false);
                }
            }
            // A small cache makes small datafiles. On a slow link, they are left to the push as well.
            if limits.push_works && file.closed && unsent >= sent.max(limits.backlog_bytes_max / 4)
            {
                return Ok(false);
            }
            let wanted = usize::try_from(end - sent).unwrap_or(usize::MAX);
            let mut data = vec![0; wanted.min(limits.bytes.saturating_sub(batch.bytes))];
            if data.is_empty()
                || !self
                    .store
                    .read_data(id, sent, &mut data)
                    .map_err(TailError::local)?
            {
                return Ok(false);
            }
            let bytes = data.len();
            self.sent.insert(id, sent + bytes as u64);
            self.journal_bytes += bytes as u64;
            batch.push(TailItem {
                sequence,
                place: Some((id, sent)),
                bytes: data.into(),
            });
            if bytes < wanted {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
