//! Handlers of the kernel's requests. They call the volume through [`VolumeCalls`], and leave to a [`MountKind`] what
//! differs between an unshared and a shared mount.

mod answers;
mod flags;
mod kernel;
mod kind;
mod serving;
mod setgid;
mod shared;
mod unshared;

pub(super) use shared::{LocalProcesses, SavedShared, Shared};
pub(super) use unshared::{KnownInodes, SavedKnownInodes, Unshared};

use super::AdapterParts;
use super::caller_identity::{readable_xattrs, resolve_caller};
use super::connection::KernelOffer;
use super::convert::{
    answer, birth_time, caller, creator, new_mode, node_mode, rename_mode, seek_target,
    time_change, xattr_mode,
};
use flags::FlagsRequest;
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem,
    FopenFlags, Forget, Generation, INodeNo, IoctlFlags, KernelConfig, LockOwner, LockType, Mode,
    OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyBmap, ReplyCopyFileRange, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, SetAttr, StatxAttr, StatxMask, Whence, WriteFlags, XattrFlags,
};
use kernel::KernelChecks;
use kind::{LockRequest, LookupReply, MountKind, Name, Position};
use qsfs_fs::filesystem::{AttributeChange, Caller, FileSystem, NewMode, is_acl};
use qsfs_fs::namespace::{Attributes, Ino, Time};
use qsfs_shared::internal::{Pending, Subject, VolumeCalls};
use qsfs_shared::{Change, FileLock, LockFamily, NewFile};
use serving::{Outcome, Serving, operation};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

/// Maximum number of bytes that one request copies: the largest multiple of 64 KiB, and so of every page size, that
/// fits into the 32-bit answer of older kernels.
const COPY_BYTES_MAX: u32 = u32::MAX - 0xffff;
/// The generation of every inode. It can be constant because inode numbers are never reused.
const GENERATION: Generation = Generation(0);

/// Implements FUSE for a kind of mount.
struct Adapter<K> {
    kind: Arc<K>,
    parts: AdapterParts,
    kernel_checks: KernelChecks,
}

impl<K: MountKind> Adapter<K> {
    fn new(kind: Arc<K>, parts: AdapterParts) -> Self {
        Self {
            kind,
            parts,
            kernel_checks: KernelChecks::default(),
        }
    }

    fn forget_node(&self, node: INodeNo, lookups: u64) {
        let _timer = operation!("forget").durations.start_timer();
        self.kind.forget(node, lookups);
    }

    /// Returns the attributes of a file without waiting for other machines.
    fn known_attributes(&self, file: INodeNo) -> Option<Attributes> {
        FileSystem::getattr(
            &*self.kind.calls().filesystem_of(K::ino(file))?,
            K::ino(file),
        )
        .ok()
    }

    /// Whether the file may have the set-user-id or set-group-id bit.
    fn may_set_id(&self, file: INodeNo) -> bool {
        self.known_attributes(file)
            .is_none_or(|file| file.mode & (libc::S_ISUID | libc::S_ISGID) != 0)
    }

    fn caller(&self, request: &Request) -> Caller {
        caller(request, self.kind.calls().now())
    }

    /// Returns the caller of a request that changes a file's size. Such a change clears the set-user-id and
    /// set-group-id bits unless the caller is root. So if the file has one of these bits, a caller whom the kernel did
    /// not identify is looked up in `/proc`.
    fn resizer(&self, request: &Request, file: INodeNo) -> Caller {
        match self.may_set_id(file) {
            true => resolve_caller(request, self.caller(request), self.parts.caller_ids),
            false => self.caller(request),
        }
    }

    fn set_lock(
        &self,
        request: &Request,
        file: INodeNo,
        asked: LockRequest,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let op = match asked.kind {
            LockType::Unlock => operation!("unlock"),
            _ => operation!("lock"),
        };
        self.kind
            .set_lock(self.serve(request, op, file, reply), asked, waits);
    }
}

fn bytes(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

/// Returns the filesystem, even if it may be outdated. This waits only while a shared mount has none.
async fn readable_at_once(calls: &impl VolumeCalls) -> Outcome<Arc<FileSystem>> {
    match calls.filesystem() {
        Some(filesystem) => Ok(filesystem),
        None => calls.readable(None).await,
    }
}

/// Returns the filesystem for a read of an inode that need not wait for the changes of other machines.
fn readable_for(calls: &impl VolumeCalls, ino: Ino) -> impl Pending<Arc<FileSystem>> {
    calls.readable(Some(Subject::Owner(ino)))
}

fn make_change<K: MountKind>(serving: Serving<'_, K, ReplyEmpty>, change: Change) {
    let caller = serving.adapter.caller(serving.request);
    serving.done(async move |kind| kind.calls().change(change, caller, None).await);
}

fn create_named<K: MountKind>(
    serving: Serving<'_, K, ReplyEntry>,
    name: Name,
    file: NewFile,
    owner: Owner,
) {
    serving.run(
        async move |kind| {
            let place = (K::ino(name.parent), &name.bytes[..]);
            Ok((
                kind.calls()
                    .create(place, file, creator(owner, kind.calls().now()))
                    .await?,
                name,
            ))
        },
        |kind, reply, (file, name)| kind.answer_name(&name, Some(file), reply),
    );
}

fn create_open<K: MountKind>(
    serving: Serving<'_, K, ReplyCreate>,
    name: Name,
    (mode, flags): (NewMode, i32),
    owner: Owner,
) {
    let parent = name.parent;
    serving.run(
        async move |kind| {
            kind.create(name, mode, flags, creator(owner, kind.calls().now()))
                .await
        },
        move |kind, reply, (file, (handle, flags))| {
            let ttl = kind.created_ttl(parent, &file);
            reply.created(&ttl, &kind.attr(&file), GENERATION, handle, flags);
        },
    );
}

/// Returns the request for a lock of `fcntl`.
fn range_lock<K: MountKind>(
    (file, handle): (INodeNo, FileHandle),
    owner: LockOwner,
    (start, end): (u64, u64),
    kind: LockType,
    pid: u32,
) -> LockRequest {
    let lock = FileLock {
        ino: K::ino(file),
        family: LockFamily::Fcntl,
        owner: owner.0,
        start,
        end,
        exclusive: kind == LockType::Write,
        pid,
    };
    LockRequest { handle, lock, kind }
}

impl<K: MountKind> Filesystem for Adapter<K> {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let _ = self.parts.offer.set(KernelOffer::of(config));
        self.kernel_checks = self.kind.negotiate(config)?;
        Ok(())
    }

    fn destroy(&self) {
        self.parts.ended.send_replace(true);
    }

    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        self.parts.waits.interrupt(interrupted)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = Name::new(parent, name);
        let (kind, bytes) = (Arc::clone(&self.kind), name.bytes.clone());
        let reply = LookupReply { kind, name, reply };
        self.serve(request, operation!("lookup"), parent, reply)
            .run(
                async move |kind| kind.calls().lookup(K::ino(parent), &bytes).await,
                |kind, asked, found| kind.answer_name(&asked.name, found, asked.reply),
            );
    }

    fn forget(&self, _request: &Request, file: INodeNo, lookups: u64) {
        self.forget_node(file, lookups);
        self.parts.workers.poll();
    }

    fn batch_forget(&self, _request: &Request, files: &[Forget]) {
        for file in files {
            self.forget_node(file.ino(), file.nlookup());
        }
        self.parts.workers.poll();
    }

    fn getattr(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let thread = self.parts.caller_ids.of(request);
        self.serve(request, operation!("getattr"), file, reply).run(
            async move |kind| kind.attributes(file, thread).await,
            |kind, reply, (found, ttl)| reply.attr(&ttl, &kind.attr(&found)),
        );
    }

    fn statx(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        let thread = self.parts.caller_ids.of(request);
        self.serve(request, operation!("statx"), file, reply).run(
            async move |kind| kind.attributes(file, thread).await,
            |kind, reply, (found, ttl)| {
                let attributes = StatxAttr {
                    btime: birth_time(&found),
                    ..kind.attr(&found).into()
                };
                reply.statx(&ttl, &attributes);
            },
        );
    }

    fn setattr(
        &self,
        request: &Request,
        file: INodeNo,
        wanted: SetAttr,
        handle: Option<FileHandle>,
        _clear_privileges: bool,
        reply: ReplyAttr,
    ) {
        let size = wanted.size;
        let change = AttributeChange {
            mode: wanted.mode.map(|mode| mode.bits().into()),
            uid: wanted.uid,
            gid: wanted.gid,
            size,
            atime: wanted.atime.map(time_change),
            mtime: wanted.mtime.map(time_change),
        };
        let mut caller = match size {
            Some(_) => self.resizer(request, file),
            None => self.caller(request),
        };
        // With `writeback`, the kernel chooses the ctime. Programs must find the same time after the next mount.
        caller.now = wanted.ctime.map_or(caller.now, Time::from);
        // Only a truncation comes with the handle of a file. Other handles may be those of directories.
        let through = size
            .and(handle)
            .and_then(|handle| self.kind.opened(file, handle).ok());
        self.serve(request, operation!("setattr"), file, reply).run(
            async move |kind| {
                kind.check_change(file, change)?;
                kind.calls()
                    .setattr((K::ino(file), change), caller, through.as_deref())
                    .await
            },
            move |kind, reply, found| {
                reply.attr(&kind.attribute_ttl(file, &found), &kind.attr(&found))
            },
        );
    }

    fn readlink(&self, request: &Request, file: INodeNo, reply: ReplyData) {
        self.serve(request, operation!("readlink"), file, reply)
            .run(
                async move |kind| {
                    Ok(readable_for(kind.calls(), K::ino(file))
                        .await?
                        .readlink(K::ino(file))?)
                },
                |_, reply, target| reply.data(&target),
            );
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _security: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let mode = node_mode(kind, mode, umask);
        let serving = self.serve(request, operation!("mknod"), parent, reply);
        create_named(
            serving,
            Name::new(parent, name),
            NewFile::Node { mode, rdev },
            owner,
        );
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _security: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let file = NewFile::Directory(new_mode(mode, umask));
        let serving = self.serve(request, operation!("mkdir"), parent, reply);
        create_named(serving, Name::new(parent, name), file, owner);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _security: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let file = NewFile::Symlink(bytes(target.as_os_str()));
        let serving = self.serve(request, operation!("symlink"), parent, reply);
        create_named(serving, Name::new(parent, name), file, owner);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let serving = self.serve(request, operation!("unlink"), parent, reply);
        let (parent, name) = (K::ino(parent), bytes(name));
        make_change(serving, Change::Unlink { parent, name });
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let serving = self.serve(request, operation!("rmdir"), parent, reply);
        let (parent, name) = (K::ino(parent), bytes(name));
        make_change(serving, Change::Rmdir { parent, name });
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
        let serving = self.serve(request, operation!("rename"), parent, reply);
        let Some((mode, whiteout)) = rename_mode(flags) else {
            return serving.reply.error(Errno::EINVAL);
        };
        let rename = Change::Rename {
            from: (K::ino(parent), bytes(name)),
            to: (K::ino(new_parent), bytes(new_name)),
            mode,
            whiteout,
        };
        let caller = whiteout_owner.map_or_else(
            || self.caller(request),
            |owner| creator(owner, self.kind.calls().now()),
        );
        let (from, to) = (Name::new(parent, name), Name::new(new_parent, new_name));
        serving.run(
            async move |kind| kind.calls().change(rename, caller, None).await,
            move |kind, reply, _| {
                kind.note_rename(from, to, mode);
                reply.ok();
            },
        );
    }

    fn link(
        &self,
        request: &Request,
        file: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let (name, caller) = (Name::new(parent, name), self.caller(request));
        self.serve(request, operation!("link"), file, reply).run(
            async move |kind| {
                let place = (K::ino(parent), &name.bytes[..]);
                Ok((kind.calls().link(K::ino(file), place, caller).await?, name))
            },
            |kind, reply, (file, name)| kind.answer_name(&name, Some(file), reply),
        );
    }

    fn open(
        &self,
        request: &Request,
        file: INodeNo,
        flags: OpenFlags,
        _clear_privileges: bool,
        reply: ReplyOpen,
    ) {
        self.serve(request, operation!("open"), file, reply).run(
            async move |kind| kind.open(file, flags).await,
            |_, reply, (handle, flags)| reply.opened(handle, flags),
        );
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _clear_privileges: bool,
        owner: Owner,
        _security: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let serving = self.serve(request, operation!("create"), parent, reply);
        create_open(
            serving,
            Name::new(parent, name),
            (new_mode(mode, umask), flags.0),
            owner,
        );
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _clear_privileges: bool,
        owner: Owner,
        _security: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        // The kernel itself refuses to link a file that was opened with `O_EXCL`.
        let serving = self.serve(request, operation!("tmpfile"), parent, reply);
        create_open(
            serving,
            Name::new(parent, OsStr::new("")),
            (new_mode(mode, umask), flags.0),
            owner,
        );
    }

    fn read(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let at = Position {
            file,
            handle,
            offset,
        };
        let serving = self.serve(request, operation!("read"), file, reply);
        self.kind.read(
            serving.with_range(offset, size as usize),
            at,
            size,
            (flags, lock_owner),
        );
    }

    fn write(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let at = Position {
            file,
            handle,
            offset,
        };
        let serving = self.serve(request, operation!("write"), file, reply);
        self.kind.write(
            serving.with_range(offset, data.len()),
            at,
            data,
            (flags, write_flags),
        );
    }

    fn flush(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let serving = self.serve(request, operation!("flush"), file, reply);
        self.kind.flush(serving, handle, lock_owner);
    }

    fn release(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let serving = self.serve(request, operation!("release"), file, reply);
        match self.kind.release(file, handle, flags) {
            Ok(()) => serving.reply.ok(),
            Err(error) => serving.reply.error(answer("release", &error)),
        }
    }

    fn fsync(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let serving = self.serve(request, operation!("fsync"), file, reply);
        self.kind.sync(serving, file, Some(handle));
    }

    fn opendir(&self, request: &Request, file: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        self.serve(request, operation!("opendir"), file, reply).run(
            async move |kind| kind.open_listing(file, flags).await,
            |_, reply, handle| reply.opened(FileHandle(handle), FopenFlags::empty()),
        );
    }

    fn readdir(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let at = Position {
            file,
            handle,
            offset,
        };
        self.serve(request, operation!("readdir"), file, reply).run(
            async move |kind| kind.listing(at).await,
            move |_, reply, listing| answers::reply_listing(&listing, K::ino(file), offset, reply),
        );
    }

    fn readdirplus(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let at = Position {
            file,
            handle,
            offset,
        };
        let serving = self.serve(request, operation!("readdirplus"), file, reply);
        self.kind.list_with_attributes(serving, at);
    }

    fn releasedir(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let serving = self.serve(request, operation!("releasedir"), file, reply);
        self.kind.close_listing(handle);
        serving.reply.ok();
    }

    fn fsyncdir(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let serving = self.serve(request, operation!("fsyncdir"), file, reply);
        self.kind.sync(serving, file, None);
    }

    fn statfs(&self, request: &Request, file: INodeNo, reply: ReplyStatfs) {
        // `df` must not wait for a mount that is cut off.
        self.serve(request, operation!("statfs"), file, reply).run(
            async move |kind| {
                Ok(readable_at_once(kind.calls())
                    .await?
                    .statfs_of(K::ino(file)))
            },
            |_, reply, space| answers::reply_statfs(space, reply),
        );
    }

    fn setxattr(
        &self,
        request: &Request,
        file: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _clear_setgid: bool,
        reply: ReplyEmpty,
    ) {
        let serving = self.serve(request, operation!("setxattr"), file, reply);
        if !self.kernel_checks.covers_xattr(name) {
            return serving.reply.error(Errno::EOPNOTSUPP);
        }
        let (ino, name, value) = (K::ino(file), bytes(name), value.to_vec());
        // The filesystem records who sets this attribute.
        let caller = match name == qsfs_fs::internal::OBJECT_XATTR.as_bytes() {
            true => resolve_caller(request, self.caller(request), self.parts.caller_ids),
            false => self.caller(request),
        };
        let change = if is_acl(&name) {
            let thread = self.parts.caller_ids.of(request);
            let clear_setgid = setgid::must_clear(self.known_attributes(file), thread);
            Change::SetAcl {
                ino,
                name,
                value,
                clear_setgid,
            }
        } else {
            Change::SetXattr {
                ino,
                name,
                value,
                mode: xattr_mode(flags.bits()),
            }
        };
        serving.done(async move |kind| kind.calls().change(change, caller, None).await);
    }

    fn getxattr(
        &self,
        request: &Request,
        file: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let (ino, name) = (K::ino(file), bytes(name));
        let read = async move |kind: Arc<K>| {
            // As for its attributes, the root must answer on a mount that is cut off.
            let filesystem = match ino {
                Ino::ROOT if let Some(value) = kind.root_xattr(&name) => return Ok(value),
                Ino::ROOT => readable_at_once(kind.calls()).await?,
                _ => readable_for(kind.calls(), ino).await?,
            };
            Ok(filesystem.getxattr(ino, &name)?)
        };
        self.serve(request, operation!("getxattr"), file, reply)
            .run(read, move |_, reply, value| {
                answers::reply_xattr(&value, size, reply)
            });
    }

    fn listxattr(&self, request: &Request, file: INodeNo, size: u32, reply: ReplyXattr) {
        let thread = self.parts.caller_ids.of(request);
        self.serve(request, operation!("listxattr"), file, reply)
            .run(
                async move |kind| {
                    Ok(readable_for(kind.calls(), K::ino(file))
                        .await?
                        .listxattr(K::ino(file))?)
                },
                move |_, reply, names| {
                    answers::reply_xattr(&readable_xattrs(names, thread), size, reply)
                },
            );
    }

    fn removexattr(&self, request: &Request, file: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let serving = self.serve(request, operation!("removexattr"), file, reply);
        if !self.kernel_checks.covers_xattr(name) {
            return serving.reply.error(Errno::EOPNOTSUPP);
        }
        let (ino, name) = (K::ino(file), bytes(name));
        make_change(serving, Change::RemoveXattr { ino, name });
    }

    fn access(&self, _request: &Request, _file: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        // The kernel checks permissions itself (`default_permissions`).
        reply.error(Errno::ENOSYS);
    }

    fn bmap(&self, _request: &Request, _file: INodeNo, _block: u32, _index: u64, reply: ReplyBmap) {
        reply.error(Errno::ENOSYS);
    }

    fn poll(
        &self,
        _request: &Request,
        _file: INodeNo,
        _handle: FileHandle,
        _events: fuser::PollEvents,
        _notifier: Option<fuser::PollNotifier>,
        reply: fuser::ReplyPoll,
    ) {
        // The kernel then takes every file for ready, and does not ask again.
        reply.error(Errno::ENOSYS);
    }

    fn getlk(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let asked = range_lock::<K>((file, handle), owner, (start, end), kind, 0);
        let serving = self.serve(request, operation!("getlk"), file, reply);
        self.kind.test_lock(serving, asked);
    }

    fn setlk(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let asked = range_lock::<K>((file, handle), owner, (start, end), kind, pid);
        self.set_lock(request, file, asked, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        // The lock belongs to the open file description, whose number is never used again.
        let mut asked = range_lock::<K>(
            (file, handle),
            LockOwner(handle.0),
            (0, u64::MAX),
            kind,
            pid,
        );
        asked.lock.family = LockFamily::Flock;
        self.set_lock(request, file, asked, waits, reply);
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
        let serving = self.serve(request, operation!("ioctl"), file, reply);
        let asked = match FlagsRequest::decode(command, input).filter(|_| self.kernel_checks.flags)
        {
            Some(Ok(asked)) => asked,
            Some(Err(error)) => return serving.reply.error(answer("ioctl", &error)),
            None => return serving.reply.error(Errno::ENOTTY),
        };
        let caller = self.caller(request);
        serving.run(
            async move |kind| asked.run(&*kind, file, caller).await,
            |_, reply, value| reply.ioctl(0, &value),
        );
    }

    fn fallocate(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let (through, caller) = (self.kind.opened(file, handle), self.resizer(request, file));
        let change = Change::Fallocate {
            ino: K::ino(file),
            offset,
            bytes: length,
            mode: mode.bits(),
        };
        self.serve(request, operation!("fallocate"), file, reply)
            .done(async move |kind| kind.calls().change(change, caller, Some(&*through?)).await);
    }

    fn lseek(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let serving = self.serve(request, operation!("lseek"), file, reply);
        let at = Position {
            file,
            handle,
            offset,
        };
        self.kind.seek(serving, at, seek_target(whence));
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
        reply: ReplyCopyFileRange,
    ) {
        let (through, caller) = (self.kind.opened(to, to_handle), self.resizer(request, to));
        let clears_privileges = caller.uid != 0 && self.may_set_id(to);
        let copy = Change::Copy {
            from: (K::ino(from), from_offset),
            to: (K::ino(to), to_offset),
            bytes: length.min(COPY_BYTES_MAX.into()),
        };
        self.serve(request, operation!("copy_file_range"), to, reply)
            .run(
                async move |kind| kind.calls().change(copy, caller, Some(&*through?)).await,
                move |kind, reply, copied| {
                    reply.copied(copied);
                    if clears_privileges {
                        kind.note_cleared_privileges(to);
                    }
                },
            );
    }
}
