//! The file state shared by the writer, readers and sync handles, and the reading of frames.

use super::frame::{
    FILE_HEADER_BYTES, FRAME_HEADER, FRAME_HEADER_BYTES, FileHeader, FileHeaderRead, FrameHeader,
    VERSION, frame_bytes,
};
use super::scan::{FrameView, ScanReport, Tail};
use super::window::{ScanStep, Window};
use super::{DatafileError, DatafileHeader, DatafileId, KIND_MARK, KIND_VOID};
use crate::media::open_files::OpenFiles;
use crate::media::{Media, MediaFile, OpenMode, is_unreadable};
use crate::page_parity::{self, PageParity};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[derive(Debug)]
pub(super) struct SharedFile {
    pub(super) file: Box<dyn MediaFile>,
    pub(super) path: PathBuf,
    pub(super) header: FileHeader,
    /// Offset of the next frame.
    pub(super) written: AtomicU64,
    /// Everything before this offset is durable.
    pub(super) durable: AtomicU64,
    stopped: AtomicBool,
    /// Held while syncing. If two threads sync at once, the kernel reports a write error to only
    /// one of them, and the other would assume success.
    syncing: Mutex<()>,
    /// The parity of the durable bytes and its side file, if they are kept.
    parity: Mutex<Option<(PageParity, Box<dyn MediaFile>)>>,
}

impl SharedFile {
    pub(super) fn new(
        file: Box<dyn MediaFile>,
        path: &Path,
        header: FileHeader,
        length: u64,
    ) -> Self {
        Self {
            file,
            path: path.to_owned(),
            header,
            written: AtomicU64::new(length),
            durable: AtomicU64::new(length),
            stopped: AtomicBool::new(false),
            syncing: Mutex::new(()),
            parity: Mutex::new(None),
        }
    }

    pub(super) fn open(
        media: &Arc<dyn Media>,
        path: &Path,
        mode: OpenMode,
        expected: DatafileHeader,
    ) -> Result<Self, DatafileError> {
        let fail = |step| DatafileError::io(step, path);
        let file = media.open(path, mode).map_err(fail("open"))?;
        let bytes = file.length().map_err(fail("measure"))?;
        let no_header = |reason, never_born| DatafileError::NoHeader {
            path: path.to_owned(),
            reason,
            bytes,
            never_born,
        };
        if bytes < FILE_HEADER_BYTES {
            return Err(no_header("too short", true));
        }
        let mut raw = [0; 64];
        match file.read_exact_at(&mut raw, 0) {
            Err(error) if is_unreadable(&error) => {
                return Err(no_header("unreadable", false));
            }
            read => read.map_err(fail("read the header of"))?,
        }
        match FileHeader::decode(&raw) {
            FileHeaderRead::Valid(header) if header.header == expected => {
                Ok(Self::new(file, path, header, bytes))
            }
            FileHeaderRead::Valid(header) => Err(DatafileError::Foreign {
                path: path.to_owned(),
                found: header.header,
                expected,
            }),
            FileHeaderRead::OtherVersion(found) => Err(DatafileError::Version {
                path: path.to_owned(),
                found,
                known: VERSION,
            }),
            FileHeaderRead::Invalid(reason) => Err(no_header(reason, bytes == FILE_HEADER_BYTES)),
        }
    }

    pub(super) fn io(&self, step: &'static str, source: io::Error) -> DatafileError {
        DatafileError::Io {
            step,
            path: self.path.clone(),
            source,
        }
    }

    pub(super) fn check_running(&self) -> Result<(), DatafileError> {
        if self.stopped.load(Ordering::Acquire) {
            return Err(DatafileError::Stopped {
                path: self.path.clone(),
            });
        }
        Ok(())
    }

    pub(super) fn write_out(&self, offset: u64, length: u64) -> Result<(), DatafileError> {
        // The kernel reports a write error either here or at the next sync, not at both.
        let _syncing = self.syncing.lock();
        self.check_running()?;
        self.file.write_out(offset, length).map_err(|source| {
            self.stop();
            self.io("write out", source)
        })
    }

    /// Syncs the file even if nothing was appended.
    pub(super) fn sync_allocation(&self) -> Result<(), DatafileError> {
        let _syncing = self.syncing.lock();
        self.file.sync_data().map_err(|source| {
            self.stop();
            self.io("sync", source)
        })
    }

    /// Extends the parity to all durable bytes.
    fn update_parity(&self) {
        let mut kept = self.parity.lock();
        let Some((parity, side)) = kept.as_mut() else {
            return;
        };
        match parity.read_on(&*self.file, self.durable.load(Ordering::Acquire)) {
            Ok(()) => parity.store(&**side),
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "cannot read a file, so its parity covers no more");
                *kept = None;
            }
        }
    }

    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
    }

    /// Cuts the file back to what is known to be durable.
    pub(super) fn cut_unsynced(&self) -> Result<(), DatafileError> {
        let _syncing = self.syncing.lock();
        self.file
            .truncate(self.durable.load(Ordering::Acquire))
            .and_then(|()| self.file.sync_data())
            .map_err(|source| self.io("cut the end of", source))
    }

    /// Accept writes again, if `store` succeeds in writing everything up to `length` to the disk.
    pub(super) fn resume(
        &self,
        length: u64,
        store: impl FnOnce() -> Result<(), DatafileError>,
    ) -> Result<(), DatafileError> {
        let _syncing = self.syncing.lock();
        store()?;
        self.durable.fetch_max(length, Ordering::AcqRel);
        self.stopped.store(false, Ordering::Release);
        Ok(())
    }

    pub(super) fn damaged(&self, offset: u64, bytes: u64) -> DatafileError {
        DatafileError::Damaged {
            path: self.path.clone(),
            offset,
            bytes,
        }
    }
}

/// A verified frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Offset of the frame in the file.
    pub offset: u64,
    /// The kind that the writer gave the frame.
    pub kind: u8,
    /// The payload, including the prefix.
    pub payload: Bytes,
}

impl Frame {
    /// Offset of the next frame.
    pub fn next_offset(&self) -> u64 {
        self.offset + frame_bytes(self.payload.len() as u64)
    }
}

/// Reads frames concurrently with the writer. Cloning it is cheap.
#[derive(Debug, Clone)]
pub struct DatafileReader {
    shared: Arc<SharedFile>,
}

impl DatafileReader {
    pub(super) fn new(shared: Arc<SharedFile>) -> Self {
        Self { shared }
    }

    /// Does what [`Datafile::keep_parity`](super::Datafile::keep_parity) does.
    #[doc(hidden)]
    pub fn keep_parity(&self, media: &dyn Media, side: &Path) {
        match page_parity::open_side_file(media, side) {
            Ok(file) => {
                *self.shared.parity.lock() = Some((PageParity::default(), file));
                self.shared.update_parity();
            }
            Err(error) => {
                tracing::warn!(path = %side.display(), %error, "cannot keep the parity of a file")
            }
        }
    }

    /// A reader of a complete and durable datafile, which is opened only when it is read. The file header is not read:
    /// with a wrong `id`, every frame counts as damaged.
    #[doc(hidden)]
    pub fn on_demand(
        files: &Arc<OpenFiles>,
        path: &Path,
        header: DatafileHeader,
        id: DatafileId,
    ) -> Self {
        let header = FileHeader {
            header,
            salt: id.salt,
        };
        Self::new(Arc::new(SharedFile::new(
            files.file(path),
            path,
            header,
            id.bytes,
        )))
    }

    /// Returns a reader like [`DatafileReader::on_demand`] for this datafile, to which nothing more may be appended.
    #[must_use]
    #[doc(hidden)]
    pub fn to_on_demand(&self, files: &Arc<OpenFiles>) -> Self {
        let id = DatafileId {
            salt: self.salt(),
            bytes: self.len(),
        };
        let reader = Self::on_demand(files, self.path(), self.header(), id);
        reader
            .shared
            .durable
            .store(self.durable_bytes(), Ordering::Release);
        reader
    }

    /// Keeps the datafile readable through this reader and its clones, even if it is removed.
    #[doc(hidden)]
    pub fn keep_open(&self) -> Result<(), DatafileError> {
        let kept = self.shared.file.keep_open();
        kept.map_err(|source| self.shared.io("open", source))
    }

    /// Begins to read these bytes into the page cache.
    #[doc(hidden)]
    pub fn read_ahead(&self, bytes: std::ops::Range<u64>) {
        let end = bytes.end.min(self.len());
        self.shared.file.read_ahead(bytes.start..end);
    }

    /// Read the frame at an offset.
    pub fn read(&self, offset: u64) -> Result<Frame, DatafileError> {
        let mut raw = [0; FRAME_HEADER];
        self.read_exact(offset, &mut raw)?;
        let header = FrameHeader::decode(&raw, self.shared.header.salt, offset)
            .ok_or_else(|| self.shared.damaged(offset, FRAME_HEADER_BYTES))?;
        self.read_sized(offset, header.payload_bytes)
    }

    /// Read a frame whose payload length is known, with a single read.
    pub fn read_sized(&self, offset: u64, payload_bytes: u32) -> Result<Frame, DatafileError> {
        let mut buffer = super::buffers::take(FRAME_HEADER + payload_bytes as usize);
        self.read_exact(offset, buffer.bytes_mut())?;
        self.verified(offset, buffer)
    }

    /// Read a part of the payload of a frame without verifying it. Use this for data with a checksum of its own.
    pub fn read_unverified(
        &self,
        offset: u64,
        skip: usize,
        buffer: &mut [u8],
    ) -> Result<(), DatafileError> {
        self.read_exact(offset + (FRAME_HEADER + skip) as u64, buffer)
    }

    /// Like [`DatafileReader::read_sized`], but returns `None` if the disk would have to be read.
    pub fn read_cached(
        &self,
        offset: u64,
        payload_bytes: u32,
    ) -> Result<Option<Frame>, DatafileError> {
        let mut buffer = super::buffers::take(FRAME_HEADER + payload_bytes as usize);
        self.check_range(offset, buffer.as_ref().len() as u64)?;
        let wanted = buffer.as_ref().len();
        match self.shared.file.read_cached_at(buffer.bytes_mut(), offset) {
            Ok(Some(bytes)) if bytes == wanted => self.verified(offset, buffer).map(Some),
            // On a partial read or an error, the caller repeats it as a normal read, which reports
            // the cause.
            Ok(_) | Err(_) => Ok(None),
        }
    }

    fn verified(
        &self,
        offset: u64,
        buffer: super::buffers::PooledBuffer,
    ) -> Result<Frame, DatafileError> {
        let (raw, payload) = buffer.as_ref().split_at(FRAME_HEADER);
        let damaged = || self.shared.damaged(offset, buffer.as_ref().len() as u64);
        let header =
            FrameHeader::decode(raw, self.shared.header.salt, offset).ok_or_else(damaged)?;
        if !header.verify_payload(payload) {
            return Err(damaged());
        }
        Ok(Frame {
            offset,
            kind: header.kind,
            payload: buffer.freeze().slice(FRAME_HEADER..),
        })
    }

    fn check_range(&self, offset: u64, bytes: u64) -> Result<(), DatafileError> {
        let end = offset.checked_add(bytes);
        if offset < FILE_HEADER_BYTES
            || end.is_none_or(|end| end > self.shared.written.load(Ordering::Acquire))
        {
            return Err(DatafileError::NoFrame {
                path: self.shared.path.clone(),
                offset,
            });
        }
        Ok(())
    }

    fn read_exact(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DatafileError> {
        self.check_range(offset, buffer.len() as u64)?;
        match self.shared.file.read_exact_at(buffer, offset) {
            Ok(()) => Ok(()),
            // A file that became shorter is damaged, and so are unreadable sectors. All else is an
            // I/O error.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof || is_unreadable(&error) => {
                Err(self.shared.damaged(offset, buffer.len() as u64))
            }
            Err(error) => Err(self.shared.io("read", error)),
        }
    }

    /// Iterate over the frames from an offset on (0: from the first) up to the current length.
    pub fn frames(&self, from: u64) -> Frames {
        let end = self.shared.written.load(Ordering::Acquire);
        Frames {
            window: Window::new(end),
            shared: Arc::clone(&self.shared),
            next: from.max(FILE_HEADER_BYTES),
        }
    }

    /// Iterate over the headers and prefixes of frames from an offset on (0: from the first) up to
    /// the current length.
    pub fn frame_infos(&self, from: u64) -> FrameInfos {
        let end = self.shared.written.load(Ordering::Acquire);
        FrameInfos {
            window: Window::passing_unreadable(end),
            shared: Arc::clone(&self.shared),
            next: from.max(FILE_HEADER_BYTES),
        }
    }

    /// Scan and verify the whole file without changing it, calling `visit` for every valid frame in
    /// order. Nothing may be written meanwhile.
    pub fn inspect(
        &self,
        visit: &mut dyn FnMut(FrameView<'_>),
    ) -> Result<ScanReport, DatafileError> {
        let offsets = (FILE_HEADER_BYTES, self.durable_bytes());
        let (report, _) = super::scan::scan(&self.shared, Tail::Keep, offsets, visit)?;
        Ok(report)
    }

    /// Length of the part that is known to be durable.
    pub fn durable_bytes(&self) -> u64 {
        self.shared.durable.load(Ordering::Acquire)
    }

    /// The random number in the file header. It distinguishes this file from others with the same
    /// name.
    pub fn salt(&self) -> u32 {
        self.shared.header.salt
    }

    /// Length of the used part.
    pub fn len(&self) -> u64 {
        self.shared.written.load(Ordering::Acquire)
    }

    /// True if the file has no frames.
    pub fn is_empty(&self) -> bool {
        self.len() == FILE_HEADER_BYTES
    }

    /// The purpose and number of the file.
    pub fn header(&self) -> DatafileHeader {
        self.shared.header.header
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.shared.path
    }
}

/// Iterator over frames in order. Each damaged region yields one `Err`, then iteration continues
/// after it.
#[derive(Debug)]
pub struct Frames {
    shared: Arc<SharedFile>,
    window: Window,
    next: u64,
}

impl Iterator for Frames {
    type Item = Result<Frame, DatafileError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let offset = self.next;
            match self.window.step(&self.shared, offset) {
                Ok(ScanStep::End) => return None,
                Ok(ScanStep::Frame { header, end, .. }) => {
                    self.next = end;
                    if matches!(header.kind, KIND_VOID | KIND_MARK) {
                        continue;
                    }
                    return Some(Ok(Frame {
                        offset,
                        kind: header.kind,
                        payload: Bytes::copy_from_slice(self.window.payload(&header, offset)),
                    }));
                }
                Ok(ScanStep::InvalidRegion { end, .. }) => {
                    self.next = end;
                    return Some(Err(self.shared.damaged(offset, end - offset)));
                }
                Err(error) => {
                    self.next = u64::MAX;
                    return Some(Err(error));
                }
            }
        }
    }
}

/// The header and prefix of a frame, without the rest of its payload.
#[derive(Debug, Clone, Copy)]
pub struct FrameInfo<'a> {
    /// Offset of the frame.
    pub offset: u64,
    /// The kind that the writer gave the frame.
    pub kind: u8,
    /// The prefix of the payload, verified.
    pub prefix: &'a [u8],
    /// Length of the payload, including the prefix.
    pub payload_bytes: u32,
    /// CRC-32 of the payload after the prefix, computed from the header. The payload itself was not
    /// read.
    pub rest_crc: u32,
}

/// Iterates over the headers and prefixes of frames. The rest of the payloads is neither read nor
/// verified.
#[derive(Debug)]
pub struct FrameInfos {
    shared: Arc<SharedFile>,
    window: Window,
    next: u64,
}

impl FrameInfos {
    /// The next frame. Each damaged region yields one `Err`, then iteration continues after it.
    pub fn next_info(&mut self) -> Option<Result<FrameInfo<'_>, DatafileError>> {
        let (header, offset) = loop {
            let offset = self.next;
            match self.window.step_info(&self.shared, offset) {
                Ok(ScanStep::End) => return None,
                Ok(ScanStep::Frame { header, end }) => {
                    self.next = end;
                    if !matches!(header.kind, KIND_VOID | KIND_MARK) {
                        break (header, offset);
                    }
                }
                Ok(ScanStep::InvalidRegion { end, .. }) => {
                    self.next = end;
                    return Some(Err(self.shared.damaged(offset, end - offset)));
                }
                Err(error) => {
                    self.next = u64::MAX;
                    return Some(Err(error));
                }
            }
        };
        Some(Ok(FrameInfo {
            offset,
            kind: header.kind,
            prefix: self.window.prefix(&header, offset),
            payload_bytes: header.payload_bytes,
            rest_crc: header.rest_crc(),
        }))
    }
}

/// Syncs the file without blocking its writer.
#[derive(Debug, Clone)]
pub struct SyncHandle {
    shared: Arc<SharedFile>,
}

impl SyncHandle {
    pub(super) fn new(shared: Arc<SharedFile>) -> Self {
        Self { shared }
    }

    /// Begin to write to the disk, so that the next sync has less to wait for.
    pub fn start_write_out(&self) {
        self.shared.file.start_write_out();
    }

    /// Make everything that was appended before this call durable. Returns the offset up to which
    /// the file is durable.
    pub fn sync(&self) -> Result<u64, DatafileError> {
        let _syncing = self.shared.syncing.lock();
        self.shared.check_running()?;
        let written = self.shared.written.load(Ordering::Acquire);
        if self.shared.durable.load(Ordering::Acquire) >= written {
            return Ok(written);
        }
        if let Err(source) = self.shared.file.sync_data() {
            // After a failed fsync, the kernel may have dropped the dirty pages, so a second call
            // could wrongly succeed.
            self.shared.stop();
            return Err(self.shared.io("sync", source));
        }
        self.shared.durable.fetch_max(written, Ordering::AcqRel);
        self.shared.update_parity();
        Ok(written)
    }
}
