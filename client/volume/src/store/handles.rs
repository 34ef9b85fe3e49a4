//! Reading sealed data datafiles: every page is verified, and a limited number of files is kept open.

use super::layout::StateDir;
use super::pages::{self, PAGE_BYTES};
use parking_lot::Mutex;
use qsfs_disk::media::{Media, MediaFile, OpenMode};
use qsfs_zstor::id::DatafileId;
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::handles::*;

/// Limit on the files that are kept open. Each open file holds a table of checksums, which takes 64 KiB for a datafile
/// of 64 MiB.
pub const HANDLES_MAX: usize = 128;
/// Reads up to this size go through one page-aligned buffer. Longer reads go directly into the caller's buffer.
const SCRATCH_BYTES_MAX: usize = 128 << 10;

/// Why local bytes cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum LocalReadError {
    /// A checksum does not match.
    #[error("{path} is damaged at byte {offset}: {what}", path = path.display())]
    Damaged {
        /// Path of the damaged file.
        path: PathBuf,
        /// Offset of the damage in the file.
        offset: u64,
        /// What does not verify.
        what: String,
    },
    /// The disk returned an error.
    #[error("read {path}: {source}", path = path.display())]
    Io {
        /// Path of the file that was read.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
}

/// An open sealed datafile with its checksums.
#[derive(Debug)]
pub struct Handle {
    path: PathBuf,
    file: Box<dyn MediaFile>,
    bytes: u64,
    sums: Vec<u32>,
}

impl Handle {
    /// Opens a data datafile and the side file with its checksums.
    pub fn open(media: &Arc<dyn Media>, path: &Path, side: &Path) -> Result<Self, LocalReadError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| LocalReadError::Io { path, source }
        };
        let damaged = |path: &Path, what: String| LocalReadError::Damaged {
            path: path.to_owned(),
            offset: 0,
            what,
        };
        let raw = match media.open(side, OpenMode::Read) {
            Ok(file) => {
                let length =
                    usize::try_from(file.length().map_err(io(side))?).unwrap_or(usize::MAX);
                let mut raw = vec![0; length];
                file.read_exact_at(&mut raw, 0).map_err(io(side))?;
                raw
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(damaged(side, "the page checksums are missing".to_owned()));
            }
            Err(error) => return Err(io(side)(error)),
        };
        let (bytes, sums) =
            pages::decode(&raw).map_err(|error| damaged(side, error.to_string()))?;
        let file = media.open(path, OpenMode::Read).map_err(io(path))?;
        let length = file.length().map_err(io(path))?;
        if length < bytes {
            return Err(damaged(
                path,
                format!("it holds {length} bytes, {bytes} were sealed"),
            ));
        }
        Ok(Self {
            path: path.to_owned(),
            file,
            bytes,
            sums,
        })
    }

    /// Size of the contents in bytes.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Like [`Self::read`], but bypasses the page cache.
    pub(super) fn read_uncached(&self, offset: u64, buf: &mut [u8]) -> Result<(), LocalReadError> {
        let sums = |pages: std::ops::Range<usize>| self.sums.get(pages).map(<[u32]>::to_vec);
        let read = |target: &mut [u8], at| self.file.read_uncached_at(target, at);
        let page = PAGE_BYTES as u64;
        let end = offset.saturating_add(buf.len() as u64);
        if end > self.bytes || (offset.is_multiple_of(page) && end.is_multiple_of(page)) {
            return read_pages(&self.path, &read, self.bytes, &sums, offset, buf);
        }
        // Read the partial pages together with the others, because each read waits for the disk.
        let from = offset - offset % page;
        let index = |at: u64| usize::try_from(at - from).expect("within two pages of the buffer");
        let mut pages = vec![0; index(end.next_multiple_of(page).min(self.bytes))];
        read_pages(&self.path, &read, self.bytes, &sums, from, &mut pages)?;
        buf.copy_from_slice(&pages[index(offset)..index(end)]);
        Ok(())
    }

    /// Reads `buf` at `offset` and verifies all pages touched.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), LocalReadError> {
        let sums = |pages: std::ops::Range<usize>| self.sums.get(pages).map(<[u32]>::to_vec);
        read_verified(
            &self.path,
            self.file.as_ref(),
            self.bytes,
            &sums,
            offset,
            buf,
        )
    }
}

/// Reads `buf` at `offset` of a file of `bytes` bytes and verifies every page touched. `sums` returns the checksums of
/// a range of pages.
pub fn read_verified(
    path: &Path,
    file: &dyn MediaFile,
    bytes: u64,
    sums: &dyn Fn(std::ops::Range<usize>) -> Option<Vec<u32>>,
    offset: u64,
    buf: &mut [u8],
) -> Result<(), LocalReadError> {
    read_pages(
        path,
        &|target, at| file.read_exact_at(target, at),
        bytes,
        sums,
        offset,
        buf,
    )
}

/// Implements [`read_verified`] with any way to read the file.
fn read_pages(
    path: &Path,
    read_exact_at: &impl Fn(&mut [u8], u64) -> io::Result<()>,
    bytes: u64,
    sums: &dyn Fn(std::ops::Range<usize>) -> Option<Vec<u32>>,
    offset: u64,
    buf: &mut [u8],
) -> Result<(), LocalReadError> {
    let page = PAGE_BYTES as u64;
    let end = offset
        .checked_add(buf.len() as u64)
        .filter(|end| *end <= bytes);
    let Some(end) = end else {
        let what = format!(
            "{} bytes are wanted there, the file ends at {bytes}",
            buf.len()
        );
        return Err(LocalReadError::Damaged {
            path: path.to_owned(),
            offset,
            what,
        });
    };
    let from = offset / page * page;
    let to = end.div_ceil(page).saturating_mul(page).min(bytes);
    let index = |at: u64| usize::try_from(at / page).unwrap_or(usize::MAX);
    let sums = sums(index(from)..index(to.div_ceil(page) * page)).unwrap_or_default();
    if sums.len() as u64 != (to - from).div_ceil(page) {
        let what = "its page checksums are incomplete".to_owned();
        return Err(LocalReadError::Damaged {
            path: path.to_owned(),
            offset,
            what,
        });
    }
    let read = |target: &mut [u8], at: u64, sums: &[u32]| -> Result<(), LocalReadError> {
        read_exact_at(target, at).map_err(|source| match source.kind() {
            io::ErrorKind::UnexpectedEof => LocalReadError::Damaged {
                path: path.to_owned(),
                offset: at,
                what: format!("its end is missing, {bytes} bytes were written"),
            },
            _ => LocalReadError::Io {
                path: path.to_owned(),
                source,
            },
        })?;
        pages::first_bad_page(target, sums).map_or(Ok(()), |bad| {
            let what = "a page does not match its checksum".to_owned();
            Err(LocalReadError::Damaged {
                path: path.to_owned(),
                offset: at + bad as u64,
                what,
            })
        })
    };
    let length = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let skip = length(offset - from);
    if (from, to) == (offset, end) {
        return read(buf, from, &sums);
    }
    if length(to - from) <= SCRATCH_BYTES_MAX {
        let mut scratch = vec![0; length(to - from)];
        read(&mut scratch, from, &sums)?;
        buf.copy_from_slice(&scratch[skip..skip + buf.len()]);
        return Ok(());
    }
    // Read the partial first page, the whole pages and the partial last page separately, so that the whole pages need
    // no copy.
    let mut edge = [0; PAGE_BYTES];
    let head = if skip == 0 { 0 } else { PAGE_BYTES - skip };
    if head > 0 {
        read(&mut edge, from, &sums[..1])?;
        buf[..head].copy_from_slice(&edge[skip..]);
    }
    let first = usize::from(head > 0);
    let middle = (buf.len() - head) / PAGE_BYTES * PAGE_BYTES;
    let whole = middle / PAGE_BYTES;
    let at = from + (first * PAGE_BYTES) as u64;
    read(
        &mut buf[head..head + middle],
        at,
        &sums[first..first + whole],
    )?;
    let rest = buf.len() - head - middle;
    if rest > 0 {
        let at = at + middle as u64;
        let last = length(to - at);
        read(&mut edge[..last], at, &sums[first + whole..])?;
        buf[head + middle..].copy_from_slice(&edge[..rest]);
    }
    Ok(())
}

/// A cache of open datafiles. The least recently used datafile is closed first.
#[derive(Debug)]
pub struct DatafileHandles {
    media: Arc<dyn Media>,
    open: Mutex<OpenHandles>,
}

#[derive(Debug, Default)]
struct OpenHandles {
    /// Counts the uses of all handles.
    uses: u64,
    /// Each handle, with the value of `uses` at its last use.
    handles: HashMap<DatafileId, (u64, Arc<Handle>)>,
}

impl DatafileHandles {
    /// Creates an empty cache that opens files through `media`.
    pub fn new(media: Arc<dyn Media>) -> Self {
        Self {
            media,
            open: Mutex::default(),
        }
    }

    /// The handle of the datafile at `path`, opened if necessary.
    pub fn get(
        &self,
        dir: &StateDir,
        id: DatafileId,
        path: &Path,
    ) -> Result<Arc<Handle>, LocalReadError> {
        {
            let mut open = self.open.lock();
            open.uses += 1;
            let now = open.uses;
            if let Some((used, handle)) = open.handles.get_mut(&id) {
                *used = now;
                return Ok(Arc::clone(handle));
            }
        }
        let handle = Arc::new(Handle::open(&self.media, path, &dir.page_sums(id))?);
        let mut open = self.open.lock();
        let now = open.uses;
        open.handles.insert(id, (now, Arc::clone(&handle)));
        if open.handles.len() > HANDLES_MAX {
            let oldest = open
                .handles
                .iter()
                .min_by_key(|(_, (used, _))| *used)
                .map(|(id, _)| *id);
            oldest.and_then(|id| open.handles.remove(&id));
        }
        Ok(handle)
    }

    /// Closes the handle of a datafile that is removed.
    pub fn forget(&self, id: DatafileId) {
        self.open.lock().handles.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use qsfs_disk::media::SimMedia;

    #[test]
    fn every_range_reads_equal_and_a_flipped_bit_is_found() {
        let sim = SimMedia::new();
        let media: Arc<dyn Media> = Arc::new(sim.clone());
        let dir = StateDir::new("/s");
        media.create_dir_all(&dir.datafiles()).unwrap();
        let path = dir.datafiles().join("file");
        let data: Vec<u8> = (0..300_000_u32)
            .map(|at| at.to_le_bytes()[0] ^ at.to_le_bytes()[1])
            .collect();
        let file = media.open(&path, OpenMode::CreateNew).unwrap();
        file.write_all_at(&data, 0).unwrap();
        let sums: Vec<u32> = data.chunks(PAGE_BYTES).map(crc32fast::hash).collect();
        let side = dir.page_sums(DatafileId(1));
        let raw = pages::encode(data.len() as u64, &sums);
        media
            .open(&side, OpenMode::CreateNew)
            .unwrap()
            .write_all_at(&raw, 0)
            .unwrap();
        let handle = Handle::open(&media, &path, &side).unwrap();
        for (from, to) in [
            (0, 300_000),
            (1, 300_000),
            (4096, 280_000),
            (4095, 4097),
            (5, 200_001),
            (299_999, 300_000),
            (7, 7),
        ] {
            let mut buf = vec![0; to - from];
            handle.read(from as u64, &mut buf).unwrap();
            assert!(buf == data[from..to], "{from}..{to}");
            buf.fill(0);
            handle.read_uncached(from as u64, &mut buf).unwrap();
            assert!(buf == data[from..to], "{from}..{to}");
        }
        assert!(handle.read(299_999, &mut [0; 2]).is_err(), "past the end");
        assert!(handle.read_uncached(299_999, &mut [0; 2]).is_err());
        sim.flip(&path, 150_000, 4);
        assert!(handle.read_uncached(149_000, &mut [0; 2]).is_err());
        let damaged = |from: u64, bytes: usize| handle.read(from, &mut vec![0; bytes]).is_err();
        assert!(damaged(0, 300_000) && damaged(149_000, 2_000) && !damaged(0, 4_096));
    }
}
