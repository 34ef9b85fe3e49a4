//! Copies the contents of retained files (removed by the writer, but still open here) to the local disk.
//!
//! The backends keep the data of a removed file only for the tombstone grace, but a program may keep the file open for
//! months. So the follower copies such files. The copies are regions of one unlinked scratch file: they share one
//! descriptor, and nothing is left behind if the process dies.

use super::retained::{RetainedFile, RetainedFiles};
use crate::filesystem::open_files::OpenFiles;
use crate::namespace::{FileExtent, Ino};
use crate::reserve::reserve_bytes;
use crate::store_api::Store;
use bytes::Bytes;
use nix::fcntl::{FallocateFlags, fallocate};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// Name of the file that holds the copies. It is unlinked right after its creation.
const SCRATCH_NAME: &str = "retained.tmp";
/// Size limit of a scratch file, the file that holds the copies. Regions are never reused and filesystems limit the
/// size of files, so beyond this offset a new scratch file is created.
const SCRATCH_BYTES_MAX: u64 = 1 << 40;
/// Maximum number of bytes that one checksum covers. Regions begin at multiples of this size, so that they share no
/// disk block.
const BLOCK_BYTES: usize = 64 << 10;
/// Maximum size of one fetch.
const FETCH_BYTES_MAX: u32 = 1 << 20;
/// Maximum number of fetches for one file before the next file has its turn.
const TURN_FETCHES: usize = 16;
/// Pause after a copy has failed.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// A part of a retained file that was copied.
#[derive(Debug, Clone, Copy)]
struct CopiedBlock {
    /// Offset of the block in the retained file.
    start: u64,
    /// Offset in the region.
    at: u64,
    bytes: usize,
    crc: u32,
}

impl CopiedBlock {
    const fn end(&self) -> u64 {
        self.start + self.bytes as u64
    }
}

/// The local copy of one file, without its holes. The file is copied in order, from its start to its end.
#[derive(Debug)]
pub(super) struct LocalCopy {
    scratch: Arc<File>,
    region_start: u64,
    /// Size that the copy has when it is complete.
    bytes: u64,
    blocks: RwLock<Vec<CopiedBlock>>,
}

impl LocalCopy {
    /// Returns the offset in the retained file up to which the file is copied.
    fn copied_to(&self) -> u64 {
        self.blocks.read().last().map_or(0, CopiedBlock::end)
    }

    fn copied_bytes(&self) -> u64 {
        self.blocks
            .read()
            .last()
            .map_or(0, |last| last.at + last.bytes as u64)
    }

    fn missing_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.copied_bytes())
    }

    /// Appends the next data to the copy. `start` is the offset of the data in the retained file.
    fn append(&self, mut start: u64, data: &[u8]) -> io::Result<()> {
        let mut at = self.copied_bytes();
        self.scratch.write_all_at(data, self.region_start + at)?;
        for block in data.chunks(BLOCK_BYTES) {
            let bytes = block.len();
            let crc = crc32fast::hash(block);
            self.blocks.write().push(CopiedBlock {
                start,
                at,
                bytes,
                crc,
            });
            start += bytes as u64;
            at += bytes as u64;
        }
        Ok(())
    }

    /// Fills the buffer with the bytes at `offset` of the retained file. Returns false if a part of these bytes is not
    /// copied yet or is damaged.
    pub(super) fn read(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let end = offset + buffer.len() as u64;
        if self.missing_bytes() > 0 && self.copied_to() < end {
            return false;
        }
        let index =
            |bytes: u64| usize::try_from(bytes).expect("it is within a block or the buffer");
        let blocks = self.blocks.read();
        let first = blocks.partition_point(|block| block.end() <= offset);
        let mut data = Vec::new();
        buffer.fill(0);
        for block in blocks[first..].iter().take_while(|block| block.start < end) {
            data.resize(block.bytes, 0);
            let read = self
                .scratch
                .read_exact_at(&mut data, self.region_start + block.at);
            if read.is_err() || crc32fast::hash(&data) != block.crc {
                tracing::warn!(
                    ?read,
                    "the local copy of a removed file is damaged; the file is read from the backends"
                );
                return false;
            }
            let from = block.start.max(offset);
            let to = block.end().min(end);
            buffer[index(from - offset)..index(to - offset)]
                .copy_from_slice(&data[index(from - block.start)..index(to - block.start)]);
        }
        true
    }
}

impl Drop for LocalCopy {
    fn drop(&mut self) {
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let start = self.region_start;
        let bytes = region_bytes(self.bytes);
        // If this fails, the space is freed when the last copy in the scratch file is dropped.
        let _ = fallocate(
            &*self.scratch,
            punch,
            start.cast_signed(),
            bytes.cast_signed(),
        );
    }
}

const fn region_bytes(copy_bytes: u64) -> u64 {
    copy_bytes.next_multiple_of(BLOCK_BYTES as u64)
}

/// Copies the contents of retained files to the local disk, a part of each file in turn.
pub(super) struct Copier<'a> {
    store: &'a dyn Store,
    /// The file for new copies. It is closed when no copy uses it any more.
    scratch: Weak<File>,
    /// End of the last region in `scratch`.
    scratch_bytes: u64,
    /// When the last attempt to copy each file failed.
    failed: HashMap<Ino, Instant>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(store: &'a dyn Store) -> Self {
        Self {
            store,
            scratch: Weak::new(),
            scratch_bytes: 0,
            failed: HashMap::new(),
        }
    }

    /// Copies a part of each retained file that is open. Returns whether anything was copied.
    pub(super) async fn take_turns(
        &mut self,
        retained: &RetainedFiles,
        open_files: &OpenFiles,
    ) -> bool {
        let Some(dir) = self.store.scratch_dir() else {
            return false;
        };
        self.failed.retain(|ino, _| open_files.is_open(*ino));
        let mut has_copied = false;
        for file in retained.in_use(open_files) {
            let attributes = file.attributes();
            let ino = attributes.ino;
            let copy = file.copy.get();
            let missing_bytes = copy.map_or(attributes.allocated, LocalCopy::missing_bytes);
            let rests = |failed: &Instant| failed.elapsed() < RETRY_AFTER;
            if missing_bytes == 0 || self.failed.get(&ino).is_some_and(rests) {
                continue;
            }
            match self.take_turn(&file, dir, missing_bytes).await {
                Ok(()) => has_copied = true,
                Err(error) if self.failed.insert(ino, Instant::now()).is_none() => tracing::warn!(
                    ino = ino.0, %error,
                    "cannot copy a file that is open here and that the writer has removed; unless a later attempt \
                     succeeds, it is readable only for the tombstone grace"
                ),
                Err(_) => {}
            }
        }
        has_copied
    }

    async fn take_turn(
        &mut self,
        file: &RetainedFile,
        dir: &Path,
        missing_bytes: u64,
    ) -> io::Result<()> {
        let copy = block_in_place(|| {
            check_room(dir, missing_bytes)?;
            match file.copy.get() {
                Some(copy) => Ok(copy),
                None => self
                    .begin(dir, missing_bytes)
                    .map(|new| file.copy.get_or_init(|| new)),
            }
        })?;
        for _ in 0..TURN_FETCHES {
            let copied_to = copy.copied_to();
            let Some(extent) = file.extents(copied_to, u64::MAX, 1).pop() else {
                break;
            };
            let start = copied_to.max(extent.start);
            let data = self.read(&extent, start).await?;
            block_in_place(|| copy.append(start, &data))?;
        }
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Reads the next part of an extent. `start` is an offset in the retained file.
    async fn read(&self, extent: &FileExtent, start: u64) -> io::Result<Bytes> {
        let offset = extent.offset + (start - extent.start);
        let bytes = u32::try_from(extent.end() - start).unwrap_or(u32::MAX);
        let bytes = bytes.min(FETCH_BYTES_MAX);
        let mut buffer = vec![0; bytes as usize];
        let is_local =
            block_in_place(|| self.store.read_local(extent.datafile, offset, &mut buffer));
        if is_local.map_err(io::Error::other)? {
            return Ok(buffer.into());
        }
        let fetch = self
            .store
            .fetch_in_background(extent.datafile, offset, bytes);
        fetch.await.map_err(io::Error::other)
    }

    fn begin(&mut self, dir: &Path, bytes: u64) -> io::Result<LocalCopy> {
        let scratch = match self.scratch.upgrade() {
            Some(scratch) if self.scratch_bytes < SCRATCH_BYTES_MAX => scratch,
            _ => {
                let path = dir.join(SCRATCH_NAME);
                let mut options = File::options();
                options.read(true).write(true).create(true).truncate(true);
                let scratch = Arc::new(options.mode(0o600).open(&path)?);
                std::fs::remove_file(&path)?;
                self.scratch = Arc::downgrade(&scratch);
                self.scratch_bytes = 0;
                scratch
            }
        };
        let region_start = self.scratch_bytes;
        self.scratch_bytes += region_bytes(bytes);
        Ok(LocalCopy {
            scratch,
            region_start,
            bytes,
            blocks: RwLock::default(),
        })
    }
}

/// Refuses a copy that would leave too little of the disk for the tail, the journals, and the writes of a standby.
fn check_room(dir: &Path, bytes: u64) -> io::Result<()> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let free_bytes = disk.blocks_available() * disk.fragment_size();
    let kept_bytes = 4 * reserve_bytes(disk.blocks() * disk.fragment_size());
    if bytes <= free_bytes.saturating_sub(kept_bytes) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::StorageFull,
        format!(
            "the disk of {} has no room for {bytes} bytes",
            dir.display()
        ),
    ))
}
