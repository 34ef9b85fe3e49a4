//! Reusable buffers for large incoming values. Page faults on a fresh megabyte cost more than
//! receiving it, so the buffers are reused and placed in huge pages.
//!
//! Large values are written to disk directly from these buffers (`datafile::layout`), and the disk
//! gets one request segment per contiguous range of physical memory: 256 for a MiB in pages of 4
//! KiB, one or two in huge pages. A virtual disk took 1.0 ms for the former and 0.6 ms for the
//! latter.

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use std::ops::{Range, RangeInclusive};

/// Sizes for which these buffers are used. The allocator reuses the memory of smaller values
/// itself, and larger ones are rare.
const VALUE_BYTES: RangeInclusive<usize> = (512 << 10)..=(1 << 20) + (32 << 10);
/// Size of a buffer: a value with its line end, up to 7 bytes of alignment, rounded up to whole
/// pages.
const BUFFER_BYTES: usize = *VALUE_BYTES.end() + 4096;
/// Number of buffers. When all are in use, values get memory of their own.
const BUFFERS: usize = 16;
const HUGE_PAGE_BYTES: usize = 2 << 20;

static SHARED_BUFFERS: ValueBuffers = ValueBuffers(Mutex::new(None));

/// The free buffers; `None` until first use.
struct ValueBuffers(Mutex<Option<Vec<BytesMut>>>);

impl ValueBuffers {
    fn take(&'static self) -> Option<ValueBuffer> {
        let memory = self.0.lock().get_or_insert_with(allocate).pop()?;
        Some(ValueBuffer { memory, of: self })
    }
}

/// Allocate all buffers contiguously, in huge pages if the kernel provides them. Memory is used
/// only once it is written to.
fn allocate() -> Vec<BytesMut> {
    let mut rest = BytesMut::zeroed(BUFFERS * BUFFER_BYTES + HUGE_PAGE_BYTES);
    let before = rest.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES;
    rest.advance(before);
    #[expect(
        unsafe_code,
        reason = "madvise has no safe form; this advice changes nothing but what a page fault brings"
    )]
    // SAFETY: we own the memory of this range, and the advice does not change its contents.
    let advised = unsafe {
        libc::madvise(
            rest.as_mut_ptr().cast(),
            BUFFERS * BUFFER_BYTES,
            libc::MADV_HUGEPAGE,
        )
    };
    if advised != 0 {
        let error = std::io::Error::last_os_error();
        tracing::debug!(%error, "cannot use huge pages for incoming values");
    }
    let buffers = (0..BUFFERS).map(|_| rest.split_to(BUFFER_BYTES));
    // Hand out the first buffer first, so that unneeded ones are never touched.
    let mut buffers: Vec<_> = buffers.collect();
    buffers.reverse();
    buffers
}

/// A buffer for one value, returned on drop.
struct ValueBuffer {
    memory: BytesMut,
    of: &'static ValueBuffers,
}

impl Drop for ValueBuffer {
    fn drop(&mut self) {
        let memory = std::mem::take(&mut self.memory);
        self.of.0.lock().get_or_insert_default().push(memory);
    }
}

/// A partially received value, including its line end.
pub(super) struct IncomingValue {
    buffer: ValueBuffer,
    /// The range of the buffer that the value uses.
    range: Range<usize>,
    arrived: usize,
}

impl std::fmt::Debug for IncomingValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Arriving({} of {:?})", self.arrived, self.range)
    }
}

impl IncomingValue {
    /// Take a buffer for this many bytes, at an address that is `residue` modulo 8. `None` if the
    /// size is unsuitable or no buffer is free.
    pub(super) fn try_new(bytes: usize, residue: usize) -> Option<Self> {
        Self::try_new_in(&SHARED_BUFFERS, bytes, residue)
    }

    fn try_new_in(buffers: &'static ValueBuffers, bytes: usize, residue: usize) -> Option<Self> {
        if !VALUE_BYTES.contains(&bytes) {
            return None;
        }
        let buffer = buffers.take()?;
        let begins = residue.wrapping_sub(buffer.memory.as_ptr().addr()) % 8;
        Some(Self {
            buffer,
            range: begins..begins + bytes,
            arrived: 0,
        })
    }

    /// Number of bytes still to come.
    pub(super) fn missing(&self) -> usize {
        self.range.len() - self.arrived
    }

    /// The part of the buffer that is still to be filled.
    pub(super) fn unfilled(&mut self) -> &mut [u8] {
        &mut self.buffer.memory[self.range.clone()][self.arrived..]
    }

    /// Record that bytes were received.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.arrived += bytes;
    }

    /// The first bytes of the buffer as the value. The buffer is returned when nothing refers to it
    /// any more.
    pub(super) fn into_value(self, bytes: usize) -> Bytes {
        Bytes::from_owner(self).slice(..bytes)
    }
}

impl AsRef<[u8]> for IncomingValue {
    fn as_ref(&self) -> &[u8] {
        &self.buffer.memory[self.range.clone()]
    }
}

/// Allocate an empty buffer with this capacity, at an address that is `residue` modulo 8.
pub(super) fn fresh(bytes: usize, residue: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(bytes + 7);
    let skipped = residue.wrapping_sub(buffer.as_ptr().addr()) % 8;
    buffer.resize(skipped, 0);
    buffer.advance(skipped);
    buffer
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{BUFFERS, IncomingValue, VALUE_BYTES, ValueBuffers, fresh};
    use bytes::Bytes;
    use parking_lot::Mutex;

    const BYTES: usize = 1 << 20;
    const RESIDUE: usize = 5;

    /// Receive in parts, as a connection does, including the line end.
    fn receive(buffers: &'static ValueBuffers, byte: u8) -> Bytes {
        let mut incoming = IncomingValue::try_new_in(buffers, BYTES + 2, RESIDUE).unwrap();
        assert_eq!(incoming.unfilled().as_ptr().addr() % 8, RESIDUE);
        while incoming.missing() > 2 {
            let part = (incoming.missing() - 2).min(300_000);
            incoming.unfilled()[..part].fill(byte);
            incoming.advance(part);
        }
        incoming.unfilled().copy_from_slice(b"\r\n");
        incoming.advance(2);
        assert_eq!(incoming.missing(), 0);
        incoming.into_value(BYTES)
    }

    #[test]
    fn buffers_are_reused_only_after_their_values_are_dropped() {
        static BUFFERS: ValueBuffers = ValueBuffers(Mutex::new(None));
        let first = receive(&BUFFERS, 1);
        let place = first.as_ptr();
        let part = first.slice(5..9);
        drop(first);
        let second = receive(&BUFFERS, 2);
        assert_ne!(second.as_ptr(), place);
        assert_eq!(&part[..], [1; 4]);
        drop(part);
        let third = receive(&BUFFERS, 3);
        assert_eq!(third.as_ptr(), place);
        assert!(second.len() == BYTES && second.iter().all(|&byte| byte == 2));
        assert!(third.len() == BYTES && third.iter().all(|&byte| byte == 3));
    }

    #[test]
    fn buffers_are_limited_in_number_and_value_size() {
        static FEW: ValueBuffers = ValueBuffers(Mutex::new(None));
        for bytes in [VALUE_BYTES.start() - 1, VALUE_BYTES.end() + 1] {
            assert!(IncomingValue::try_new_in(&FEW, bytes, 0).is_none());
        }
        let all: Vec<_> = (0..BUFFERS)
            .map(|place| IncomingValue::try_new_in(&FEW, *VALUE_BYTES.end(), place % 8).unwrap())
            .collect();
        assert!(IncomingValue::try_new_in(&FEW, BYTES, 0).is_none());
        drop(all);
        assert!(IncomingValue::try_new_in(&FEW, BYTES, 0).is_some());
    }

    #[test]
    fn fresh_buffers_have_the_requested_alignment() {
        for residue in 0..8 {
            let buffer = fresh(100, residue);
            assert!(buffer.is_empty() && buffer.capacity() >= 100);
            assert_eq!(buffer.as_ptr().addr() % 8, residue);
        }
    }
}
