//! Answers to requests, and what they tell the kernel about its caches.

use super::{Adapter, GENERATION};
use crate::filesystem::{Caller, ContentsRead, FileSystem, FsError};
use crate::fuse::caller_identity::resolve_caller;
use crate::fuse::convert::{answer, caller, file_attr, ino, now};
use crate::namespace::Attributes;
use fuser::{
    Errno, FileAttr, INodeNo, Notifier, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyWrite, ReplyXattr, Request,
};
use qsfs_metrics::HistogramTimer;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tracing::Instrument;

/// Longest wait for the kernel to drop the pages of a refused write. It may keep the last one locked until it has the answer.
const DROP_PAGES_WAIT: Duration = Duration::from_millis(20);

impl Adapter {
    /// Programs such as `tar --sparse` do not read a file without blocks, because they take it for a hole. A file that
    /// may be written through a mapping can have data that only the kernel knows, so it is shown with at least one
    /// block, as other filesystems do.
    pub(super) fn attr(&self, attributes: &Attributes) -> FileAttr {
        let mut attr = file_attr(attributes);
        if attr.blocks == 0 && attr.size > 0 && self.mappable.contains(attributes.ino.0) {
            attr.blocks = 1;
        }
        attr
    }

    /// Counts opening a file as reading it, because the kernel reads cached pages without a request.
    pub(super) fn note_access(&self, file: INodeNo, flags: OpenFlags) {
        let reads = flags.0 & libc::O_ACCMODE != libc::O_WRONLY && flags.0 & libc::O_NOATIME == 0;
        if !(self.relatime && self.filesystem.write_period().is_some() && reads) {
            return;
        }
        match self.filesystem.accessed(ino(file), now()) {
            Ok(true) => forget_attributes(&self.notifier, file),
            Ok(false) => {}
            // Opening the file succeeds without it.
            Err(error) => tracing::debug!(%error, "cannot update an access time"),
        }
    }

    /// Makes the kernel request the attributes again if the number of blocks shown by [`Self::attr`] may have changed.
    pub(super) fn forget_blocks(&self, file: INodeNo) {
        let hole = |file: Attributes| file.size > 0 && file.allocated == 0;
        if self.filesystem.getattr(ino(file)).is_ok_and(hole) {
            forget_attributes(&self.notifier, file);
        }
    }

    pub(super) fn reply_entry(
        &self,
        op: &'static str,
        made: Result<Attributes, FsError>,
        reply: ReplyEntry,
    ) {
        match made {
            Ok(attributes) => reply.entry(&self.ttl, &self.attr(&attributes), GENERATION),
            Err(error) => reply.error(answer(op, &error)),
        }
    }

    pub(super) fn reply_attr(
        &self,
        op: &'static str,
        found: Result<Attributes, FsError>,
        reply: ReplyAttr,
    ) {
        match found {
            Ok(attributes) => reply.attr(&self.ttl, &self.attr(&attributes)),
            Err(error) => reply.error(answer(op, &error)),
        }
    }

    /// Completes a read in the background with data from the backends.
    pub(super) fn read_remote(
        &self,
        (file, offset): (INodeNo, u64),
        buffer: Vec<u8>,
        read: ContentsRead,
        (reply, timer): (ReplyData, HistogramTimer),
    ) {
        let filesystem = Arc::clone(&self.filesystem);
        let completion = filesystem.complete_read(ino(file), offset, buffer, read);
        let begun = Instant::now();
        let answering = async move {
            let _timer = timer;
            match completion.await {
                Ok(buffer) => {
                    reply.data(&buffer);
                    tracing::debug!(elapsed = ?begun.elapsed(), "read completed with data from the backends");
                }
                Err(error) => reply.error(answer("read", &error)),
            }
        };
        self.runtime.spawn(answering.in_current_span());
    }

    /// Whether the file has the set-user-id or set-group-id bit.
    pub(super) fn sets_id(&self, file: INodeNo) -> bool {
        let set_id = |file: Attributes| file.mode & (libc::S_ISUID | libc::S_ISGID) != 0;
        self.filesystem.getattr(ino(file)).is_ok_and(set_id)
    }

    /// The caller of a request that changes a file's size. Unless it is root, this clears the set-user-id and
    /// set-group-id bits, so the caller is identified exactly if the file has one.
    pub(super) fn resizer(&self, request: &Request, file: INodeNo) -> Caller {
        if self.sets_id(file) {
            resolve_caller(request)
        } else {
            caller(request)
        }
    }
}

pub(super) fn reply_empty(op: &'static str, outcome: Result<(), FsError>, reply: ReplyEmpty) {
    match outcome {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(answer(op, &error)),
    }
}

/// Answers `getxattr` and `listxattr`. A request with size 0 asks for the size of the value.
pub(super) fn reply_xattr(
    op: &'static str,
    value: Result<Vec<u8>, FsError>,
    size: u32,
    reply: ReplyXattr,
) {
    match value {
        Ok(value) => match u32::try_from(value.len()) {
            Ok(bytes) if size == 0 => reply.size(bytes),
            Ok(bytes) if bytes <= size => reply.data(&value),
            _ => reply.error(Errno::ERANGE),
        },
        Err(error) => reply.error(answer(op, &error)),
    }
}

/// Makes the kernel request the attributes again.
pub(super) fn forget_attributes(notifier: &OnceLock<Notifier>, file: INodeNo) {
    // A negative offset invalidates only the attributes.
    if let Some(Err(error)) = notifier.get().map(|kernel| kernel.inval_inode(file, -1, 0)) {
        tracing::debug!(%error, "cannot invalidate attributes in the kernel's cache");
    }
}

/// A write request, which can be repeated if the local disk is full.
pub(super) struct WriteRequest {
    pub(super) filesystem: Arc<FileSystem>,
    pub(super) notifier: Arc<OnceLock<Notifier>>,
    pub(super) runtime: Handle,
    /// Whether the kernel writes back pages that were changed through a mapping.
    pub(super) from_mapping: bool,
    pub(super) file: INodeNo,
    pub(super) offset: u64,
    pub(super) clear_privileges: bool,
    pub(super) caller: Caller,
    pub(super) _timer: HistogramTimer,
}

impl WriteRequest {
    pub(super) fn write(&self, data: &[u8]) -> Result<bool, FsError> {
        self.filesystem.write(
            ino(self.file),
            self.offset,
            data,
            self.clear_privileges,
            self.caller,
        )
    }

    pub(super) fn answer(&self, bytes: usize, outcome: Result<bool, FsError>, reply: ReplyWrite) {
        match outcome {
            Ok(cleared) => {
                qsfs_metrics::transferred("fuse", "write", bytes);
                reply.written(u32::try_from(bytes).expect("a request is at most 1 MiB"));
                if cleared {
                    forget_attributes(&self.notifier, self.file);
                }
            }
            Err(error) => self.refuse(bytes, answer("write", &error), reply),
        }
    }

    /// The kernel has already copied the bytes into its cached pages, and some versions go on showing them to readers.
    fn refuse(&self, bytes: usize, errno: Errno, reply: ReplyWrite) {
        let (false, Ok(offset), Ok(bytes)) = (
            self.from_mapping,
            i64::try_from(self.offset),
            i64::try_from(bytes),
        ) else {
            return reply.error(errno);
        };
        let (notifier, file) = (Arc::clone(&self.notifier), self.file);
        let dropping = self.runtime.spawn_blocking(move || {
            if let Some(Err(error)) = notifier
                .get()
                .map(|kernel| kernel.inval_inode(file, offset, bytes))
            {
                tracing::debug!(%error, "cannot drop the kernel's pages of a refused write");
            }
        });
        self.runtime.spawn(async move {
            let _ = tokio::time::timeout(DROP_PAGES_WAIT, dropping).await;
            reply.error(errno);
        });
    }
}
