//! Reads and writes of file contents that wait as long as they need to: for the backends, for space and for the link.

use super::Volume;
use bytes::Bytes;
use futures::FutureExt;
use qsfs_fs::filesystem::{Caller, FsError};
use qsfs_fs::namespace::Ino;
use std::sync::Arc;
use tokio::task::block_in_place;

/// The maximum size of one write to the filesystem. The kernel sends no more in one request either.
const WRITE_BYTES_MAX: usize = 1 << 20;

impl Volume {
    /// Reads up to `bytes` bytes of a file, and fetches those that are not local. Fewer bytes mean that the file ends.
    pub async fn read_at(&self, file: Ino, offset: u64, bytes: usize) -> Result<Vec<u8>, FsError> {
        let filesystem = Arc::clone(self.filesystem());
        let mut buffer = vec![0; bytes];
        let read = block_in_place(|| filesystem.read(file, offset, &mut buffer))?;
        filesystem.complete_read(file, offset, buffer, read).await
    }

    /// Writes to a file. If the local disk is full, this waits while the push makes room, and it slows down when data
    /// is written faster than the link carries it. After an error, the beginning of the data may have been written.
    pub async fn write_at(
        &self,
        file: Ino,
        mut offset: u64,
        mut data: Bytes,
    ) -> Result<(), FsError> {
        let store = self.filesystem().store();
        while !data.is_empty() {
            let part = data.split_to(data.len().min(WRITE_BYTES_MAX));
            let bytes = part.len();
            let filesystem = Arc::clone(self.filesystem());
            let write = move || filesystem.write(file, offset, &part, false, Caller::current());
            let first = block_in_place(&write);
            let repeated = self
                .write_retry
                .repeat(first, bytes, |room| room.map(Some), write)
                .await;
            repeated.expect("nothing interrupts the wait")?;
            let delay = store.write_delay(bytes as u64);
            if !delay.is_zero() {
                store.delay_over(delay).await;
            }
            offset += bytes as u64;
        }
        Ok(())
    }
}
