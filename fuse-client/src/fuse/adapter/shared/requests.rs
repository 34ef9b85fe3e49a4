//! Handlers of the kernel's requests on a shared mount.

use super::directories::NodeId;
use super::entries::NameReply;
use super::{OPEN_FLAGS, OnInterrupt, SharedAdapter, ino};
use crate::fuse::adapter::answers::{reply_statfs, reply_xattr, reply_xattr_value};
use crate::fuse::adapter::flags::{self, FlagsRequest};
use crate::fuse::adapter::{COPY_BYTES_MAX, kernel, setgid};
use crate::fuse::caller_identity::{readable_xattrs, resolve_caller};
use crate::fuse::convert::{
    answer, birth_time, caller, creator, file_attr, file_type, rename_mode, seek_target,
    time_change, xattr_mode,
};
use crate::fuse::holes::reply_offset;
use crate::fuse::signals::WaitKind;
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, FopenFlags,
    INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyBmap, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr,
    Request, RequestId, StatxAttr, StatxMask, TimeOrNow, WriteFlags,
};
use futures::FutureExt;
use qsfs_fs::filesystem::{AttributeChange, CONTROL_XATTR, FileSystem, NewMode, is_acl};
use qsfs_fs::namespace::{Ino, NamespaceEntry, RenameMode};
use qsfs_shared::{Change, FileLock, LockFamily, NewFile, SharedError, WriteMode};
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

/// The number of directory entries that are read for one request. About as many fit into the kernel's usual buffer.
const ENTRIES_PER_REQUEST: usize = 128;
/// A call whose work must not stop halfway goes on when its program is interrupted.
const GOES_ON: OnInterrupt = OnInterrupt::Continue(WaitKind::Leader, Errno::EINTR);

fn bytes(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

/// Returns a lock of `fcntl`. `kind` is `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
fn range_lock(
    file: INodeNo,
    owner: LockOwner,
    (start, end): (u64, u64),
    kind: i32,
    pid: u32,
) -> FileLock {
    let exclusive = kind == libc::F_WRLCK;
    FileLock {
        ino: ino(file),
        family: LockFamily::Fcntl,
        owner: owner.0,
        start,
        end,
        exclusive,
        pid,
    }
}

impl SharedAdapter {
    fn change(&self, request: &Request, op: &'static str, change: Change, reply: ReplyEmpty) {
        let caller = caller(request);
        self.serve(request, op, reply)
            .done(async move |mount| mount.change(change, caller, None).await);
    }

    fn create_named(
        &self,
        request: &Request,
        op: &'static str,
        (parent, name): (INodeNo, &OsStr),
        (file, owner): (NewFile, Owner),
        reply: ReplyEntry,
    ) {
        let (reply, name) = (self.name_reply((parent, name), reply), bytes(name));
        self.serve(request, op, reply).run(
            async move |mount| {
                mount
                    .create((ino(parent), &name), file, creator(owner))
                    .await
            },
            NameReply::found,
        );
    }
}

impl Filesystem for SharedAdapter {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let more = InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        self.kernel_checks = kernel::negotiate(config, self.parts.allows_idmap, more);
        // Before Linux 6.5, an interrupted lookup drops the name too. This capability came with Linux 6.6.
        if !config
            .capabilities()
            .contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP)
        {
            self.harmful_errors = &[Errno::EIO, Errno::EINTR];
        }
        Ok(())
    }

    fn destroy(&self) {
        self.parts.ended.send_replace(true);
    }

    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        self.waits.interrupt(interrupted)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let reply = NameReply {
            harmful: self.harmful_errors,
            ..self.name_reply((parent, name), reply)
        };
        let name = bytes(name);
        self.serve(request, "lookup", reply).run(
            async move |mount| {
                mount
                    .lookup(ino(parent), &name)
                    .await?
                    .ok_or(SharedError::Refused(libc::ENOENT))
            },
            NameReply::found,
        );
    }

    fn forget(&self, _request: &Request, file: INodeNo, lookups: u64) {
        self.entries
            .directories
            .lock()
            .forget(NodeId(file.0), lookups);
        self.parts.opened.forget(file.0);
    }

    fn getattr(
        &self,
        request: &Request,
        file: INodeNo,
        _handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        self.serve(request, "getattr", reply).run(
            |_| self.attributes(request, file),
            |reply, (found, ttl)| reply.attr(&ttl, &file_attr(&found)),
        );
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
        self.serve(request, "statx", reply).run(
            |_| self.attributes(request, file),
            |reply, (found, ttl)| {
                let attributes = StatxAttr {
                    btime: birth_time(&found),
                    ..file_attr(&found).into()
                };
                reply.statx(&ttl, &attributes);
            },
        );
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
        _ctime: Option<SystemTime>,
        handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _clear_privileges: bool,
        reply: ReplyAttr,
    ) {
        let (atime, mtime) = (atime.map(time_change), mtime.map(time_change));
        let change = AttributeChange {
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
        };
        let caller = if size.is_some() {
            resolve_caller(request, self.parts.caller_ids)
        } else {
            caller(request)
        };
        // Only a truncation comes with the handle of a file. Other handles may be those of directories.
        let through = handle
            .filter(|_| size.is_some())
            .and_then(|handle| self.handles.get(handle).ok());
        let entries = Arc::clone(&self.entries);
        self.serve(request, "setattr", reply).run(
            async move |mount| {
                mount
                    .setattr((ino(file), change), caller, through.as_deref())
                    .await
            },
            move |reply, found| {
                reply.attr(
                    &entries.attribute_ttl(NodeId(file.0), &found),
                    &file_attr(&found),
                )
            },
        );
    }

    fn readlink(&self, request: &Request, file: INodeNo, reply: ReplyData) {
        self.serve(request, "readlink", reply).run(
            async move |mount| {
                mount
                    .inspect(|filesystem| filesystem.readlink(ino(file)))
                    .await
            },
            |reply, target| reply.data(&target),
        );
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
        let file = NewFile::Node {
            mode: NewMode { mode, umask },
            rdev,
        };
        self.create_named(request, "mknod", (parent, name), (file, owner), reply);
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
        let file = NewFile::Directory(NewMode { mode, umask });
        self.create_named(request, "mkdir", (parent, name), (file, owner), reply);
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
        let file = NewFile::Symlink(bytes(target.as_os_str()));
        self.create_named(request, "symlink", (parent, name), (file, owner), reply);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.change(
            request,
            "unlink",
            Change::Unlink {
                parent: ino(parent),
                name: bytes(name),
            },
            reply,
        );
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.change(
            request,
            "rmdir",
            Change::Rmdir {
                parent: ino(parent),
                name: bytes(name),
            },
            reply,
        );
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
        let Some((mode, whiteout)) = rename_mode(flags) else {
            return reply.error(Errno::EINVAL);
        };
        let (from, to) = (
            (ino(parent), bytes(name)),
            (ino(new_parent), bytes(new_name)),
        );
        let rename = Change::Rename {
            from,
            to,
            mode,
            whiteout,
        };
        let caller = whiteout_owner.map_or_else(|| caller(request), creator);
        let entries = Arc::clone(&self.entries);
        let place = |parent: INodeNo, name: &OsStr| (NodeId(parent.0), name.as_bytes().into());
        let (from, to) = (place(parent, name), place(new_parent, new_name));
        self.serve(request, "rename", reply).run(
            async move |mount| mount.change(rename, caller, None).await,
            move |reply, _| {
                entries
                    .directories
                    .lock()
                    .renamed(from, to, mode == RenameMode::Exchange);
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
        let reply = self.name_reply((parent, name), reply);
        let (name, caller) = (bytes(name), caller(request));
        self.serve(request, "link", reply).run(
            async move |mount| mount.link(ino(file), (ino(parent), &name), caller).await,
            NameReply::found,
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
        let handles = Arc::clone(&self.handles);
        self.serve(request, "open", reply).run(
            async move |mount| mount.open(ino(file), flags.0).await,
            move |reply, handle| reply.opened(handles.add(handle), OPEN_FLAGS),
        );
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
        let (name, mode) = (bytes(name), NewMode { mode, umask });
        self.entries
            .directories
            .lock()
            .clear(NodeId(parent.0), &name);
        self.serve(request, "create", reply).run(
            async move |mount| {
                mount
                    .create_open((ino(parent), &name), mode, flags, creator(owner))
                    .await
            },
            self.reply_created(),
        );
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        _flags: i32,
        _clear_privileges: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        self.serve(request, "tmpfile", reply).run(
            async move |mount| {
                mount
                    .create_unnamed(ino(parent), NewMode { mode, umask }, creator(owner))
                    .await
            },
            self.reply_created(),
        );
    }

    fn read(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Only a read of a program names an owner. Any other read fills the page cache for a mapping.
        let kind = match lock_owner {
            Some(_) => WaitKind::DirectRead,
            None => {
                self.parts.opened.insert(file.0);
                self.parts.workers.call_back();
                WaitKind::CachedRead
            }
        };
        let handle = self.handles.get(handle);
        self.serve(request, "read", reply)
            .on_interrupt(OnInterrupt::Cancel(kind))
            .run(
                async move |mount| mount.read(&*handle?, offset, size as usize).await,
                |reply, data| {
                    qsfs_metrics::transferred("fuse", "read", data.len());
                    reply.data(&data);
                },
            );
    }

    fn write(
        &self,
        request: &Request,
        _file: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let from_mapping = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let has = |flag| flags.0 & flag != 0 && !from_mapping;
        let mode = WriteMode {
            offset: (!has(libc::O_APPEND)).then_some(offset),
            clear_privileges: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            // The kernel adds no `fsync` to a write that bypasses the page cache.
            is_synchronous: has(libc::O_DSYNC) || self.flags.sync,
        };
        let on_interrupt = match (from_mapping, mode.is_synchronous) {
            (true, _) => OnInterrupt::Cancel(WaitKind::Writeback),
            // EINTR would tell the program that nothing was written.
            (false, true) => OnInterrupt::Continue(WaitKind::SyncOfWrite, Errno::EIO),
            (false, false) => OnInterrupt::Cancel(WaitKind::Write),
        };
        let (handle, data) = (self.handles.get(handle), data.to_vec());
        self.serve(request, "write", reply)
            .on_interrupt(on_interrupt)
            .run(
                async move |mount| {
                    let handle = handle?;
                    match from_mapping {
                        true => mount.write_back(&handle, mode, &data).await?,
                        false => mount.write(&handle, mode, &data).await?,
                    }
                    Ok(data.len())
                },
                |reply, bytes| {
                    qsfs_metrics::transferred("fuse", "write", bytes);
                    reply.written(u32::try_from(bytes).expect("a request is at most 1 MiB"));
                },
            );
    }

    fn flush(
        &self,
        request: &Request,
        _file: INodeNo,
        handle: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let handle = self.handles.get(handle);
        let serving = self.serve(request, "flush", reply).on_interrupt(GOES_ON);
        serving.done(async move |mount| mount.close(&*handle?, lock_owner.0).await);
    }

    fn release(
        &self,
        request: &Request,
        _file: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let _worker = self.parts.workers.begin(request.pid());
        let handle = self.handles.open.lock().remove(&handle.0);
        let mount = Arc::clone(&self.mount);
        let mut releasing = Box::pin(async move {
            if let Some(handle) = handle {
                mount.release(&handle).await;
            }
        });
        let _runtime = self.runtime.enter();
        if releasing.as_mut().now_or_never().is_none() {
            tokio::spawn(releasing);
        }
        // No program waits for this answer, but the kernel allows only a few such requests at a time.
        reply.ok();
    }

    fn fsync(
        &self,
        request: &Request,
        _file: INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let handle = self.handles.get(handle);
        self.serve(request, "fsync", reply)
            .done(async move |mount| mount.sync(&*handle?).await);
    }

    fn opendir(&self, request: &Request, file: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        self.serve(request, "opendir", reply).run(
            async move |mount| {
                mount
                    .inspect(|filesystem| filesystem.opendir(ino(file)))
                    .await
            },
            |reply, handle| reply.opened(FileHandle(handle), FopenFlags::empty()),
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
        let read = move |filesystem: &Arc<FileSystem>| {
            let mut entries = Vec::new();
            filesystem.readdir(ino(file), handle.0, offset, false, &mut |line| {
                entries.push(line.entry);
                match entries.len() < ENTRIES_PER_REQUEST {
                    true => ControlFlow::Continue(()),
                    false => ControlFlow::Break(()),
                }
            })?;
            Ok(entries)
        };
        self.serve(request, "readdir", reply).run(
            async move |mount| match offset {
                0 => mount.list(ino(file), read).await,
                _ => mount.inspect(read).await,
            },
            |mut reply, entries| {
                for NamespaceEntry {
                    name,
                    ino,
                    kind,
                    cookie,
                } in entries
                {
                    if reply.add(
                        INodeNo(ino.0),
                        cookie,
                        file_type(kind),
                        OsStr::from_bytes(&name),
                    ) {
                        break;
                    }
                }
                reply.ok();
            },
        );
    }

    fn releasedir(
        &self,
        _request: &Request,
        _file: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        if let Some(filesystem) = self.mount.filesystem() {
            filesystem.releasedir(handle.0);
        }
        reply.ok();
    }

    fn fsyncdir(
        &self,
        request: &Request,
        _file: INodeNo,
        _handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.serve(request, "fsyncdir", reply)
            .done(async |mount| mount.settle_answered().await);
    }

    fn statfs(&self, request: &Request, file: INodeNo, reply: ReplyStatfs) {
        // `df` must not wait for a mount that is cut off.
        let known = self
            .mount
            .filesystem()
            .map(|filesystem| filesystem.statfs_of(ino(file)));
        self.serve(request, "statfs", reply).run(
            async move |mount| match known {
                Some(known) => Ok(known),
                None => {
                    mount
                        .inspect(|filesystem| Ok(filesystem.statfs_of(ino(file))))
                        .await
                }
            },
            |reply, space| reply_statfs(space, reply),
        );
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
        if !self.kernel_checks.covers_xattr(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let (ino, name, value) = (ino(file), bytes(name), value.to_vec());
        let change = if is_acl(&name) {
            let found = self
                .mount
                .filesystem()
                .and_then(|filesystem| filesystem.getattr(ino).ok());
            let clear_setgid = setgid::must_clear(found, self.parts.caller_ids.of(request));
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
                mode: xattr_mode(flags),
            }
        };
        self.change(request, "setxattr", change, reply);
    }

    fn getxattr(
        &self,
        request: &Request,
        file: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        // As for its attributes, the root needs no read lease.
        if ino(file) == Ino::ROOT {
            if let Some(socket) = self
                .control_socket
                .as_ref()
                .filter(|_| name.as_bytes() == CONTROL_XATTR)
            {
                return reply_xattr_value(socket, size, reply);
            }
            if let Some(filesystem) = self.mount.filesystem() {
                return reply_xattr(
                    "getxattr",
                    filesystem.getxattr(Ino::ROOT, name.as_bytes()),
                    size,
                    reply,
                );
            }
        }
        let name = bytes(name);
        self.serve(request, "getxattr", reply).run(
            async move |mount| {
                mount
                    .inspect(|filesystem| filesystem.getxattr(ino(file), &name))
                    .await
            },
            move |reply, value| reply_xattr_value(&value, size, reply),
        );
    }

    fn listxattr(&self, request: &Request, file: INodeNo, size: u32, reply: ReplyXattr) {
        let pid = self.parts.caller_ids.of(request);
        self.serve(request, "listxattr", reply).run(
            async move |mount| {
                mount
                    .inspect(|filesystem| filesystem.listxattr(ino(file)))
                    .await
            },
            move |reply, names| reply_xattr_value(&readable_xattrs(names, pid), size, reply),
        );
    }

    fn removexattr(&self, request: &Request, file: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if !self.kernel_checks.covers_xattr(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.change(
            request,
            "removexattr",
            Change::RemoveXattr {
                ino: ino(file),
                name: bytes(name),
            },
            reply,
        );
    }

    fn access(&self, _request: &Request, _file: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        // The kernel checks permissions itself (`default_permissions`).
        reply.error(Errno::ENOSYS);
    }

    fn bmap(&self, _request: &Request, _file: INodeNo, _block: u32, _index: u64, reply: ReplyBmap) {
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
        kind: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let (handle, lock) = (
            self.handles.get(handle),
            range_lock(file, owner, (start, end), kind, pid),
        );
        self.serve(request, "getlk", reply).run(
            async move |mount| mount.test_lock(&*handle?, lock).await,
            move |reply, conflict| match conflict {
                Some(held) if held.exclusive => {
                    reply.locked(held.start, held.end, libc::F_WRLCK, held.pid)
                }
                Some(held) => reply.locked(held.start, held.end, libc::F_RDLCK, held.pid),
                None => reply.locked(start, end, libc::F_UNLCK, 0),
            },
        );
    }

    fn setlk(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        self.set_lock(
            request,
            handle,
            (range_lock(file, owner, (start, end), kind, pid), kind),
            waits,
            reply,
        );
    }

    fn flock(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        kind: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        // The lock belongs to the open file description, whose number is never used again.
        let owner = LockOwner(handle.0);
        let lock = FileLock {
            family: LockFamily::Flock,
            ..range_lock(file, owner, (0, u64::MAX), kind, pid)
        };
        self.set_lock(request, handle, (lock, kind), waits, reply);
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
        let asked = match FlagsRequest::decode(command, input).filter(|_| self.kernel_checks.flags)
        {
            Some(Ok(asked)) => asked,
            Some(Err(error)) => return reply.error(answer("ioctl", &error)),
            None => return reply.error(Errno::ENOTTY),
        };
        let (ino, caller) = (ino(file), caller(request));
        self.serve(request, "ioctl", reply).run(
            async move |mount| match asked {
                FlagsRequest::Get { extended } => {
                    Ok(flags::encode(mount.getattr(ino).await?.flags, extended))
                }
                FlagsRequest::Set { flags } => mount
                    .change(Change::SetFlags { ino, flags }, caller, None)
                    .await
                    .map(|_| Vec::new()),
            },
            |reply, value| reply.ioctl(0, &value),
        );
    }

    fn fallocate(
        &self,
        request: &Request,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        bytes: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let handle = self.handles.get(handle);
        let caller = resolve_caller(request, self.parts.caller_ids);
        let change = Change::Fallocate {
            ino: ino(file),
            offset,
            bytes,
            mode,
        };
        self.serve(request, "fallocate", reply)
            .done(async move |mount| mount.change(change, caller, Some(&*handle?)).await);
    }

    fn lseek(
        &self,
        request: &Request,
        _file: INodeNo,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let (offset, what) = match seek_target(offset, whence) {
            Ok(target) => target,
            Err(errno) => return reply.error(errno),
        };
        let handle = self.handles.get(handle);
        let is_mapped =
            |handle: &qsfs_shared::FileHandle| self.parts.opened.contains(handle.ino().0);
        let is_mapped = handle.as_deref().is_ok_and(is_mapped);
        self.serve(request, "lseek", reply).run(
            async move |mount| mount.seek(&*handle?, (offset, what), is_mapped).await,
            |reply, found| reply_offset(Ok(found), reply),
        );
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
        let handle = self.handles.get(to_handle);
        let caller = resolve_caller(request, self.parts.caller_ids);
        let bytes = length.min(COPY_BYTES_MAX.into());
        let copy = Change::Copy {
            from: (ino(from), from_offset),
            to: (ino(to), to_offset),
            bytes,
        };
        self.serve(request, "copy_file_range", reply).run(
            async move |mount| mount.change(copy, caller, Some(&*handle?)).await,
            |reply, copied| {
                reply.written(u32::try_from(copied).expect("no more than was asked for"))
            },
        );
    }
}
