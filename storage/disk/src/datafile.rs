//! Append-only files of checksummed frames. 0-db entries, the Raft log and the journal of a mount
//! are stored in them.
//!
//! ```text
//! [file header, written twice][frame][frame]...[frame][zeros up to the preallocated length]
//! frame = 32-byte header, payload, zeros to the next multiple of 8
//! ```
//!
//! Byte layout: `docs/internals/format.md`, section "zdb datafile".
//!
//! [`Datafile`] is the writer, [`DatafileReader`] reads concurrently, and [`SyncHandle`] syncs
//! without blocking the writer.
//!
//! Invariants:
//! - The checksum of a frame header covers the random salt of the file and the offset of the frame.
//!   A copy of a frame elsewhere, for example in a payload, is therefore never mistaken for a
//!   frame.
//! - Every frame records up to which offset the file was durable when it was written. When a file
//!   is opened, this distinguishes two kinds of invalid bytes: before the durable offset of a later
//!   frame they are *damage* and are reported; after it they are a *torn tail*, which was never
//!   acknowledged and is cut off.
//! - A failed append leaves nothing in the file. A failed sync stops the file
//!   ([`DatafileError::Stopped`]), because it is unknown what the disk has stored.
//!   [`Datafile::resume`] can recover it.
//! - A frame is returned only if its checksums are correct.

pub(crate) mod buffers;
mod frame;
mod layout;
mod reader;
mod repair;
mod scan;
#[cfg(test)]
mod tests;
mod window;

pub use frame::{
    FILE_HEADER_BYTES, FRAME_HEADER_BYTES, FRAME_PAYLOAD_MAX, KIND_MARK, KIND_VOID, frame_bytes,
};
pub use reader::{DatafileReader, Frame, FrameInfo, FrameInfos, Frames, SyncHandle};
pub use scan::{Damage, FrameView, ScanReport, Tail};

use crate::atomic_file::ReplaceError;
use crate::media::{Media, OpenMode};
use frame::FileHeader;
use layout::{AppendLayout, DirectIo};
use rand::RngExt as _;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use reader::SharedFile;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The purpose and number of a datafile, checked when it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatafileHeader {
    /// Four letters that identify the format of the frames.
    pub purpose: [u8; 4],
    /// Number of the file, chosen by the user of this module.
    pub id: u64,
}

/// Why a datafile could not be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum DatafileError {
    /// An operation of the operating system failed.
    #[error("cannot {step} {path}: {source}", path = path.display())]
    Io {
        /// What was attempted.
        step: &'static str,
        /// Path of the file on which the step failed.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The file has no valid header. If it also has no frames, a crash interrupted its creation.
    #[error("{path} has no valid datafile header ({reason}); its length is {bytes} bytes", path = path.display())]
    NoHeader {
        /// Path of the file without a header.
        path: PathBuf,
        /// Why the header is invalid.
        reason: &'static str,
        /// Length of the file.
        bytes: u64,
        /// The file cannot have contained any frame, so it can be removed.
        never_born: bool,
    },
    /// The header belongs to another datafile.
    #[error("{path} is not the expected datafile: found {found:?}, expected {expected:?}", path = path.display())]
    Foreign {
        /// Path of the file that was opened.
        path: PathBuf,
        /// The header that was found.
        found: DatafileHeader,
        /// The header that was expected.
        expected: DatafileHeader,
    },
    /// The file was written by a newer version of this software.
    #[error("{path} has datafile format version {found}; this program reads version {known}: use a newer \
        program", path = path.display())]
    Version {
        /// Path of the file that was opened.
        path: PathBuf,
        /// The version in the file.
        found: u32,
        /// The newest version that this program supports.
        known: u32,
    },
    /// Stored bytes fail their checksum. They are never returned.
    #[error("{path} is damaged at byte {offset} ({bytes} bytes)", path = path.display())]
    Damaged {
        /// Path of the damaged file.
        path: PathBuf,
        /// Offset of the first damaged byte.
        offset: u64,
        /// Number of damaged bytes.
        bytes: u64,
    },
    /// The offset is outside the used part of the file.
    #[error("{path} has no frame at byte {offset}", path = path.display())]
    NoFrame {
        /// Path of the file that was read.
        path: PathBuf,
        /// The offset that was requested.
        offset: u64,
    },
    /// The payload is larger than [`FRAME_PAYLOAD_MAX`].
    #[error("a frame of {bytes} bytes is larger than the limit")]
    TooLarge {
        /// Length of the payload.
        bytes: u64,
    },
    /// An earlier sync failed, or a failed append could not be undone. The file rejects further
    /// writes.
    #[error("{path} rejects writes because an earlier write or sync failed; check the disk, then close and reopen the \
        file", path = path.display())]
    Stopped {
        /// Path of the stopped file.
        path: PathBuf,
    },
}

impl DatafileError {
    /// Convert an I/O error of this step.
    fn io(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            step,
            path: path.to_owned(),
            source,
        }
    }

    /// True if stored data is lost or unreadable.
    pub fn is_loss(&self) -> bool {
        match self {
            Self::NoHeader { .. } | Self::Damaged { .. } => true,
            Self::Io { source, .. } => crate::media::is_unreadable(source),
            _ => false,
        }
    }

    /// True if the disk is full.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if crate::media::is_disk_full(source))
    }
}

impl From<ReplaceError> for DatafileError {
    fn from(error: ReplaceError) -> Self {
        let ReplaceError { step, path, source } = error;
        Self::Io { step, path, source }
    }
}

/// A frame to append. Its payload is `prefix` followed by all `parts`.
#[derive(Debug, Clone, Copy)]
pub struct FrameParts<'a> {
    /// The frame kind, from 1 to 239. Its meaning is up to the user of the file.
    pub kind: u8,
    /// The first bytes of the payload. They have a checksum of their own and stay readable if the
    /// rest is damaged.
    pub prefix: &'a [u8],
    /// The rest of the payload.
    pub parts: &'a [&'a [u8]],
}

/// The identity and length of a datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatafileId {
    /// The random number in the file header. It distinguishes this file from others with the same
    /// name.
    pub salt: u32,
    /// Length of the file.
    pub bytes: u64,
}

/// The writer of a datafile. There is one per file; readers and sync handles can be cloned.
#[derive(Debug)]
pub struct Datafile {
    shared: Arc<SharedFile>,
    length: u64,
    allocated: u64,
    /// Length of the file right after the last mark.
    marked_at: u64,
    direct: DirectIo,
}

impl Datafile {
    /// Create a datafile. Its name and header are durable when this returns.
    pub fn create(
        media: &Arc<dyn Media>,
        path: &Path,
        header: DatafileHeader,
    ) -> Result<Self, DatafileError> {
        let fail = |step| DatafileError::io(step, path);
        let datafile = Self::create_unsynced(media, path, header)?;
        datafile.shared.file.sync_data().map_err(fail("sync"))?;
        if let Some(dir) = path.parent() {
            media.sync_dir(dir).map_err(fail("sync the directory of"))?;
        }
        Ok(datafile)
    }

    /// Like [`Datafile::create`], for a file that is ignored unless it is complete. Its header becomes durable with its
    /// first frames, and its name with a sync of the directory. Until then, a crash may leave any bytes in it.
    #[doc(hidden)]
    pub fn create_unsynced(
        media: &Arc<dyn Media>,
        path: &Path,
        header: DatafileHeader,
    ) -> Result<Self, DatafileError> {
        let fail = |step| DatafileError::io(step, path);
        let file = media
            .open(path, OpenMode::CreateNew)
            .map_err(fail("create"))?;
        let file_header = FileHeader {
            header,
            salt: UnwrapErr(SysRng).random(),
        };
        file.write_all_at(&file_header.encode(), 0)
            .map_err(fail("write the header of"))?;
        Ok(Self::assemble(
            SharedFile::new(file, path, file_header, FILE_HEADER_BYTES),
            FILE_HEADER_BYTES,
        ))
    }

    /// Open a datafile for writing: scan it, cut off a torn tail and report damage. The header must
    /// match `expected`.
    pub fn open(
        media: &Arc<dyn Media>,
        path: &Path,
        expected: DatafileHeader,
    ) -> Result<(Self, ScanReport), DatafileError> {
        Self::open_visiting(media, path, expected, Tail::Cut, &mut |_| {})
    }

    /// Open a datafile for writing, and call `visit` for every valid frame in order.
    pub fn open_visiting(
        media: &Arc<dyn Media>,
        path: &Path,
        expected: DatafileHeader,
        tail: Tail,
        visit: &mut dyn FnMut(FrameView<'_>),
    ) -> Result<(Self, ScanReport), DatafileError> {
        Self::open_behind(media, path, expected, tail, (FILE_HEADER_BYTES, 0), visit)
    }

    /// Like [`Datafile::open_visiting`], but scan only part of the file. `offsets` are the start of
    /// the scan and an offset up to which the file is known to have been durable. At the start
    /// there must be a frame or the end of the file, and everything before it must be durable.
    pub fn open_behind(
        media: &Arc<dyn Media>,
        path: &Path,
        expected: DatafileHeader,
        tail: Tail,
        offsets: (u64, u64),
        visit: &mut dyn FnMut(FrameView<'_>),
    ) -> Result<(Self, ScanReport), DatafileError> {
        let shared = SharedFile::open(media, path, OpenMode::ReadWrite, expected)?;
        let (report, repair) = scan::scan(&shared, tail, offsets, visit)?;
        repair.apply(&shared)?;
        let length = report.length;
        shared.written.store(length, Ordering::Release);
        shared.durable.store(length, Ordering::Release);
        Ok((Self::assemble(shared, length), report))
    }

    /// Read only the header and the length of a datafile.
    pub fn identify(
        media: &Arc<dyn Media>,
        path: &Path,
        expected: DatafileHeader,
    ) -> Result<DatafileId, DatafileError> {
        let shared = SharedFile::open(media, path, OpenMode::Read, expected)?;
        Ok(DatafileId {
            salt: shared.header.salt,
            bytes: shared.written.load(Ordering::Acquire),
        })
    }

    /// Write the header of a datafile again after it was lost ([`DatafileError::NoHeader`], unless
    /// `never_born`). `salt` must be the value that [`DatafileReader::salt`] returned earlier.
    /// Frames in the same disk block may be lost as well.
    pub fn renew_header(
        media: &Arc<dyn Media>,
        path: &Path,
        header: DatafileHeader,
        salt: u32,
    ) -> Result<(), DatafileError> {
        repair::renew_header(media, path, header, salt)
    }

    /// Read only the first frame of a datafile, if it has one.
    #[doc(hidden)]
    pub fn first_frame(
        media: &Arc<dyn Media>,
        path: &Path,
        expected: DatafileHeader,
    ) -> Result<Option<Frame>, DatafileError> {
        let shared = SharedFile::open(media, path, OpenMode::Read, expected)?;
        let mut frames = DatafileReader::new(Arc::new(shared)).frames(0);
        frames.next().transpose()
    }

    /// Scan a datafile without changing it.
    pub fn inspect(
        media: &Arc<dyn Media>,
        path: &Path,
        expected: DatafileHeader,
        visit: &mut dyn FnMut(FrameView<'_>),
    ) -> Result<(DatafileReader, ScanReport), DatafileError> {
        let shared = SharedFile::open(media, path, OpenMode::Read, expected)?;
        let (report, _) = scan::scan(&shared, Tail::Cut, (FILE_HEADER_BYTES, 0), visit)?;
        shared.written.store(report.length, Ordering::Release);
        Ok((DatafileReader::new(Arc::new(shared)), report))
    }

    fn assemble(shared: SharedFile, length: u64) -> Self {
        Self {
            shared: Arc::new(shared),
            length,
            allocated: length,
            marked_at: 0,
            direct: DirectIo::default(),
        }
    }

    /// From now on keep the [parity](crate::page_parity) of this file in a side file. A failure is only logged.
    #[doc(hidden)]
    pub fn keep_parity(&self, media: &dyn Media, side: &Path) {
        self.reader().keep_parity(media, side);
    }

    /// Append a frame and return its offset. A later sync makes it durable.
    pub fn append(&mut self, kind: u8, parts: &[&[u8]]) -> Result<u64, DatafileError> {
        let offset = self.length;
        self.append_batch(&[FrameParts {
            kind,
            prefix: &[],
            parts,
        }])?;
        Ok(offset)
    }

    /// Append frames and return their offsets. After an error, none of them is in the file.
    pub fn append_batch(&mut self, frames: &[FrameParts<'_>]) -> Result<Vec<u64>, DatafileError> {
        for frame in frames {
            assert!(
                (1..=frame::KIND_USER_MAX).contains(&frame.kind),
                "frame kinds of users are 1 to 239"
            );
        }
        self.append_frames(frames, &[], false)
    }

    /// Like [`Datafile::append_batch`], with the known CRC-32 of the parts of each frame. A wrong
    /// checksum makes the frame unreadable. Large parts bypass the page cache, so this is for data
    /// that is not read again soon.
    pub fn append_summed(
        &mut self,
        frames: &[FrameParts<'_>],
        rest_crcs: &[u32],
    ) -> Result<Vec<u64>, DatafileError> {
        assert_eq!(frames.len(), rest_crcs.len(), "one checksum for each frame");
        self.append_frames(frames, rest_crcs, true)
    }

    /// Like [`Datafile::append_summed`], but through the page cache.
    #[doc(hidden)]
    pub fn append_summed_cached(
        &mut self,
        frames: &[FrameParts<'_>],
        rest_crcs: &[u32],
    ) -> Result<Vec<u64>, DatafileError> {
        assert_eq!(frames.len(), rest_crcs.len(), "one checksum for each frame");
        self.append_frames(frames, rest_crcs, false)
    }

    /// Write zeros after the used part of the file. The next small appends then change neither its
    /// length nor its allocated blocks, so that their syncs need not write the filesystem's
    /// journal. Becomes durable with the next sync. An error leaves the file usable.
    pub fn fill_ahead(&mut self, bytes: u64) -> Result<(), DatafileError> {
        self.shared.check_running()?;
        let from = self.allocated.max(self.length);
        let zeros = vec![0; usize::try_from(bytes).unwrap_or(0)];
        if let Err(source) = self.shared.file.write_all_at(&zeros, from) {
            self.undo_append();
            return Err(self.shared.io("fill", source));
        }
        self.allocated = from + bytes;
        Ok(())
    }

    /// Bytes that are preallocated after the used part.
    pub fn ahead_bytes(&self) -> u64 {
        self.allocated.saturating_sub(self.length)
    }

    /// Release preallocated space that is not used.
    pub fn trim(&mut self) -> Result<(), DatafileError> {
        // Measure the file instead of using `allocated`, which does not count the zeros that the file had when it was
        // opened.
        let length = self.shared.file.length();
        if length.map_err(|source| self.shared.io("measure", source))? > self.length {
            self.shared
                .file
                .truncate(self.length)
                .map_err(|source| self.shared.io("trim", source))?;
            self.allocated = self.length;
        }
        Ok(())
    }

    /// Sync the file and append a mark, which records that everything before it is durable. Call
    /// this when a file is complete or closed: the next open then treats all invalid bytes as
    /// damage and not as a torn tail.
    pub fn mark(&mut self) -> Result<(), DatafileError> {
        self.sync()?;
        self.append_mark()?;
        self.sync()
    }

    /// Like [`Datafile::mark`] with a single sync, for a temporary file that gets its name only after this call. The
    /// mark is written before it is true, so what a crash leaves of the file must never be read.
    #[doc(hidden)]
    pub fn mark_temporary(mut self) -> Result<(), DatafileError> {
        self.shared.durable.store(self.length, Ordering::Release);
        self.append_mark()?;
        self.sync()
    }

    fn append_mark(&mut self) -> Result<(), DatafileError> {
        let mark = FrameParts {
            kind: KIND_MARK,
            prefix: &[],
            parts: &[],
        };
        self.append_frames(&[mark], &[], false).map(drop)
    }

    /// True if everything that was appended is durable.
    pub fn is_durable(&self) -> bool {
        self.shared.durable.load(Ordering::Acquire) == self.length
    }

    /// Append a mark without a sync, for a file that is idle. Does nothing if the last frame is a
    /// mark or if something is not durable yet.
    pub fn mark_idle(&mut self) -> Result<(), DatafileError> {
        if !self.is_durable() || self.marked_at == self.length {
            return Ok(());
        }
        self.append_mark()?;
        // The mark itself need not be durable.
        self.marked_at = self.length;
        Ok(())
    }

    /// Appends frames. `rest_crcs` are the checksums of the frames' parts, or empty if unknown.
    fn append_frames(
        &mut self,
        frames: &[FrameParts<'_>],
        rest_crcs: &[u32],
        past_cache: bool,
    ) -> Result<Vec<u64>, DatafileError> {
        self.shared.check_running()?;
        let durable = self.shared.durable.load(Ordering::Acquire);
        let salt = self.shared.header.salt;
        let file = &*self.shared.file;
        let past_cache =
            past_cache && frames.iter().any(layout::is_large) && self.direct.is_available(file);
        let mut layout = AppendLayout::new(self.length, salt, durable, past_cache);
        for (number, frame) in frames.iter().enumerate() {
            layout.push(frame, rest_crcs.get(number).copied())?;
        }
        if let Err(source) = layout.write(file, &mut self.direct) {
            self.undo_append();
            return Err(self.shared.io("append to", source));
        }
        self.length = layout.end;
        self.allocated = self.allocated.max(layout.end);
        self.shared.written.store(layout.end, Ordering::Release);
        Ok(layout.placed.iter().map(|placed| placed.offset).collect())
    }

    /// Remove a partly written batch: a later scan could find parts of it after the next, shorter
    /// frame.
    fn undo_append(&mut self) {
        let undone = self.shared.file.truncate(self.length);
        self.allocated = self.length;
        if let Err(error) = undone {
            tracing::error!(
                path = %self.shared.path.display(),
                %error,
                "cannot undo a failed append; the datafile rejects further writes"
            );
            self.shared.stop();
        }
    }

    /// Reserve disk space by extending the file with zeros up to this length. An error leaves the
    /// file usable, unless it is that of a sync.
    pub fn preallocate(&mut self, bytes: u64) -> Result<(), DatafileError> {
        if bytes > self.allocated {
            self.shared
                .file
                .allocate(self.allocated, bytes - self.allocated)
                .map_err(|source| self.shared.io("preallocate", source))?;
            self.allocated = bytes;
            // On ext4 with `inline_data`, the allocation moves a short file out of its inode. Without a sync in
            // between, Linux then loses the next writes to the first block, even if they are synced.
            self.shared.sync_allocation()?;
        }
        Ok(())
    }

    /// Write everything from an offset on to the disk and wait for that. It becomes durable only
    /// with a sync, which then has little left to do. A failure stops the file like a failed sync.
    pub fn write_out(&self, from: u64) -> Result<(), DatafileError> {
        self.shared
            .write_out(from, self.length.saturating_sub(from))
    }

    /// True if the file rejects writes because a sync failed or a failed append could not be
    /// undone.
    pub fn is_stopped(&self) -> bool {
        self.shared.check_running().is_err()
    }

    /// Recover a stopped file: verify everything that may not be on disk, write it again and sync
    /// it. If that fails, the file stays stopped. Does nothing if the file is not stopped.
    pub fn resume(&mut self) -> Result<(), DatafileError> {
        if !self.is_stopped() {
            return Ok(());
        }
        let shared = Arc::clone(&self.shared);
        shared.resume(self.length, || {
            repair::rewrite_unsynced(&shared, self.length)
        })?;
        self.allocated = self.length;
        Ok(())
    }

    /// Gives up the unsynced end of a stopped file that is about to be closed. Only this writer knows that the end was
    /// never durable: the next open would take unreadable bytes there for damage. Does nothing unless the file is
    /// stopped.
    #[doc(hidden)]
    pub fn cut_unsynced(&self) -> Result<(), DatafileError> {
        match self.is_stopped() {
            true => self.shared.cut_unsynced(),
            false => Ok(()),
        }
    }

    /// Make everything that was appended durable.
    pub fn sync(&self) -> Result<(), DatafileError> {
        self.sync_handle().sync().map(|_| ())
    }

    /// A handle for syncing while the writer continues.
    pub fn sync_handle(&self) -> SyncHandle {
        SyncHandle::new(Arc::clone(&self.shared))
    }

    /// A handle for reading while the writer continues.
    pub fn reader(&self) -> DatafileReader {
        DatafileReader::new(Arc::clone(&self.shared))
    }

    /// Read the frame at an offset.
    pub fn read(&self, offset: u64) -> Result<Frame, DatafileError> {
        self.reader().read(offset)
    }

    /// Iterate over the frames from an offset on; 0 starts at the first frame.
    pub fn frames(&self, from: u64) -> Frames {
        self.reader().frames(from)
    }

    /// Length of the used part, which is also the offset of the next frame.
    pub fn len(&self) -> u64 {
        self.length
    }

    /// True if the file has no frames.
    pub fn is_empty(&self) -> bool {
        self.length == FILE_HEADER_BYTES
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
