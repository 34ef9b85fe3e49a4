//! Handlers of the kernel's requests.

mod answers;
mod flags;
mod handles;
mod kernel;
mod known_inodes;
mod setgid;
mod shared;
mod writes;

pub(super) use known_inodes::{KnownInodes, SavedKnownInodes};
pub(super) use shared::{LocalProcesses, SharedAdapter};

use super::caller_identity::{CallerIds, readable_xattrs};
use super::connection::KernelOffer;
use super::convert::{
    answer, birth_time, caller, creator, file_type, ino, nothing, rename_mode, seek_target,
    time_change, xattr_mode,
};
use super::holes::{HoleSeeker, MappableFiles, SeekRequest, reply_offset};
use super::invalidator::RemoteReads;
use super::opened::OpenedInodes;
use super::signals::WaitKind;
use super::syncer::Syncer;
use super::waits::{SharedReply, Waits};
use super::workers::{BusyWorker, Workers};
use super::{AdapterParts, MoreMountFlags, MountFlags};
use answers::{forget_attributes, reply_empty, reply_statfs, reply_xattr};
use flags::FlagsRequest;
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, FopenFlags,
    Forget, Generation, INodeNo, IoctlFlags, KernelConfig, LockOwner, Notifier, OpenFlags, Owner,
    RenameFlags, ReplyAttr, ReplyBmap, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite,
    ReplyXattr, Request, RequestId, StatxAttr, StatxMask, TimeOrNow, WriteFlags,
};
use kernel::KernelChecks;
use qsfs_fs::filesystem::{AttributeChange, FileSystem, NewMode, is_acl};
use qsfs_fs::namespace::Time;
use qsfs_metrics::{Histogram, HistogramTimer};
use qsfs_volume::WriteRetry;
use std::cell::RefCell;
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tracing::Span;
use tracing::span::EnteredSpan;
use writes::WriteRequest;

/// A read of at least this size is usually read-ahead, and the kernel sends several such reads at once.
const LONG_READ_BYTES: u32 = 64 << 10;
/// Maximum number of bytes that one request copies: the largest multiple of 64 KiB, and so of every page size, that
/// fits into the 32-bit answer.
const COPY_BYTES_MAX: u32 = u32::MAX - 0xffff;
/// The generation of every inode. It can be constant because inode numbers are never reused.
const GENERATION: Generation = Generation(0);

thread_local! {
    /// Buffer for reads that are answered by this worker thread.
    static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Implements FUSE requests with a [`FileSystem`].
pub(super) struct Adapter {
    filesystem: Arc<FileSystem>,
    runtime: Handle,
    ttl: Duration,
    /// Whether this mount is the only one that changes the volume. If so, the kernel may cache pages and missing names.
    exclusive: bool,
    /// See [`AdapterParts`].
    allows_idmap: bool,
    caller_ids: CallerIds,
    flags: MountFlags,
    more_flags: MoreMountFlags,
    kernel_checks: KernelChecks,
    opened: Arc<OpenedInodes>,
    /// Empty unless the mount has the option `noopen`.
    known: Arc<KnownInodes>,
    mappable: Arc<MappableFiles>,
    offer: Arc<OnceLock<KernelOffer>>,
    remote_reads: Arc<RemoteReads>,
    workers: Arc<Workers>,
    waits: Arc<Waits>,
    syncer: Syncer,
    hole_seeker: HoleSeeker,
    write_retry: WriteRetry,
    notifier: Arc<OnceLock<Notifier>>,
    ended: watch::Sender<bool>,
}

impl Adapter {
    pub(super) fn new(
        filesystem: Arc<FileSystem>,
        runtime: Handle,
        ttl: Duration,
        (flags, more_flags): (MountFlags, MoreMountFlags),
        parts: AdapterParts,
    ) -> std::io::Result<Self> {
        let AdapterParts {
            allows_idmap,
            caller_ids,
            opened,
            known,
            mappable,
            offer,
            workers,
            notifier,
            ended,
        } = parts;
        Ok(Self {
            exclusive: filesystem.is_exclusive(),
            waits: Waits::new(caller_ids),
            syncer: Syncer::default(),
            hole_seeker: HoleSeeker::start(Arc::clone(&filesystem), Arc::clone(&notifier))?,
            write_retry: WriteRetry::new(Arc::clone(filesystem.store())),
            filesystem,
            runtime,
            ttl,
            allows_idmap,
            caller_ids,
            flags,
            more_flags,
            kernel_checks: KernelChecks::default(),
            opened,
            known,
            mappable,
            offer,
            remote_reads: Arc::default(),
            workers,
            notifier,
            ended,
        })
    }

    pub(super) fn remote_reads(&self) -> Arc<RemoteReads> {
        Arc::clone(&self.remote_reads)
    }
}

/// Held while a worker handles a request. The fields are dropped in this order, so the wait for the next request is not
/// timed.
struct BegunRequest<'a> {
    /// Times the request. For a request that is answered later, the timer is moved to the code that answers it.
    timer: HistogramTimer,
    _span: EnteredSpan,
    _worker: BusyWorker<'a>,
}

/// Notes that the mount is in use, enters the span of a request and starts its timer.
macro_rules! time_request {
    ($adapter:ident, $op:literal, $inode:expr $(, $field:ident = $value:expr)*) => {{
        $adapter.filesystem.store().note_request();
        static DURATIONS: LazyLock<Histogram> = LazyLock::new(|| qsfs_metrics::requests("fuse", $op));
        let span = tracing::debug_span!("fuse", op = $op, ino = $inode.0 $(, $field = $value)*);
        (span.entered(), DURATIONS.start_timer())
    }};
}

/// Does what `time_request` does, and also counts the worker as busy.
macro_rules! begin_request {
    ($adapter:ident, $request:ident, $($rest:tt)*) => {{
        let (_span, timer) = time_request!($adapter, $($rest)*);
        BegunRequest { timer, _span, _worker: $adapter.workers.begin($request.pid()) }
    }};
}

impl Adapter {
    /// Drops the state of an inode that the kernel has forgotten. Only `noopen` needs the number of lookups. Without
    /// that option, the kernel opens the inode again if it needs the inode again.
    fn forget_inode(&self, file: INodeNo, lookups: u64) {
        let _timed = time_request!(self, "forget", file);
        if self.more_flags.noopen && !self.known.forget(&self.filesystem, ino(file), lookups) {
            return;
        }
        self.opened.forget(file.0);
        self.filesystem.forget(ino(file));
    }
}

impl Filesystem for Adapter {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let _ = self.offer.set(KernelOffer::of(config));
        self.negotiate(config)
    }

    fn destroy(&self) {
        self.ended.send_replace(true);
    }

    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        self.waits.interrupt(interrupted)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _begun = begin_request!(self, request, "lookup", parent);
        match self.filesystem.lookup(ino(parent), name.as_bytes()) {
            // The kernel must not cache the name of the hidden snapshot directory, because that name can change.
            Ok(Some(found)) if found.ino.is_snapshot_list() => {
                reply.entry(&Duration::ZERO, &self.attr(&found), GENERATION)
            }
            Ok(Some(found)) => match self.count_lookup(found.ino, found.kind()) {
                Ok(()) => reply.entry(&self.name_ttl(parent), &self.attr(&found), GENERATION),
                Err(error) => reply.error(answer("lookup", &error)),
            },
            Ok(None) if self.exclusive && !ino(parent).is_snapshot_list() => {
                reply.entry(&self.missing_name_ttl(parent, name), &nothing(), GENERATION)
            }
            Ok(None) => self.reply_removed(parent, name, reply),
            Err(error) => reply.error(answer("lookup", &error)),
        }
    }

    fn forget(&self, _request: &Request, file: INodeNo, lookups: u64) {
        self.forget_inode(file, lookups);
        self.workers.poll();
    }

    fn batch_forget(&self, _request: &Request, files: &[Forget]) {
        files
            .iter()
            .for_each(|file| self.forget_inode(file.ino(), file.nlookup()));
        self.workers.poll();
    }

    fn getattr(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let _begun = begin_request!(self, request, "getattr", file);
        self.reply_attr("getattr", self.filesystem.getattr(ino(file)), reply);
    }

    fn statx(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: Option<FileHandle>,
        _flags: u32,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        let _begun = begin_request!(self, request, "statx", file);
        match self.filesystem.getattr(ino(file)) {
            Ok(found) => {
                let attributes = StatxAttr {
                    btime: birth_time(&found),
                    ..self.attr(&found).into()
                };
                reply.statx(&self.ttl, &attributes);
            }
            Err(error) => reply.error(answer("statx", &error)),
        }
    }

    fn setattr(
        &self,
        request: &Request,
        file: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        ctime: Option<SystemTime>,
        handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _clear_privileges: bool,
        reply: ReplyAttr,
    ) {
        let _begun = begin_request!(self, request, "setattr", file);
        if let Err(error) = handle.map_or(Ok(()), |handle| self.check_handle(handle)) {
            return reply.error(answer("setattr", &error));
        }
        let change = AttributeChange {
            mode,
            uid,
            gid,
            size,
            atime: atime.map(time_change),
            mtime: mtime.map(time_change),
        };
        let mut caller = match size {
            Some(_) => self.resizer(request, file),
            None => caller(request),
        };
        // With `writeback`, the kernel chooses the ctime. Programs must find the same time after the next mount.
        caller.now = ctime.map_or(caller.now, Time::from);
        let outcome = self.filesystem.setattr(ino(file), change, caller);
        self.reply_attr("setattr", outcome, reply);
    }

    fn readlink(&self, request: &Request, file: INodeNo, reply: ReplyData) {
        let _begun = begin_request!(self, request, "readlink", file);
        match self.filesystem.readlink(ino(file)) {
            Ok(target) => reply.data(&target),
            Err(error) => reply.error(answer("readlink", &error)),
        }
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _begun = begin_request!(self, request, "mknod", parent);
        let caller = creator(owner);
        let made = self.filesystem.mknod(
            ino(parent),
            name.as_bytes(),
            NewMode { mode, umask },
            rdev,
            caller,
        );
        self.reply_entry("mknod", made, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _begun = begin_request!(self, request, "mkdir", parent);
        let caller = creator(owner);
        let made = self.filesystem.mkdir(
            ino(parent),
            name.as_bytes(),
            NewMode { mode, umask },
            caller,
        );
        self.reply_entry("mkdir", made, reply);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _begun = begin_request!(self, request, "unlink", parent);
        let caller = caller(request);
        let outcome = self.filesystem.unlink(ino(parent), name.as_bytes(), caller);
        reply_empty("unlink", outcome, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _begun = begin_request!(self, request, "rmdir", parent);
        let caller = caller(request);
        let outcome = self.filesystem.rmdir(ino(parent), name.as_bytes(), caller);
        reply_empty("rmdir", outcome, reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _begun = begin_request!(self, request, "symlink", parent);
        let made = self.filesystem.symlink(
            ino(parent),
            name.as_bytes(),
            target.as_os_str().as_bytes(),
            creator(owner),
        );
        self.reply_entry("symlink", made, reply);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        whiteout_owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let _begun = begin_request!(self, request, "rename", parent);
        let Some((mode, whiteout)) = rename_mode(flags) else {
            return reply.error(Errno::EINVAL);
        };
        let from = (ino(parent), name.as_bytes());
        let to = (ino(new_parent), new_name.as_bytes());
        let caller = whiteout_owner.map_or_else(|| caller(request), creator);
        let outcome = if whiteout {
            self.filesystem.rename_whiteout(from, to, mode, caller)
        } else {
            self.filesystem.rename(from, to, mode, caller)
        };
        reply_empty("rename", outcome, reply);
    }

    fn link(
        &self,
        request: &Request,
        file: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let _begun = begin_request!(self, request, "link", file);
        let made = self
            .filesystem
            .link(ino(file), ino(parent), name.as_bytes(), caller(request));
        self.reply_entry("link", made, reply);
    }

    fn open(
        &self,
        request: &Request,
        file: INodeNo,
        flags: OpenFlags,
        _clear_privileges: bool,
        reply: ReplyOpen,
    ) {
        let _begun = begin_request!(self, request, "open", file);
        if self.more_flags.noopen {
            // The kernel treats ENOSYS as success, and stops sending the request.
            return reply.error(Errno::ENOSYS);
        }
        let checked = self.filesystem.check_open(ino(file), flags.0);
        let found = match checked.and_then(|()| self.filesystem.open(ino(file))) {
            Ok(found) => found,
            Err(error) => return reply.error(answer("open", &error)),
        };
        self.opened.insert(file.0);
        if self.mappable.opened(file.0, flags.0) {
            self.forget_blocks(file);
        }
        self.note_access(file, flags);
        reply.opened(self.new_handle(flags.0), self.open_flags(&found, flags.0));
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _clear_privileges: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _begun = begin_request!(self, request, "create", parent);
        let caller = creator(owner);
        let made = self.filesystem.create(
            ino(parent),
            name.as_bytes(),
            NewMode { mode, umask },
            caller,
        );
        self.reply_created("create", made, flags, reply);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _clear_privileges: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _begun = begin_request!(self, request, "tmpfile", parent);
        // The kernel itself refuses to link a file that was opened with `O_EXCL`.
        let made =
            self.filesystem
                .create_unnamed(ino(parent), NewMode { mode, umask }, creator(owner));
        self.reply_created("tmpfile", made, flags, reply);
    }

    fn read(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let begun = begin_request!(self, request, "read", file, offset = offset, length = size);
        // Direct reads may be asynchronous, so several of them may arrive at once, like read-ahead.
        let direct = flags.0 & libc::O_DIRECT != 0;
        if size >= LONG_READ_BYTES || direct {
            self.workers.call_back();
        }
        READ_BUFFER.with_borrow_mut(|buffer| {
            let size = size as usize;
            if buffer.len() < size {
                buffer.resize(size, 0);
            }
            let outcome = self.filesystem.read(ino(file), offset, &mut buffer[..size]);
            if let Ok(read) = &outcome {
                qsfs_metrics::cache_read(read.missing.is_empty());
                qsfs_metrics::transferred("fuse", "read", read.bytes);
            }
            match outcome {
                Ok(read) if read.missing.is_empty() => reply.data(&buffer[..read.bytes]),
                Ok(read) => {
                    let kind = if direct {
                        WaitKind::DirectRead
                    } else {
                        WaitKind::CachedRead
                    };
                    let wait = self.waits.begin(request, kind);
                    self.read_remote(
                        (file, offset),
                        std::mem::take(buffer),
                        read,
                        wait,
                        (reply, begun.timer),
                    );
                }
                Err(error) => reply.error(answer("read", &error)),
            }
        });
    }

    fn write(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let begun = begin_request!(
            self,
            request,
            "write",
            file,
            offset = offset,
            length = data.len()
        );
        let write = WriteRequest {
            write_period: handles::write_period(self.handle(handle)),
            _timer: begun.timer,
            gate: Arc::clone(&self.workers.gate),
            filesystem: Arc::clone(&self.filesystem),
            notifier: Arc::clone(&self.notifier),
            file,
            offset,
            runtime: self.runtime.clone(),
            is_writeback: write_flags.contains(WriteFlags::FUSE_WRITE_CACHE),
            clear_privileges: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            caller: caller(request),
        };
        self.serve_write(request, write, data, reply);
    }

    fn flush(
        &self,
        _request: &Request,
        _file: INodeNo,
        _handle: FileHandle,
        _lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        // The kernel treats ENOSYS as success and stops sending `flush`. There is nothing to do, because closing a file
        // does not make it durable.
        reply.error(Errno::ENOSYS);
    }

    fn release(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: FileHandle,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let _begun = begin_request!(self, request, "release", file);
        // Some kernels release the files that they have created, although they do not open others.
        if self.more_flags.noopen {
            return reply.ok();
        }
        if self.mappable.released(file.0, flags.0) {
            self.forget_blocks(file);
        }
        reply_empty(
            "release",
            self.filesystem.release(ino(file), Time::now()),
            reply,
        );
    }

    fn fsync(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let begun = begin_request!(self, request, "fsync", file);
        // An interrupted sync that ends a write fails with EIO. EINTR would tell the program that nothing was written,
        // and the program would append its data once more.
        let (kind, errno) = match handles::syncs_writes(self.handle(handle)) {
            true => (WaitKind::SyncOfWrite, Errno::EIO),
            false => (WaitKind::Sync, Errno::EINTR),
        };
        let reply = SharedReply::new(&self.waits, request, kind, reply, move |reply| {
            reply.error(errno)
        });
        self.syncer.sync(&self.filesystem, reply, begun.timer);
    }

    fn opendir(&self, request: &Request, file: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let _begun = begin_request!(self, request, "opendir", file);
        if self.more_flags.noopen {
            return reply.error(Errno::ENOSYS);
        }
        if !self.more_flags.nodiratime {
            self.note_access(file, flags);
        }
        match self.filesystem.opendir(ino(file)) {
            Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::empty()),
            Err(error) => reply.error(answer("opendir", &error)),
        }
    }

    fn readdir(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let _begun = begin_request!(self, request, "readdir", file);
        let outcome = self.list(file, handle, offset, false, &mut |line| {
            let entry = line.entry;
            let full = reply.add(
                INodeNo(entry.ino.0),
                entry.cookie,
                file_type(entry.kind),
                OsStr::from_bytes(&entry.name),
            );
            if full {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        match outcome {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(answer("readdir", &error)),
        }
    }

    fn readdirplus(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let _begun = begin_request!(self, request, "readdirplus", file);
        let mut listed = Vec::new();
        let outcome = self.list(file, handle, offset, true, &mut |line| {
            let entry = line.entry;
            // Only `.` and `..` come without attributes, and the kernel uses nothing but their number and type.
            let attributes = match &line.attributes {
                Some(attributes) => self.attr(attributes),
                None => fuser::FileAttr {
                    ino: INodeNo(entry.ino.0),
                    kind: file_type(entry.kind),
                    ..nothing()
                },
            };
            let full = reply.add(
                attributes.ino,
                entry.cookie,
                OsStr::from_bytes(&entry.name),
                &self.name_ttl(file),
                &attributes,
                GENERATION,
            );
            if full {
                ControlFlow::Break(())
            } else {
                listed.push((entry.ino, entry.kind));
                ControlFlow::Continue(())
            }
        });
        let count = |(file, kind)| self.count_lookup(file, kind);
        match outcome.and_then(|()| listed.into_iter().try_for_each(count)) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(answer("readdirplus", &error)),
        }
    }

    fn releasedir(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let _begun = begin_request!(self, request, "releasedir", file);
        self.filesystem.releasedir(handle.0);
        reply.ok();
    }

    fn fsyncdir(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let begun = begin_request!(self, request, "fsyncdir", file);
        let reply = self.interruptible(request, reply, ReplyEmpty::error);
        self.syncer.sync(&self.filesystem, reply, begun.timer);
    }

    fn statfs(&self, request: &Request, file: INodeNo, reply: ReplyStatfs) {
        let _begun = begin_request!(self, request, "statfs", file);
        reply_statfs(self.filesystem.statfs_of(ino(file)), reply);
    }

    fn setxattr(
        &self,
        request: &Request,
        file: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let _begun = begin_request!(self, request, "setxattr", file);
        if !self.kernel_checks.covers_xattr(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let mode = xattr_mode(flags);
        let ino = ino(file);
        let name = name.as_bytes();
        let caller = caller(request);
        let outcome = if is_acl(name) {
            let clear = setgid::must_clear(
                self.filesystem.getattr(ino).ok(),
                self.caller_ids.of(request),
            );
            self.filesystem.set_acl(ino, name, value, clear, caller)
        } else {
            self.filesystem.setxattr(ino, name, value, mode, caller)
        };
        reply_empty("setxattr", outcome, reply);
    }

    fn getxattr(
        &self,
        request: &Request,
        file: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let _begun = begin_request!(self, request, "getxattr", file);
        let value = match file == INodeNo::ROOT && name == MoreMountFlags::CACHE_OPTIONS_XATTR {
            true => Ok(self.more_flags.cache_options().into_bytes()),
            false => self.filesystem.getxattr(ino(file), name.as_bytes()),
        };
        reply_xattr("getxattr", value, size, reply);
    }

    fn listxattr(&self, request: &Request, file: INodeNo, size: u32, reply: ReplyXattr) {
        let _begun = begin_request!(self, request, "listxattr", file);
        let names = self.filesystem.listxattr(ino(file));
        let names = names.map(|names| readable_xattrs(names, self.caller_ids.of(request)));
        reply_xattr("listxattr", names, size, reply);
    }

    fn removexattr(&self, request: &Request, file: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _begun = begin_request!(self, request, "removexattr", file);
        if !self.kernel_checks.covers_xattr(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let caller = caller(request);
        let outcome = self
            .filesystem
            .removexattr(ino(file), name.as_bytes(), caller);
        reply_empty("removexattr", outcome, reply);
    }

    fn access(&self, _request: &Request, _file: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        // The kernel checks permissions itself (`default_permissions`).
        reply.error(Errno::ENOSYS);
    }

    fn bmap(&self, _request: &Request, _file: INodeNo, _block: u32, _index: u64, reply: ReplyBmap) {
        reply.error(Errno::ENOSYS);
    }

    fn ioctl(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        command: u32,
        input: &[u8],
        _output_bytes: u32,
        reply: ReplyIoctl,
    ) {
        let _begun = begin_request!(self, request, "ioctl", file);
        let asked = FlagsRequest::decode(command, input).filter(|_| self.kernel_checks.flags);
        let asked = match asked {
            Some(Ok(asked)) => asked,
            Some(Err(error)) => return reply.error(answer("ioctl", &error)),
            None => return reply.error(Errno::ENOTTY),
        };
        let filesystem = Arc::clone(&self.filesystem);
        let caller = caller(request);
        let run = move |reply: ReplyIoctl| match asked.run(&filesystem, ino(file), caller) {
            Ok(value) => reply.ioctl(0, &value),
            Err(error) => reply.error(answer("ioctl", &error)),
        };
        if !asked.protects() {
            return run(reply);
        }
        // The new flags forbid writes, so data stored through mappings must be written back first. The kernel sends
        // these writes to the worker threads, so no worker may wait here.
        let notifier = Arc::clone(&self.notifier);
        let span = Span::current();
        let reply = self.interruptible(request, reply, ReplyIoctl::error);
        let unfinished = self.workers.gate.drop_pages_later();
        self.runtime.spawn_blocking(move || {
            let _unfinished = unfinished;
            let _span = span.entered();
            if let Some(Err(error)) = notifier.get().map(|kernel| kernel.inval_inode(file, 0, 0)) {
                tracing::debug!(%error, "cannot write back the kernel's pages before protecting a file");
            }
            if let Some(reply) = reply.take() { run(reply); }
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let _begun = begin_request!(self, request, "fallocate", file);
        if let Err(error) = self.check_handle(handle) {
            return reply.error(answer("fallocate", &error));
        }
        let caller = self.resizer(request, file);
        let outcome =
            self.filesystem
                .fallocate(ino(file), offset, length, mode, caller.uid != 0, caller);
        reply_empty("fallocate", outcome, reply);
    }

    fn lseek(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let _begun = begin_request!(self, request, "lseek", file);
        if self.more_flags.writeback {
            // Only the kernel knows where a file ends. After ENOSYS, the kernel treats all of a file as data.
            return reply.error(Errno::ENOSYS);
        }
        let (offset, what) = match seek_target(offset, whence) {
            Ok(target) => target,
            Err(errno) => return reply.error(errno),
        };
        if !self.may_be_mapped(ino(file)) {
            return reply_offset(self.filesystem.seek(ino(file), offset, what), reply);
        }
        self.hole_seeker.seek(SeekRequest {
            file: ino(file),
            offset,
            what,
            reply: self.interruptible(request, reply, ReplyLseek::error),
            span: Span::current(),
            _unfinished: self.workers.gate.drop_pages_later(),
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        from: INodeNo,
        _from_handle: FileHandle,
        from_offset: u64,
        to: INodeNo,
        to_handle: FileHandle,
        to_offset: u64,
        length: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let _begun = begin_request!(self, request, "copy_file_range", to);
        if let Err(error) = self.check_handle(to_handle) {
            return reply.error(answer("copy_file_range", &error));
        }
        let set_id = self.sets_id(to);
        let caller = self.resizer(request, to);
        let clear = caller.uid != 0;
        let source = (ino(from), from_offset);
        let target = (ino(to), to_offset);
        let length = length.min(COPY_BYTES_MAX.into());
        match self
            .filesystem
            .copy_range(source, target, length, clear, caller)
        {
            Ok(copied) => {
                reply.written(u32::try_from(copied).expect("no more than was asked for"));
                if set_id && clear {
                    forget_attributes(&self.notifier, to);
                }
            }
            Err(error) => reply.error(answer("copy_file_range", &error)),
        }
    }
}
