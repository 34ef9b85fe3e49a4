//! Reusable buffers for large frames. Page faults on a fresh buffer cost more than reading the data
//! from the page cache (measured per GiB: 0.37 CPU-seconds for the faults, 0.03 for a copy).

use bytes::Bytes;
use parking_lot::Mutex;

/// Sizes that are pooled. The allocator reuses smaller buffers itself, and larger ones are rare.
const POOLED_BYTES: std::ops::RangeInclusive<usize> = (64 << 10)..=(2 << 20);
/// Maximum number of pooled buffers; 16 MiB with buffers of 1 MiB.
const POOLED_MAX: usize = 16;

static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Get a buffer of this length with arbitrary content.
pub(crate) fn take(bytes: usize) -> PooledBuffer {
    let mut buffer = Vec::new();
    if POOLED_BYTES.contains(&bytes)
        && let Some(used) = POOL.lock().pop()
    {
        buffer = used;
    }
    if buffer.capacity() < bytes {
        // `vec![0; …]` gets zeroed pages from the kernel and does not write them.
        buffer = vec![0; bytes];
    }
    buffer.resize(bytes, 0);
    PooledBuffer(buffer)
}

pub(crate) struct PooledBuffer(Vec<u8>);

impl PooledBuffer {
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }

    /// Convert to `Bytes`. The buffer returns to the pool when the last reference is dropped.
    pub(super) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        if POOLED_BYTES.contains(&self.0.capacity()) {
            let mut pool = POOL.lock();
            if pool.len() < POOLED_MAX {
                pool.push(std::mem::take(&mut self.0));
            }
        }
    }
}
