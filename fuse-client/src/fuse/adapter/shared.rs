//! A mount of a volume that other machines write too.
//!
//! They change the volume at any time, and the kernel cannot be told in time. So the kernel caches no names, no
//! attributes of files and no contents, except the pages of mappings. The replica answers instead, without the network.
//! Locks are passed on too. Only with `leader_async` and `write_behind` is more cached; see [`entries`].

mod directories;
mod entries;
mod listings;
mod locks;
mod processes;
mod suspension;

pub(in crate::fuse) use processes::LocalProcesses;
pub(in crate::fuse) use suspension::SavedShared;

use super::Adapter;
use super::kernel::{self, KernelChecks};
use super::kind::{Listing, LockRequest, MountKind, Name, Opened, Position};
use super::serving::{OnInterrupt, Outcome, Serving};
use crate::fuse::convert::refusable_attr;
use crate::fuse::holes::reply_offset;
use crate::fuse::invalidator::drop_pages;
use crate::fuse::signals::WaitKind;
use crate::fuse::{AdapterParts, FOLLOWER_TTL, MountFlags};
use directories::{Directories, NodeId};
use fuser::{
    Errno, FileAttr, FopenFlags, INodeNo, InitFlags, KernelConfig, LockOwner, LockType, OpenFlags,
    ReplyData, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyWrite, WriteFlags,
};
use futures::FutureExt;
use listings::Listings;
use locks::{AskedLock, LockRequests};
use parking_lot::Mutex;
use qsfs_fs::filesystem::{CONTROL_XATTR, Caller, FsError, NewMode, Seek};
use qsfs_fs::namespace::{Attributes, Ino, RenameMode};
use qsfs_shared::{FileHandle, SharedError, SharedMount, WriteMode};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Pause after each round of invalidations, during which further changes of the same files are collected.
const INVALIDATION_PAUSE: Duration = Duration::from_millis(10);
/// Time after which the task that invalidates mappings checks whether the filesystem has been replaced.
const FILESYSTEM_LOOK_EVERY: Duration = Duration::from_secs(1);

pub(in crate::fuse) struct Shared {
    mount: Arc<SharedMount>,
    flags: MountFlags,
    /// Here, `opened` lists the files that have been mapped.
    parts: AdapterParts,
    /// Whether the kernel keeps a name whose lookup was interrupted, as it does since Linux 6.5.
    keeps_interrupted_names: AtomicBool,
    directories: Mutex<Directories>,
    /// The attributes of the root when they were last asked for.
    last_root: Mutex<Option<Attributes>>,
    /// The value of [`CONTROL_XATTR`], which is needed while the mount has no filesystem too.
    control_socket: Option<Vec<u8>>,
    /// The open files, by the number that the kernel knows them by.
    handles: Mutex<HashMap<u64, Arc<FileHandle>>>,
    last_handle: AtomicU64,
    listings: Listings,
    lock_requests: Arc<LockRequests>,
}

impl Shared {
    pub(in crate::fuse) fn new(
        mount: Arc<SharedMount>,
        flags: MountFlags,
        parts: AdapterParts,
    ) -> Self {
        let filesystem = mount.filesystem();
        Self {
            control_socket: filesystem
                .and_then(|filesystem| filesystem.getxattr(Ino::ROOT, CONTROL_XATTR).ok()),
            lock_requests: LockRequests::new(Arc::clone(&mount), parts.clone()),
            mount,
            flags,
            parts,
            keeps_interrupted_names: AtomicBool::default(),
            directories: Mutex::default(),
            last_root: Mutex::default(),
            handles: Mutex::default(),
            last_handle: AtomicU64::default(),
            listings: Listings::default(),
        }
    }

    /// Returns the handler of the kernel's requests for this mount.
    pub(in crate::fuse) fn adapter(self: &Arc<Self>) -> impl fuser::Filesystem + use<> {
        Adapter::new(Arc::clone(self), self.parts.clone())
    }

    /// Makes the kernel drop the mapped pages that have changed, and the attributes of moved directories. Never ends.
    pub(in crate::fuse) async fn invalidate_mappings(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INVALIDATION_PAUSE).await;
            let following = self
                .mount
                .filesystem()
                .and_then(|filesystem| filesystem.watch_replay(FOLLOWER_TTL));
            let Some((following, kernel)) = following.zip(self.parts.notifier.get().cloned())
            else {
                continue;
            };
            let outdated =
                tokio::time::timeout(FILESYSTEM_LOOK_EVERY, following.outdated.take()).await;
            let mut outdated = outdated.unwrap_or_default();
            let directories: Vec<_> = {
                let known = self.directories.lock();
                outdated
                    .keys()
                    .flat_map(|ino| known.nodes_of(*ino))
                    .collect()
            };
            for node in directories {
                self.drop_attributes(node);
            }
            // An invalidation makes the kernel ignore a size that it is just asking for, so other files get none.
            outdated.retain(|ino, _| self.parts.opened.contains(ino.0));
            if outdated.is_empty() {
                continue;
            }
            let gate = Arc::clone(&self.parts.workers.gate);
            let invalidate = move || {
                let _unfinished = gate.wait_to_drop_pages();
                for (ino, file) in outdated {
                    for range in file.ranges {
                        drop_pages(&kernel, ino, &range);
                    }
                }
            };
            let _ = tokio::task::spawn_blocking(invalidate).await;
        }
    }

    /// Files are opened without the page cache.
    fn add_handle(&self, handle: FileHandle) -> Opened {
        let number = self.last_handle.fetch_add(1, Ordering::Relaxed) + 1;
        self.handles.lock().insert(number, Arc::new(handle));
        (fuser::FileHandle(number), FopenFlags::FOPEN_DIRECT_IO)
    }

    fn handle(&self, handle: fuser::FileHandle) -> Outcome<Arc<FileHandle>> {
        let found = self.handles.lock().get(&handle.0).cloned();
        found.ok_or(SharedError::Refused(libc::EBADF))
    }

    /// The attributes of the root need no read lease, so that `qsfs status` and `umount` work on a mount that is cut
    /// off.
    fn root_attributes(&self) -> Option<Attributes> {
        let current = self
            .mount
            .filesystem()
            .and_then(|filesystem| filesystem.getattr(Ino::ROOT).ok());
        let mut last = self.last_root.lock();
        *last = current.or(*last);
        *last
    }
}

impl MountKind for Shared {
    type Calls = Arc<SharedMount>;
    const WAIT: WaitKind = WaitKind::Leader;

    fn calls(&self) -> &Arc<SharedMount> {
        &self.mount
    }

    fn negotiate(&self, config: &mut KernelConfig) -> std::io::Result<KernelChecks> {
        let more = InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        // This capability came with Linux 6.6.
        let is_recent = config
            .capabilities()
            .contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        self.keeps_interrupted_names
            .store(is_recent, Ordering::Relaxed);
        Ok(kernel::negotiate(config, self.parts.allows_idmap, more))
    }

    fn ino(node: INodeNo) -> Ino {
        NodeId(node.0).ino()
    }

    fn note_request(&self, op: &str, thread: u32) {
        // A check of permissions may also ask for the ACL.
        if !matches!(op, "getattr" | "statx" | "getxattr") {
            self.directories.lock().end_climb(thread);
        }
    }

    fn answer_name(&self, name: &Name, found: Option<Attributes>, reply: ReplyEntry) {
        match found {
            Some(file) => self.reply_entry(name, &file, true, reply),
            None => reply.error(Errno::ENOENT),
        }
    }

    /// When a lookup fails, `fuse_dentry_revalidate` drops the name, and with it every mount below it. So the replica
    /// answers, even if it is outdated. The kernel caches nothing of that answer, and its next request fails instead.
    fn refuse_lookup(&self, name: &Name, errno: Errno, reply: ReplyEntry) {
        let drops_name = errno == Errno::EIO
            || (errno == Errno::EINTR && !self.keeps_interrupted_names.load(Ordering::Relaxed));
        if !drops_name {
            return reply.error(errno);
        }
        let Some(filesystem) = self.mount.filesystem_of(Self::ino(name.parent)) else {
            // This is the only error after which every kernel keeps the name.
            return reply.error(Errno::ENOMEM);
        };
        match filesystem.lookup(Self::ino(name.parent), &name.bytes) {
            Ok(Some(file)) => self.reply_entry(name, &file, false, reply),
            _ => reply.error(errno),
        }
    }

    fn note_rename(&self, from: Name, to: Name, mode: RenameMode) {
        let [from, to] = [from, to].map(|name| (NodeId(name.parent.0), name.bytes.into()));
        self.directories
            .lock()
            .renamed(from, to, mode == RenameMode::Exchange);
    }

    fn forget(&self, node: INodeNo, lookups: u64) {
        self.directories.lock().forget(NodeId(node.0), lookups);
        let is_open = || self.mount.is_open(Self::ino(node));
        self.parts.opened.forget(node.0, is_open);
        self.mount.forget(Self::ino(node));
    }

    async fn attributes(&self, node: INodeNo, thread: u32) -> Outcome<(Attributes, Duration)> {
        let found = match node {
            INodeNo::ROOT if let Some(root) = self.root_attributes() => root,
            _ => self.mount.getattr(Self::ino(node)).await?,
        };
        // The lifetime is chosen first, so that a move between the two steps is seen by the check.
        let ttl = self.attribute_ttl(node, &found);
        if found.kind() == libc::S_IFDIR {
            self.check_climb(thread, NodeId(node.0))?;
        }
        Ok((found, ttl))
    }

    fn attr(&self, file: &Attributes) -> FileAttr {
        refusable_attr(file, || self.mount.check_listing_whole(file.ino).is_err())
    }

    /// The kernel needs the attributes of a directory for every path, and gets them anew with every lookup.
    fn attribute_ttl(&self, node: INodeNo, file: &Attributes) -> Duration {
        let node = NodeId(node.0);
        let may_cache = file.kind() == libc::S_IFDIR
            && !self.directories.lock().needs_requests(node)
            && self.former_parent(node).is_none();
        match may_cache {
            true => FOLLOWER_TTL,
            false if file.kind() == libc::S_IFDIR => Duration::ZERO,
            false => self.owned_ttl(file),
        }
    }

    async fn open_listing(&self, directory: INodeNo, _flags: OpenFlags) -> Outcome<u64> {
        Listings::open(&self.mount, Self::ino(directory)).await
    }

    async fn listing(&self, at: Position) -> Outcome<Listing> {
        self.listings
            .read(&self.mount, Self::ino(at.file), at)
            .await
    }

    fn close_listing(&self, handle: fuser::FileHandle) {
        self.listings.close(&self.mount, handle.0);
    }

    fn root_xattr(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.control_socket
            .clone()
            .filter(|_| name == CONTROL_XATTR)
    }

    async fn open(&self, file: INodeNo, flags: OpenFlags) -> Outcome<Opened> {
        Ok(self.add_handle(self.mount.open(Self::ino(file), flags.0).await?))
    }

    async fn create(
        &self,
        name: Name,
        mode: NewMode,
        flags: i32,
        caller: Caller,
    ) -> Outcome<(Attributes, Opened)> {
        let parent = Self::ino(name.parent);
        self.directories
            .lock()
            .clear(NodeId(name.parent.0), &name.bytes);
        let (file, handle) = match &name.bytes[..] {
            [] => self.mount.create_unnamed(parent, mode, caller).await?,
            bytes => {
                self.mount
                    .create_open((parent, bytes), mode, flags, caller)
                    .await?
            }
        };
        Ok((file, self.add_handle(handle)))
    }

    fn opened(&self, _file: INodeNo, handle: fuser::FileHandle) -> Outcome<Arc<FileHandle>> {
        self.handle(handle)
    }

    fn read(
        &self,
        serving: Serving<'_, Self, ReplyData>,
        at: Position,
        bytes: u32,
        (_, owner): (OpenFlags, Option<LockOwner>),
    ) {
        let wait = match owner {
            Some(_) => WaitKind::DirectRead,
            // The kernel fills its page cache for a mapping.
            None => {
                self.parts.opened.insert(at.file.0);
                self.parts.workers.call_back();
                WaitKind::CachedRead
            }
        };
        let handle = self.handle(at.handle);
        serving.on_interrupt(OnInterrupt::Cancel(wait)).run(
            async move |kind| kind.mount.read(&*handle?, at.offset, bytes as usize).await,
            |_, reply, data| {
                qsfs_metrics::transferred("fuse", "read", data.len());
                reply.data(&data);
            },
        );
    }

    fn write(
        &self,
        serving: Serving<'_, Self, ReplyWrite>,
        at: Position,
        data: &[u8],
        (flags, write_flags): (OpenFlags, WriteFlags),
    ) {
        let from_mapping = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let has = |flag| flags.0 & flag != 0 && !from_mapping;
        let mode = WriteMode {
            offset: (!has(libc::O_APPEND)).then_some(at.offset),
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
        let (handle, data) = (self.handle(at.handle), data.to_vec());
        serving.on_interrupt(on_interrupt).run(
            async move |kind| {
                let handle = handle?;
                match from_mapping {
                    true => kind.mount.write_back(&handle, mode, &data).await?,
                    false => kind.mount.write(&handle, mode, &data).await?,
                }
                Ok(data.len())
            },
            |_, reply, bytes| {
                qsfs_metrics::transferred("fuse", "write", bytes);
                reply.written(u32::try_from(bytes).expect("a request is at most 1 MiB"));
            },
        );
    }

    fn seek(&self, serving: Serving<'_, Self, ReplyLseek>, from: Position, what: Seek) {
        let (handle, is_mapped) = (
            self.handle(from.handle),
            self.parts.opened.contains(from.file.0),
        );
        serving.run(
            async move |kind| {
                kind.mount
                    .seek(&*handle?, (from.offset, what), is_mapped)
                    .await
            },
            |_, reply, found| reply_offset(Ok(found), reply),
        );
    }

    fn sync(
        &self,
        serving: Serving<'_, Self, ReplyEmpty>,
        file: INodeNo,
        handle: Option<fuser::FileHandle>,
    ) {
        match handle.map(|handle| self.handle(handle)) {
            Some(handle) => serving.done(async move |kind| kind.mount.sync(&*handle?).await),
            None => {
                serving.done(async move |kind| kind.mount.sync_directory(Self::ino(file)).await)
            }
        }
    }

    fn flush(
        &self,
        serving: Serving<'_, Self, ReplyEmpty>,
        handle: fuser::FileHandle,
        owner: LockOwner,
    ) {
        let handle = self.handle(handle);
        // The work must not stop halfway.
        let serving = serving.on_interrupt(OnInterrupt::Continue(WaitKind::Leader, Errno::EINTR));
        serving.done(async move |kind| kind.mount.close(&*handle?, owner.0).await);
    }

    /// No program waits for the answer, but the kernel allows only a few such requests at a time. So this never waits.
    fn release(
        &self,
        _file: INodeNo,
        handle: fuser::FileHandle,
        _flags: OpenFlags,
    ) -> Result<(), FsError> {
        let Some(handle) = self.handles.lock().remove(&handle.0) else {
            return Ok(());
        };
        let mount = Arc::clone(&self.mount);
        let mut releasing = Box::pin(async move { mount.release(&handle).await });
        let _runtime = self.parts.runtime.enter();
        if releasing.as_mut().now_or_never().is_none() {
            let unfinished = self.parts.workers.gate.answer_later();
            tokio::spawn(releasing.map(|()| drop(unfinished)));
        }
        Ok(())
    }

    fn test_lock(&self, serving: Serving<'_, Self, ReplyLock>, asked: LockRequest) {
        let (handle, lock) = (self.handle(asked.handle), asked.lock);
        serving.run(
            async move |kind| kind.mount.test_lock(&*handle?, lock).await,
            move |_, reply, conflict| match conflict {
                Some(held) if held.exclusive => {
                    reply.locked(held.start, held.end, LockType::Write, held.pid)
                }
                Some(held) => reply.locked(held.start, held.end, LockType::Read, held.pid),
                None => reply.locked(lock.start, lock.end, LockType::Unlock, 0),
            },
        );
    }

    fn set_lock(&self, serving: Serving<'_, Self, ReplyEmpty>, asked: LockRequest, waits: bool) {
        let (handle, lock) = (self.handle(asked.handle), asked.lock);
        if asked.kind == LockType::Unlock {
            let serving = serving.on_interrupt(OnInterrupt::Continue(WaitKind::Leader, Errno::EIO));
            return serving.done(async move |kind| kind.mount.unlock(&*handle?, lock).await);
        }
        let Ok(handle) = handle else {
            return serving.reply.error(Errno::EBADF);
        };
        let asked = AskedLock {
            source: self.parts.waits.source(serving.request),
            handle: asked.handle.0,
            lock,
            waits,
            was_signalled: false,
        };
        let Serving { reply, timer, .. } = serving;
        self.lock_requests.begin(asked, handle, move |outcome| {
            let _timer = timer;
            match outcome {
                Ok(()) => reply.ok(),
                Err(errno) => reply.error(errno),
            }
        });
    }
}
