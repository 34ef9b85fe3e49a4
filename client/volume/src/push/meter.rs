//! Counts what each transfer has stored, and tells the backlog of the store how the push goes.

use super::TRANSFERS_MAX;
use super::transfer::TransferContext;
use crate::backlog::PushSample;
use crate::store::layout::Stage;
use qsfs_link::{Class, scheduler};
use qsfs_proto::ticks::next_idle_tick;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// Time between two samples while datafiles wait to be pushed.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);
/// Time between two samples while all unpushed data is in datafiles that are not sealed yet.
const UNSEALED_SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// Time between two samples until the rate is first measured, because writers may be waiting for that measurement.
const FIRST_SAMPLE_EVERY: Duration = Duration::from_millis(10);
/// The bytes of a datafile count as progress at most this many times. A datafile may have to be stored again after a
/// refused commit, but attempts that fail for ever must not look like progress.
const STORED_TIMES_MAX: u64 = 2;
/// Limit on the transfers of small datafiles that run at the same time. Such a transfer waits for round trips for much
/// of its time, so [`TRANSFERS_MAX`] of them would leave the link idle.
pub(super) const SMALL_TRANSFERS_MAX: usize = 4;
/// The datafiles that are being transferred count as small while they have at most this many bytes together.
const SMALL_TRANSFERS_BYTES: u64 = 36 << 20;

/// The progress of one datafile, over all attempts.
struct DatafileProgress {
    bytes: u64,
    /// Plaintext bytes that the transfers of this datafile have stored.
    stored: Arc<AtomicU64>,
    /// The part of `stored` that is in the total of the mount.
    counted: u64,
}

impl DatafileProgress {
    fn left_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.counted)
    }
}

/// Sums up the progress of all transfers, and gives the backlog a sample of it at intervals.
pub(super) struct PushMeter {
    context: Arc<TransferContext>,
    /// Datafiles whose transfer has begun and that are not committed.
    datafiles: BTreeMap<DatafileId, DatafileProgress>,
}

impl PushMeter {
    pub(super) const fn new(context: Arc<TransferContext>) -> Self {
        Self {
            context,
            datafiles: BTreeMap::new(),
        }
    }

    /// Returns a context for transferring this datafile. Its `stored_bytes` counts only this datafile.
    pub(super) fn context_for(&mut self, id: DatafileId) -> TransferContext {
        let file = self.context.store.catalog().get(id);
        let progress = self.datafiles.entry(id).or_insert(DatafileProgress {
            bytes: file.map_or(0, |file| file.bytes),
            stored: Arc::default(),
            counted: 0,
        });
        let mut context = TransferContext::clone(&self.context);
        context.stored_bytes = Arc::clone(&progress.stored);
        context
    }

    /// Notes that all shards of this datafile are stored.
    pub(super) fn stored(&self, id: DatafileId) {
        if let Some(progress) = self.datafiles.get(&id) {
            progress.stored.fetch_max(progress.bytes, Ordering::Relaxed);
        }
    }

    /// Stops tracking a datafile that was committed.
    pub(super) fn forget(&mut self, id: DatafileId) {
        self.datafiles.remove(&id);
    }

    /// Adds what was stored since the last call to the total. Returns the oldest datafile whose transfer has made
    /// progress.
    pub(super) fn count(&mut self) -> Option<DatafileId> {
        let mut oldest = None;
        for (id, progress) in &mut self.datafiles {
            let stored = progress.stored.load(Ordering::Relaxed);
            let stored = stored.min(progress.bytes * STORED_TIMES_MAX);
            let new = stored.saturating_sub(progress.counted);
            if new > 0 {
                progress.counted = stored;
                self.context.stored_bytes.fetch_add(new, Ordering::Relaxed);
                oldest.get_or_insert(*id);
            }
        }
        oldest
    }

    /// Returns how many transfers may run at a time, given the datafiles that are being transferred.
    pub(super) fn transfers_max(&self) -> usize {
        let running = self
            .datafiles
            .values()
            .filter(|progress| progress.left_bytes() > 0);
        match running.map(|progress| progress.bytes).sum::<u64>() {
            ..=SMALL_TRANSFERS_BYTES => SMALL_TRANSFERS_MAX,
            _ => TRANSFERS_MAX,
        }
    }

    /// Returns the datafiles whose transfer is so close to its end that the next transfer should begin.
    pub(super) fn nearly_stored(&self) -> Vec<DatafileId> {
        let backlog = self.context.store.backlog();
        self.datafiles
            .iter()
            .filter(|(_, progress)| backlog.may_overlap(progress.left_bytes()))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Gives the backlog a sample of the push. Returns the wait for the next sample.
    pub(super) fn sample(&self, blocked: bool) -> Sleep {
        let store = &self.context.store;
        let geometry = self.context.policy().geometry;
        let mut sample = PushSample {
            stored_bytes: self.context.stored_bytes.load(Ordering::Relaxed),
            sent_bytes: scheduler().sent_bytes(Class::Push),
            blocked,
            gives_way: store.push_may_give_way(),
            upload_limit: scheduler().upload().limit().bytes_per_s_now(),
            data_shards: geometry.data() as u64,
            total_shards: geometry.total() as u64,
            datafile_bytes: store.settings().datafile_bytes,
            ..PushSample::default()
        };
        for stream in [Stream::Data, Stream::Meta] {
            for file in store.catalog().at(stream, Stage::Sealed) {
                let progress = self.datafiles.get(&file.name.id);
                let left_bytes = progress.map_or(file.bytes, DatafileProgress::left_bytes);
                sample.sealed_bytes += file.bytes;
                sample.uncommitted_stored_bytes += file.bytes.saturating_sub(left_bytes);
                sample.has_sealed_data |= stream == Stream::Data;
            }
        }
        // Read this last, because writes between here and `observe` are missed until the next sample.
        sample.unpushed_bytes = store.unpushed_bytes();
        store.backlog().observe(sample);
        store.seal_if_late();
        let status = store.backlog().status();
        match status.moving {
            true if status.bytes_per_s == 0 => sleep(FIRST_SAMPLE_EVERY),
            _ if sample.sealed_bytes > 0 => sleep(SAMPLE_EVERY),
            _ if sample.unpushed_bytes > 0 => sleep(UNSEALED_SAMPLE_EVERY),
            _ => next_idle_tick(),
        }
    }
}
