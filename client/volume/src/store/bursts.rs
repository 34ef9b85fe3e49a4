//! Recognises a burst: large writes that follow each other at a high rate. Pure: no I/O, no clock.
//!
//! Encoding takes more processor time than writing, so a push that runs beside a burst slows the program down. The push
//! therefore lets the beginning of a burst pass. Times are ms since the Unix epoch; a jump of the clock ends the burst.

use qsfs_zstor::id::DatafileId;

/// Smaller writes are not part of a burst.
pub(super) const LARGE_WRITE_BYTES: usize = 64 << 10;
/// The lowest rate of a burst, which is about 64 MB/s.
const BYTES_PER_MS_MIN: u64 = 64 << 10;
/// A burst ends with a pause of this length.
const PAUSE_MS: u64 = 200;
/// The push waits only while both the burst and the first byte of the datafile are younger than this. The data is at
/// risk meanwhile.
const HEAD_START_MS: u64 = 1_500;

/// The newest burst of a store.
#[derive(Debug, Default)]
pub(super) struct WriteBurst {
    begun_ms: u64,
    last_write_ms: u64,
    bytes: u64,
    /// Somebody waits for the push of the datafiles up to this one.
    awaited: Option<DatafileId>,
}

impl WriteBurst {
    pub(super) const fn note_write(&mut self, now_ms: u64, bytes: u64) {
        if now_ms.abs_diff(self.last_write_ms) >= PAUSE_MS {
            self.begun_ms = now_ms;
            self.bytes = 0;
        }
        self.last_write_ms = now_ms;
        self.bytes += bytes;
    }

    pub(super) fn note_awaited(&mut self, newest: DatafileId) {
        self.awaited = self.awaited.max(Some(newest));
    }

    pub(super) const fn is_running(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.last_write_ms) < PAUSE_MS
            && self.bytes / BYTES_PER_MS_MIN >= now_ms.abs_diff(self.begun_ms)
    }

    /// Whether the burst is in its first [`HEAD_START_MS`].
    pub(super) const fn is_young(&self, now_ms: u64) -> bool {
        self.is_running(now_ms) && now_ms.abs_diff(self.begun_ms) < HEAD_START_MS
    }

    /// Whether the burst goes before the push of this datafile.
    pub(super) fn goes_before(&self, now_ms: u64, id: DatafileId, first_byte_ms: u64) -> bool {
        self.is_young(now_ms)
            && now_ms.abs_diff(first_byte_ms) < HEAD_START_MS
            && Some(id) > self.awaited
    }
}

#[cfg(test)]
mod tests {
    use super::{DatafileId, WriteBurst};

    const ID: DatafileId = DatafileId(7);

    /// Writes a MiB at intervals, from second 10 on.
    fn written(until_ms: u64, every_ms: usize) -> WriteBurst {
        let mut burst = WriteBurst::default();
        for now_ms in (10_000..=until_ms).step_by(every_ms) {
            burst.note_write(now_ms, 1 << 20);
        }
        burst
    }

    #[test]
    fn only_the_beginning_of_a_fast_write_goes_before_the_push() {
        assert!(written(11_000, 2).goes_before(11_000, ID, 10_000));
        assert!(!written(11_000, 50).goes_before(11_000, ID, 10_000), "slow");
        assert!(!written(11_000, 2).goes_before(11_200, ID, 10_000), "ended");
        assert!(!written(11_500, 2).goes_before(11_500, ID, 11_400), "long");
    }

    #[test]
    fn old_or_awaited_datafiles_do_not_wait() {
        let mut burst = written(11_000, 2);
        assert!(!burst.goes_before(11_000, ID, 9_500));
        burst.note_awaited(ID);
        assert!(!burst.goes_before(11_000, ID, 10_000));
        assert!(burst.goes_before(11_000, ID.next(), 10_000));
    }
}
