//! A mount that is the only writer of its volume, or follows that writer.
//!
//! A writer has the volume for itself, so the kernel may cache names, attributes and pages without limit. On a follower
//! or standby, the kernel may cache for half a second, and the `invalidator` tells the kernel which pages the writer
//! has changed. The mount of a home caches as a writer while it writes, and takes its `promises` back before it
//! follows. The kernel keeps the locks itself.

mod answers;
mod handles;
mod known_inodes;
mod writes;

pub(in crate::fuse) use known_inodes::{KnownInodes, SavedKnownInodes};

use super::kernel::{self, KernelChecks};
use super::kind::{Listing, MountKind, Name, Opened, Position};
use super::serving::{Outcome, Serving};
use super::{Adapter, GENERATION};
use crate::fuse::convert::{answer, caller, file_type, ino, nothing, refusable_attr};
use crate::fuse::holes::{HoleSeeker, SeekRequest, WAITS_FOR_WRITEBACK, reply_offset};
use crate::fuse::invalidator::RemoteReads;
use crate::fuse::promises::Promise;
use crate::fuse::signals::WaitKind;
use crate::fuse::syncer::Syncer;
use crate::fuse::waits::SharedReply;
use crate::fuse::{AdapterParts, FOLLOWER_TTL, MoreMountFlags, MountFlags};
use answers::forget_attributes;
use fuser::{
    Errno, FileAttr, FileHandle, INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, ReplyData,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyWrite, WriteFlags,
};
use qsfs_fs::filesystem::{AttributeChange, Caller, FileSystem, FsError, NewMode, Seek};
use qsfs_fs::internal::ends_mark;
use qsfs_fs::namespace::{Attributes, Ino, RenameMode, Time};
use qsfs_shared::SharedError;
use qsfs_volume::internal::{UnsharedCalls, UnsharedFile};
use std::cell::RefCell;
use std::ffi::OsStr;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;
use tracing::Span;
use writes::WriteRequest;

/// A read of at least this size is usually read-ahead, and the kernel sends several such reads at once.
const LONG_READ_BYTES: u32 = 64 << 10;
/// The answer to opening with `noopen`. The kernel treats it as success, and stops sending the request.
const NOT_OPENED: SharedError = SharedError::Refused(libc::ENOSYS);

thread_local! {
    /// Buffer for reads that are answered by this worker thread.
    static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(in crate::fuse) struct Unshared {
    filesystem: Arc<FileSystem>,
    parts: AdapterParts,
    /// Whether this mount is the only one that ever changes the volume. If so, the kernel may cache everything.
    exclusive: bool,
    flags: MountFlags,
    more_flags: MoreMountFlags,
    pub(in crate::fuse) remote_reads: Arc<RemoteReads>,
    syncer: Syncer,
    hole_seeker: HoleSeeker,
    calls: UnsharedCalls,
}

impl Unshared {
    pub(in crate::fuse) fn new(
        filesystem: Arc<FileSystem>,
        (flags, more_flags): (MountFlags, MoreMountFlags),
        parts: AdapterParts,
    ) -> io::Result<Self> {
        Ok(Self {
            exclusive: filesystem.is_exclusive(),
            syncer: Syncer::default(),
            hole_seeker: HoleSeeker::start(Arc::clone(&filesystem), Arc::clone(&parts.notifier))?,
            calls: UnsharedCalls::new(Arc::clone(&filesystem)),
            remote_reads: Arc::default(),
            filesystem,
            parts,
            flags,
            more_flags,
        })
    }

    fn open_file(&self, file: INodeNo, handle: FileHandle) -> UnsharedFile {
        UnsharedFile {
            ino: ino(file),
            write_period: Some(handles::write_period(self.effective_handle(handle))),
        }
    }

    /// Returns the handler of the kernel's requests for this mount.
    pub(in crate::fuse) fn adapter(self: &Arc<Self>) -> impl fuser::Filesystem + use<> {
        Adapter::new(Arc::clone(self), self.parts.clone())
    }

    /// Returns the filesystem's handle of an open directory.
    fn listing_handle(&self, at: Position) -> Result<u64, FsError> {
        match self.more_flags.noopen {
            true => self.parts.known.listing(&self.filesystem, ino(at.file)),
            false => Ok(at.handle.0),
        }
    }
}

impl MountKind for Unshared {
    type Calls = UnsharedCalls;
    const WAIT: WaitKind = WaitKind::Sync;

    fn calls(&self) -> &UnsharedCalls {
        &self.calls
    }

    fn negotiate(&self, config: &mut KernelConfig) -> io::Result<KernelChecks> {
        // With `FUSE_AUTO_INVAL_DATA`, the new mtime after each write would make the kernel drop all pages of the file.
        let caching = match self.exclusive || self.parts.promises.is_some() {
            true => InitFlags::FUSE_CACHE_SYMLINKS | InitFlags::FUSE_EXPLICIT_INVAL_DATA,
            false => InitFlags::FUSE_AUTO_INVAL_DATA,
        };
        let mut more = caching | InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_READDIRPLUS_AUTO;
        more.set(InitFlags::FUSE_WRITEBACK_CACHE, self.more_flags.writeback);
        let checks = kernel::negotiate(config, self.parts.allows_idmap, more);
        // The check of flags shows the version of the kernel. Some older kernels write nothing back at `close`.
        let options = self.more_flags.cache_options();
        match options.is_empty() || (self.exclusive && checks.flags) {
            true => Ok(checks),
            false => Err(io::Error::other(format!(
                "-o {options} needs Linux 5.13 and the only writer of the volume"
            ))),
        }
    }

    fn ino(node: INodeNo) -> Ino {
        ino(node)
    }

    fn answer_name(&self, name: &Name, found: Option<Attributes>, reply: ReplyEntry) {
        let Name { parent, bytes } = name;
        match found {
            // The kernel must not cache the name of the hidden snapshot directory, because that name can change.
            Some(found) if found.ino.is_snapshot_list() => {
                reply.entry(&Duration::ZERO, &self.attr(&found), GENERATION)
            }
            Some(found) => match self.count_lookup(found.ino, found.kind()) {
                Ok(()) => {
                    self.note_existing(name);
                    let ttl = self.name_ttl(*parent, found.ino);
                    reply.entry(&ttl, &self.attr(&found), GENERATION);
                }
                Err(error) => reply.error(answer("lookup", &error)),
            },
            None => match self.missing_name_ttl(*parent, bytes) {
                Some(ttl) => reply.entry(&ttl, &nothing(), GENERATION),
                None => self.reply_removed(*parent, bytes, reply),
            },
        }
    }

    fn note_rename(&self, from: Name, to: Name, mode: RenameMode) {
        self.note_existing(&to);
        if let Some(promises) = &self.parts.promises {
            let mut promises = promises.lock();
            promises.note_moved_to(ino(to.parent));
            if mode == RenameMode::Exchange {
                promises.note_moved_to(ino(from.parent));
            }
        }
    }

    /// Only `noopen` needs the number of lookups. Without that option, the kernel opens the inode again if it needs the
    /// inode again.
    fn forget(&self, file: INodeNo, lookups: u64) {
        self.filesystem.store().note_request();
        if self.more_flags.noopen
            && !self
                .parts
                .known
                .forget(&self.filesystem, ino(file), lookups)
        {
            return;
        }
        let is_open = || self.filesystem.is_open(ino(file));
        self.parts.opened.forget(file.0, is_open);
        self.filesystem.forget(ino(file));
    }

    async fn attributes(&self, node: INodeNo, _thread: u32) -> Outcome<(Attributes, Duration)> {
        let found = self.filesystem.getattr(ino(node))?;
        Ok((found, self.attribute_ttl(node, &found)))
    }

    fn attribute_ttl(&self, node: INodeNo, _file: &Attributes) -> Duration {
        self.promise(Promise::Attributes(ino(node)))
            .unwrap_or(FOLLOWER_TTL)
    }

    fn created_ttl(&self, parent: INodeNo, file: &Attributes) -> Duration {
        self.name_ttl(parent, file.ino)
    }

    /// A file that may be written through a mapping or with `writeback` can have data that only the kernel knows, so it
    /// is shown with at least one block. Otherwise programs such as `tar --sparse` would take the whole file for a hole
    /// and not read it.
    fn attr(&self, attributes: &Attributes) -> FileAttr {
        self.filesystem.note_shown(attributes);
        let shown = self.filesystem.shown_attributes(*attributes);
        let is_refused = || self.filesystem.is_incomplete(shown.ino).unwrap_or(false);
        let mut attr = refusable_attr(&shown, is_refused);
        let may_have_data =
            || self.more_flags.writeback || (attr.size > 0 && self.may_be_mapped(attributes.ino));
        if attr.blocks == 0 && attributes.kind() == libc::S_IFREG && may_have_data() {
            attr.blocks = 1;
        }
        attr
    }

    /// With `writeback`, the kernel ignores later sizes. So an empty incomplete file that is accepted would keep the
    /// size that it was shown with, and would then have a zero byte.
    fn check_change(&self, file: INodeNo, change: AttributeChange) -> Outcome<()> {
        if self.more_flags.writeback && change.size.is_none() && ends_mark(change) {
            let found = self.filesystem.getattr(ino(file))?;
            if found.size == 0 && found.kind() == libc::S_IFREG {
                self.filesystem.check_whole(found.ino)?;
            }
        }
        Ok(())
    }

    fn note_cleared_privileges(&self, file: INodeNo) {
        forget_attributes(&self.parts.notifier, file);
    }

    fn root_xattr(&self, name: &[u8]) -> Option<Vec<u8>> {
        (name == MoreMountFlags::CACHE_OPTIONS_XATTR.as_bytes())
            .then(|| self.more_flags.cache_options().into_bytes())
    }

    async fn open(&self, file: INodeNo, flags: OpenFlags) -> Outcome<Opened> {
        if self.more_flags.noopen {
            return Err(NOT_OPENED);
        }
        self.filesystem.check_open(ino(file), flags.0)?;
        // The kernel appends at the size that it was shown, which is wrong for an empty incomplete file.
        if flags.0 & libc::O_APPEND != 0 && self.filesystem.getattr(ino(file))?.size == 0 {
            self.filesystem.check_whole(ino(file))?;
        }
        self.outlast_follower_sizes(flags).await?;
        let found = self.filesystem.open(ino(file))?;
        let is_tracked = self.parts.opened.insert(file.0);
        if self.parts.mappable.opened(file.0, flags.0) {
            self.forget_blocks(file);
        }
        self.note_access(file, flags);
        let caching = self.open_flags(&found, flags.0, is_tracked);
        Ok((self.new_handle(flags.0), caching))
    }

    async fn create(
        &self,
        name: Name,
        mode: NewMode,
        flags: i32,
        caller: Caller,
    ) -> Outcome<(Attributes, Opened)> {
        let made = match &name.bytes[..] {
            [] => self
                .filesystem
                .create_unnamed(ino(name.parent), mode, caller)?,
            bytes => self
                .filesystem
                .create(ino(name.parent), bytes, mode, caller)?,
        };
        self.note_existing(&name);
        self.parts.opened.insert(made.ino.0);
        if self.more_flags.noopen {
            self.parts.known.created(made.ino);
        } else {
            self.parts.mappable.opened(made.ino.0, flags);
        }
        Ok((
            made,
            (self.new_handle(flags), self.open_flags(&made, flags, true)),
        ))
    }

    fn opened(&self, file: INodeNo, handle: FileHandle) -> Outcome<Arc<UnsharedFile>> {
        Ok(self.open_file(file, handle).into())
    }

    fn read(
        &self,
        serving: Serving<'_, Self, ReplyData>,
        at: Position,
        size: u32,
        (flags, _): (OpenFlags, Option<LockOwner>),
    ) {
        let Serving {
            request,
            reply,
            timer,
            ..
        } = serving;
        let Position { file, offset, .. } = at;
        // Direct reads may be asynchronous, so several of them may arrive at once, like read-ahead.
        let direct = flags.0 & libc::O_DIRECT != 0;
        if size >= LONG_READ_BYTES || direct {
            self.parts.workers.call_back();
        }
        READ_BUFFER.with_borrow_mut(|buffer| {
            let size = size as usize;
            if buffer.len() < size {
                buffer.resize(size, 0);
            }
            // Without `noopen`, opening has checked that.
            let whole = match self.more_flags.noopen {
                true => self.filesystem.check_whole(ino(file)),
                false => Ok(()),
            };
            let outcome =
                whole.and_then(|()| self.filesystem.read(ino(file), offset, &mut buffer[..size]));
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
                    let wait = self.parts.waits.begin(request, kind);
                    let buffer = match read.as_one_fetch() {
                        Some(_) => Vec::new(),
                        None => std::mem::take(buffer),
                    };
                    self.read_remote((file, offset), buffer, read, wait, (reply, timer));
                }
                Err(error) => reply.error(answer("read", &error)),
            }
        });
    }

    fn write(
        &self,
        serving: Serving<'_, Self, ReplyWrite>,
        at: Position,
        data: &[u8],
        (flags, write_flags): (OpenFlags, WriteFlags),
    ) {
        let Serving {
            request,
            reply,
            timer,
            ..
        } = serving;
        let Position {
            file,
            handle,
            offset,
        } = at;
        let write = WriteRequest {
            opened: self.open_file(file, handle),
            _timer: timer,
            gate: Arc::clone(&self.parts.workers.gate),
            filesystem: Arc::clone(&self.filesystem),
            notifier: Arc::clone(&self.parts.notifier),
            file,
            offset,
            runtime: self.parts.runtime.clone(),
            is_writeback: write_flags.contains(WriteFlags::FUSE_WRITE_CACHE),
            clear_privileges: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            caller: caller(
                request,
                qsfs_shared::internal::VolumeCalls::now(self.calls()),
            ),
        };
        // The parts of a direct write come in any order.
        if flags.0 & (libc::O_APPEND | libc::O_DIRECT) == libc::O_APPEND
            && !write.is_writeback
            && self.filesystem.write_period() == Some(handles::write_period(handle))
            && self.is_outdated_end(file, offset)
        {
            return write.refuse(data.len(), Errno::ESTALE, reply);
        }
        self.serve_write(request, write, data, reply);
    }

    fn seek(&self, serving: Serving<'_, Self, ReplyLseek>, from: Position, what: Seek) {
        let (file, offset) = (ino(from.file), from.offset);
        if self.more_flags.writeback {
            // Only the kernel knows where a file ends. After ENOSYS, the kernel treats all of a file as data.
            return serving.reply.error(Errno::ENOSYS);
        }
        if !self.may_be_mapped(file) {
            return reply_offset(self.filesystem.seek(file, offset, what), serving.reply);
        }
        if !WAITS_FOR_WRITEBACK.is_reached() {
            let found = self.filesystem.seek_without_holes(file, offset, what);
            return reply_offset(found, serving.reply);
        }
        let waits = &self.parts.waits;
        let refuse = |reply: ReplyLseek| reply.error(Errno::EINTR);
        self.hole_seeker.seek(SeekRequest {
            file,
            offset,
            what,
            reply: SharedReply::new(
                waits,
                serving.request,
                WaitKind::Sync,
                serving.reply,
                refuse,
            ),
            span: Span::current(),
            _unfinished: self.parts.workers.gate.drop_pages_later(),
        });
    }

    /// The kernel sends these writes to the worker threads, so no worker may wait for them.
    async fn write_back(&self, file: INodeNo) {
        let notifier = Arc::clone(&self.parts.notifier);
        let unfinished = self.parts.workers.gate.drop_pages_later();
        let dropping = self.parts.runtime.spawn_blocking(move || {
            let _unfinished = unfinished;
            notifier.get().map(|kernel| kernel.inval_inode(file, 0, 0))
        });
        if let Ok(Some(Err(error))) = dropping.await {
            tracing::debug!(%error, "cannot write back the kernel's pages before protecting a file");
        }
    }

    fn sync(
        &self,
        serving: Serving<'_, Self, ReplyEmpty>,
        _file: INodeNo,
        handle: Option<FileHandle>,
    ) {
        // An interrupted sync that ends a write fails with EIO. EINTR would tell the program that nothing was written,
        // and the program would append its data once more.
        let (kind, errno) = match handle
            .is_some_and(|handle| handles::syncs_writes(self.effective_handle(handle)))
        {
            true => (WaitKind::SyncOfWrite, Errno::EIO),
            false => (WaitKind::Sync, Errno::EINTR),
        };
        let reply = SharedReply::new(
            &self.parts.waits,
            serving.request,
            kind,
            serving.reply,
            move |reply| reply.error(errno),
        );
        self.syncer.sync(&self.filesystem, reply, serving.timer);
    }

    fn release(&self, file: INodeNo, _handle: FileHandle, flags: OpenFlags) -> Result<(), FsError> {
        // Some kernels release the files that they have created, although they do not open others.
        if self.more_flags.noopen {
            return Ok(());
        }
        if self.parts.mappable.released(file.0, flags.0) {
            self.forget_blocks(file);
        }
        self.filesystem.release(ino(file), Time::now())
    }

    async fn open_listing(&self, directory: INodeNo, flags: OpenFlags) -> Outcome<u64> {
        if self.more_flags.noopen {
            return Err(NOT_OPENED);
        }
        if !self.more_flags.nodiratime {
            self.note_access(directory, flags);
        }
        Ok(self.filesystem.opendir(ino(directory))?)
    }

    async fn listing(&self, at: Position) -> Outcome<Listing> {
        Ok((Arc::clone(&self.filesystem), self.listing_handle(at)?))
    }

    fn close_listing(&self, handle: FileHandle) {
        self.filesystem.releasedir(handle.0);
    }

    fn list_with_attributes(&self, serving: Serving<'_, Self, ReplyDirectoryPlus>, at: Position) {
        let mut reply = serving.reply;
        let mut listed = Vec::new();
        let outcome = self.listing_handle(at).and_then(|listing| {
            self.filesystem
                .readdir(ino(at.file), listing, at.offset, true, &mut |line| {
                    let entry = line.entry;
                    // Only `.` and `..` come without attributes, and the kernel uses nothing but their number and type.
                    let attributes = match &line.attributes {
                        Some(attributes) => self.attr(attributes),
                        None => FileAttr {
                            ino: INodeNo(entry.ino.0),
                            kind: file_type(entry.kind),
                            ..nothing()
                        },
                    };
                    let ttl = match line.attributes {
                        Some(_) => self.name_ttl(at.file, entry.ino),
                        None => Duration::ZERO,
                    };
                    let full = reply.add(
                        entry.cookie,
                        OsStr::from_bytes(&entry.name),
                        &ttl,
                        &attributes,
                        GENERATION,
                    );
                    if full {
                        ControlFlow::Break(())
                    } else {
                        listed.push((entry.ino, entry.kind));
                        ControlFlow::Continue(())
                    }
                })
        });
        let count = |(file, kind)| self.count_lookup(file, kind);
        let outcome = super::answers::defer_incomplete(outcome, !listed.is_empty());
        match outcome.and_then(|()| listed.into_iter().try_for_each(count)) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(answer("readdirplus", &error)),
        }
    }
}
