//! A limit for the descriptors of files that are only read.

use super::{Media, MediaFile, OpenMode};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// Opens files when they are read, and closes those that were opened longest ago.
#[derive(Debug)]
pub struct OpenFiles {
    media: Arc<dyn Media>,
    limit: usize,
    opened: Mutex<VecDeque<Weak<Mutex<Descriptor>>>>,
}

#[derive(Debug, Default)]
struct Descriptor {
    file: Option<Arc<dyn MediaFile>>,
    /// The file is not closed before its handle is dropped.
    is_kept: bool,
}

impl OpenFiles {
    /// Keeps at most `limit` files open, besides those that are being read.
    pub fn new(media: Arc<dyn Media>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            media,
            limit,
            opened: Mutex::default(),
        })
    }

    /// Returns a handle that only reads. It finds its file by the path, so call [`MediaFile::keep_open`] before the
    /// file is removed. A file that is missing reads like an empty one.
    pub fn file(self: &Arc<Self>, path: &Path) -> Box<dyn MediaFile> {
        Box::new(FileOnDemand {
            files: Arc::clone(self),
            path: path.into(),
            descriptor: Arc::default(),
        })
    }

    fn note_opened(&self, descriptor: &Arc<Mutex<Descriptor>>) {
        let mut opened = self.opened.lock();
        opened.push_back(Arc::downgrade(descriptor));
        let oldest = (opened.len() > self.limit).then(|| opened.pop_front());
        drop(opened);
        if let Some(oldest) = oldest.flatten().and_then(|oldest| oldest.upgrade()) {
            let mut oldest = oldest.lock();
            if !oldest.is_kept {
                oldest.file = None;
            }
        }
    }
}

#[derive(Debug)]
struct FileOnDemand {
    files: Arc<OpenFiles>,
    path: PathBuf,
    descriptor: Arc<Mutex<Descriptor>>,
}

impl FileOnDemand {
    fn open(&self) -> io::Result<Option<Arc<dyn MediaFile>>> {
        if let Some(file) = &self.descriptor.lock().file {
            return Ok(Some(Arc::clone(file)));
        }
        // The lock is not held meanwhile, because a disk that hangs must not block the readers of the cache.
        let opened = self.files.media.open(&self.path, OpenMode::Read);
        let mut descriptor = self.descriptor.lock();
        // Another thread may have opened the file, and then removed it.
        if let Some(file) = &descriptor.file {
            return Ok(Some(Arc::clone(file)));
        }
        let file: Arc<dyn MediaFile> = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?.into(),
        };
        descriptor.file = Some(Arc::clone(&file));
        drop(descriptor);
        self.files.note_opened(&self.descriptor);
        Ok(Some(file))
    }
}

fn read_only() -> io::Result<()> {
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "the file is only open for reading",
    ))
}

impl MediaFile for FileOnDemand {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.open()?
            .map_or(Ok(0), |file| file.read_at(buffer, offset))
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        // Opening a file may wait for the disk.
        let file = self.descriptor.lock().file.clone();
        file.map_or(Ok(None), |file| file.read_cached_at(buffer, offset))
    }

    fn read_ahead(&self, bytes: std::ops::Range<u64>) {
        if let Ok(Some(file)) = self.open() {
            file.read_ahead(bytes);
        }
    }

    fn length(&self) -> io::Result<u64> {
        self.open()?.map_or(Ok(0), |file| file.length())
    }

    fn keep_open(&self) -> io::Result<()> {
        self.descriptor.lock().is_kept = true;
        self.open().map(drop)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only()
    }

    fn write_vectored_at(&self, _: &[&[u8]], _: u64) -> io::Result<()> {
        read_only()
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only()
    }

    fn allocate(&self, _: u64, _: u64) -> io::Result<()> {
        read_only()
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        read_only()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::media::DiskMedia;

    #[test]
    fn only_the_newest_and_the_kept_files_stay_open() {
        let dir = tempfile::tempdir().unwrap();
        let files = OpenFiles::new(Arc::new(DiskMedia), 2);
        let paths = [0, 1, 2, 3, 4_u8].map(|number| dir.path().join(number.to_string()));
        let handles = paths.each_ref().map(|path| files.file(path));
        for path in &paths {
            std::fs::write(path, "text").unwrap();
        }
        handles[0].keep_open().unwrap();
        let lengths = || handles.each_ref().map(|file| file.length().unwrap());
        assert_eq!(lengths(), [4; 5]);
        for path in &paths {
            std::fs::remove_file(path).unwrap();
        }
        assert_eq!(lengths(), [4, 0, 0, 4, 4]);
    }
}
