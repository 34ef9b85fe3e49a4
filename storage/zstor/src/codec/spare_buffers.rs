//! Large buffers that were used, kept for the next use. A new buffer would have to be filled with zeros first, and
//! often costs a page fault for every 4 KiB. That takes longer than computing the parity of its bytes.

use bytes::Bytes;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The limit on the number of buffers in a set, however small they are.
const BUFFERS_MAX: usize = 64;

#[derive(Debug)]
struct Buffers {
    bytes_max: usize,
    kept: Mutex<Vec<Vec<u8>>>,
}

/// Buffers of similar size. Clones share them, and they are freed when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct SpareBuffers(Arc<Buffers>);

impl SpareBuffers {
    /// Creates an empty set that keeps buffers with at most this much memory in all.
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Buffers {
            bytes_max,
            kept: Mutex::default(),
        }))
    }

    /// Returns a buffer of this length with arbitrary content.
    pub fn take(&self, bytes: usize) -> Vec<u8> {
        let kept = &self.0.kept;
        let spare = kept.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut buffer = spare.unwrap_or_default();
        buffer.reserve_exact(bytes.saturating_sub(buffer.len()));
        buffer.resize(bytes, 0);
        buffer
    }

    /// Keeps a buffer for a later [`Self::take`], or frees it if the limit is reached.
    pub fn give_back(&self, buffer: Vec<u8>) {
        let mut kept = self.0.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let kept_bytes: usize = kept.iter().map(Vec::capacity).sum();
        if kept.len() < BUFFERS_MAX && kept_bytes + buffer.capacity() <= self.0.bytes_max {
            kept.push(buffer);
        }
    }

    /// Returns the bytes of a buffer, which is given back when nothing refers to them any more.
    pub fn lend(&self, buffer: Vec<u8>) -> Bytes {
        Bytes::from_owner(LentBuffer {
            buffer,
            spare: Arc::downgrade(&self.0),
        })
    }
}

/// Gives the same [`SpareBuffers`] to all jobs that overlap in time. A long series of jobs then reuses its buffers, and
/// an idle process keeps none.
#[derive(Debug)]
pub struct SharedSpareBuffers {
    bytes_max: usize,
    in_use: Mutex<Weak<Buffers>>,
}

impl SharedSpareBuffers {
    /// The kept buffers will take at most this much memory.
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            in_use: Mutex::new(Weak::new()),
        }
    }

    /// Returns the buffers of the jobs in progress, or an empty set if there is no such job.
    pub fn join(&self) -> SpareBuffers {
        let mut in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        let spare =
            (in_use.upgrade()).map_or_else(|| SpareBuffers::new(self.bytes_max), SpareBuffers);
        *in_use = Arc::downgrade(&spare.0);
        spare
    }
}

struct LentBuffer {
    buffer: Vec<u8>,
    spare: Weak<Buffers>,
}

impl AsRef<[u8]> for LentBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for LentBuffer {
    fn drop(&mut self) {
        if let Some(spare) = self.spare.upgrade() {
            SpareBuffers(spare).give_back(std::mem::take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{SharedSpareBuffers, SpareBuffers};

    #[test]
    fn a_lent_buffer_is_reused_only_when_nothing_refers_to_it() {
        let spare = SpareBuffers::new(7);
        let part = spare.lend(vec![7; 4]).slice(1..2);
        assert_eq!(spare.take(4), [0; 4]);
        drop(part);
        spare.give_back(vec![8; 4]);
        assert_eq!([spare.take(5), spare.take(1)], [&[7, 7, 7, 7, 0][..], &[0]]);
    }

    #[test]
    fn a_short_buffer_counts_with_all_its_memory() {
        let spare = SpareBuffers::new(100);
        for byte in [1, 2] {
            let mut buffer = vec![byte; 60];
            buffer.truncate(1);
            spare.give_back(buffer);
        }
        assert_eq!([spare.take(1), spare.take(1)], [[1], [0]]);
    }

    #[test]
    fn buffers_pass_between_overlapping_jobs_and_are_freed_after_the_last() {
        let shared = SharedSpareBuffers::new(2);
        let first = shared.join();
        first.give_back(vec![1]);
        first.give_back(vec![2]);
        let second = shared.join();
        drop(first);
        assert_eq!(shared.join().take(1), [2]);
        drop(second);
        assert_eq!(shared.join().take(1), [0]);
    }
}
