//! The adapter of a shared mount: translates the kernel's requests into calls of a [`SharedMount`].
//!
//! Other machines change the volume at any time, and the kernel cannot be told in time. So the kernel caches no names,
//! no attributes of files and no contents, except the pages of mappings. The replica answers instead, without the
//! network. Locks are passed on too. Only with `leader_async` are some names cached; see [`entries`].

mod directories;
mod entries;
mod processes;
mod requests;

pub(in crate::fuse) use processes::LocalProcesses;

use super::kernel::KernelChecks;
use crate::fuse::convert::{file_attr, logged};
use crate::fuse::invalidator::drop_pages;
use crate::fuse::signals::WaitKind;
use crate::fuse::waits::{SharedReply, Waits};
use crate::fuse::{AdapterParts, FOLLOWER_TTL, MountFlags};
use directories::NodeId;
use entries::{Entries, NameReply};
use fuser::{Errno, FopenFlags, INodeNo, ReplyCreate, ReplyEmpty, ReplyEntry, Request};
use futures::FutureExt;
use parking_lot::Mutex;
use qsfs_fs::filesystem::CONTROL_XATTR;
use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_shared::internal::on_behalf_of;
use qsfs_shared::{FileHandle, FileLock, SharedError, SharedMount};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tracing::Instrument;

/// Pause after each round of invalidations, during which further changes of the same files are collected.
const INVALIDATION_PAUSE: Duration = Duration::from_millis(10);
/// Time after which the task that invalidates mappings checks whether the filesystem has been replaced.
const FILESYSTEM_LOOK_EVERY: Duration = Duration::from_secs(1);
/// Files are opened without the page cache.
const OPEN_FLAGS: FopenFlags = FopenFlags::FOPEN_DIRECT_IO;

type Outcome<T> = Result<T, SharedError>;

pub(in crate::fuse) struct SharedAdapter {
    mount: Arc<SharedMount>,
    runtime: Handle,
    flags: MountFlags,
    /// Here, `opened` lists the files that have been mapped.
    parts: AdapterParts,
    kernel_checks: KernelChecks,
    /// The errors of a lookup after which the kernel would drop a name that exists.
    harmful_errors: &'static [Errno],
    entries: Arc<Entries>,
    /// The attributes of the root when they were last asked for.
    last_root: Mutex<Option<Attributes>>,
    /// The value of [`CONTROL_XATTR`], which is needed while the mount has no filesystem too.
    control_socket: Option<Vec<u8>>,
    handles: Arc<Handles>,
    waits: Arc<Waits>,
}

/// The open files, by the number that the kernel knows them by.
#[derive(Default)]
struct Handles {
    open: Mutex<HashMap<u64, Arc<FileHandle>>>,
    last: AtomicU64,
}

impl Handles {
    fn add(&self, handle: FileHandle) -> fuser::FileHandle {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.open.lock().insert(number, Arc::new(handle));
        fuser::FileHandle(number)
    }

    fn get(&self, handle: fuser::FileHandle) -> Outcome<Arc<FileHandle>> {
        let found = self.open.lock().get(&handle.0).cloned();
        found.ok_or(SharedError::Refused(libc::EBADF))
    }
}

/// The reply to any kind of request.
trait Refusable: Send + 'static {
    fn refuse(self, errno: Errno);
}

macro_rules! refusable {
    ($($reply:ident),*) => {
        $(impl Refusable for fuser::$reply {
            fn refuse(self, errno: Errno) {
                self.error(errno);
            }
        })*
    };
}

refusable!(
    ReplyAttr,
    ReplyCreate,
    ReplyData,
    ReplyDirectory,
    ReplyEmpty,
    ReplyIoctl,
    ReplyLock,
    ReplyLseek,
    ReplyOpen,
    ReplyStatfs,
    ReplyStatx,
    ReplyWrite,
    ReplyXattr
);

/// What happens to the work of a request when its program is interrupted.
#[derive(Debug, Clone, Copy)]
enum OnInterrupt {
    /// The work is dropped, and the request fails with EINTR.
    Cancel(WaitKind),
    /// The work goes on, and the request fails with this errno.
    Continue(WaitKind, Errno),
}

/// A request with its name and its reply.
struct Serving<'a, R> {
    adapter: &'a SharedAdapter,
    request: &'a Request,
    op: &'static str,
    reply: R,
    on_interrupt: OnInterrupt,
}

impl<R: Refusable> Serving<'_, R> {
    const fn on_interrupt(mut self, on_interrupt: OnInterrupt) -> Self {
        self.on_interrupt = on_interrupt;
        self
    }

    /// Does the work and answers. Work that must wait continues in a task, so that it occupies no worker.
    fn run<T: Send + 'static, W: Future<Output = Outcome<T>> + Send + 'static>(
        self,
        work: impl FnOnce(Arc<SharedMount>) -> W,
        answer: impl FnOnce(R, T) + Send + 'static,
    ) {
        let Self {
            adapter,
            request,
            op,
            reply,
            on_interrupt,
        } = self;
        let _worker = adapter.parts.workers.begin(request.pid());
        let _span = tracing::debug_span!("fuse", op).entered();
        let _runtime = adapter.runtime.enter();
        if let Some(filesystem) = adapter.mount.filesystem() {
            filesystem.store().note_request();
        }
        let thread = adapter.parts.caller_ids.of(request);
        // A check of permissions may also ask for the ACL.
        if !matches!(op, "getattr" | "statx" | "getxattr") {
            adapter.entries.directories.lock().end_climb(thread);
        }
        let timer = qsfs_metrics::requests("fuse", op).start_timer();
        let finish = move |reply: R, outcome: Outcome<T>| {
            let _timer = timer;
            match outcome {
                Ok(value) => answer(reply, value),
                Err(error) => reply.refuse(logged(op, error.errno(), &error)),
            }
        };
        let mut work = Box::pin(on_behalf_of(thread, work(Arc::clone(&adapter.mount))));
        if let Some(outcome) = work.as_mut().now_or_never() {
            return finish(reply, outcome);
        }
        let waiting = match on_interrupt {
            OnInterrupt::Cancel(kind) => {
                let wait = adapter.waits.begin(request, kind);
                async move {
                    match wait.unless_interrupted(work).await {
                        Some(outcome) => finish(reply, outcome),
                        None => reply.refuse(Errno::EINTR),
                    }
                }
                .left_future()
            }
            OnInterrupt::Continue(kind, errno) => {
                let reply = SharedReply::new(&adapter.waits, request, kind, reply, move |reply| {
                    reply.refuse(errno)
                });
                async move {
                    let outcome = work.await;
                    if let Some(reply) = reply.take() {
                        finish(reply, outcome);
                    }
                }
                .right_future()
            }
        };
        tokio::spawn(waiting.in_current_span());
    }
}

impl Serving<'_, ReplyEmpty> {
    /// As [`Self::run`], for a request whose answer has no value.
    fn done<T: Send + 'static, W: Future<Output = Outcome<T>> + Send + 'static>(
        self,
        work: impl FnOnce(Arc<SharedMount>) -> W,
    ) {
        self.run(work, |reply, _| reply.ok());
    }
}

/// Returns the inode for which a node id stands.
const fn ino(node: INodeNo) -> Ino {
    NodeId(node.0).ino()
}

impl SharedAdapter {
    pub(in crate::fuse) fn new(
        mount: Arc<SharedMount>,
        runtime: Handle,
        flags: MountFlags,
        parts: AdapterParts,
    ) -> Self {
        let filesystem = mount.filesystem();
        Self {
            last_root: Mutex::default(),
            control_socket: filesystem
                .and_then(|filesystem| filesystem.getxattr(Ino::ROOT, CONTROL_XATTR).ok()),
            harmful_errors: &[Errno::EIO],
            entries: Arc::new(Entries {
                mount: Arc::clone(&mount),
                directories: Mutex::default(),
                notifier: Arc::clone(&parts.notifier),
            }),
            mount,
            runtime,
            flags,
            waits: Waits::new(parts.caller_ids),
            parts,
            kernel_checks: KernelChecks::default(),
            handles: Arc::default(),
        }
    }

    /// Returns the task that makes the kernel drop the mapped pages that have changed, and the attributes of moved
    /// directories.
    pub(in crate::fuse) fn invalidate_mappings(&self) -> impl Future<Output = ()> + use<> {
        let mount = Arc::clone(&self.mount);
        let mapped = Arc::clone(&self.parts.opened);
        let entries = Arc::clone(&self.entries);
        async move {
            loop {
                tokio::time::sleep(INVALIDATION_PAUSE).await;
                let following = mount
                    .filesystem()
                    .and_then(|filesystem| filesystem.watch_replay(FOLLOWER_TTL));
                let Some((following, kernel)) = following.zip(entries.notifier.get().cloned())
                else {
                    continue;
                };
                let outdated =
                    tokio::time::timeout(FILESYSTEM_LOOK_EVERY, following.outdated.take()).await;
                let mut outdated = outdated.unwrap_or_default();
                let directories: Vec<_> = {
                    let known = entries.directories.lock();
                    outdated
                        .keys()
                        .flat_map(|ino| known.nodes_of(*ino))
                        .collect()
                };
                for node in directories {
                    entries.drop_attributes(node);
                }
                // An invalidation makes the kernel ignore a size that it is just asking for, so other files get none.
                outdated.retain(|ino, _| mapped.contains(ino.0));
                if outdated.is_empty() {
                    continue;
                }
                let invalidate = move || {
                    for (ino, file) in outdated {
                        for range in file.ranges {
                            drop_pages(&kernel, ino, &range);
                        }
                    }
                };
                let _ = tokio::task::spawn_blocking(invalidate).await;
            }
        }
    }

    fn serve<'a, R>(&'a self, request: &'a Request, op: &'static str, reply: R) -> Serving<'a, R> {
        Serving {
            adapter: self,
            request,
            op,
            reply,
            on_interrupt: OnInterrupt::Cancel(WaitKind::Leader),
        }
    }

    /// Returns the attributes of a file, and how long the kernel may cache them. Those of the root need no read lease,
    /// so that `qsfs status` and `umount` work on a mount that is cut off.
    fn attributes(
        &self,
        request: &Request,
        file: INodeNo,
    ) -> impl Future<Output = Outcome<(Attributes, Duration)>> + use<> {
        let root = (file.0 == Ino::ROOT.0).then(|| {
            let current = self
                .mount
                .filesystem()
                .and_then(|filesystem| filesystem.getattr(Ino::ROOT).ok());
            let mut last = self.last_root.lock();
            *last = current.or(*last);
            *last
        });
        let (entries, node) = (Arc::clone(&self.entries), NodeId(file.0));
        let thread = self.parts.caller_ids.of(request);
        async move {
            let found = match root.flatten() {
                Some(root) => root,
                None => entries.mount.getattr(node.ino()).await?,
            };
            // The lifetime is chosen first, so that a move between the two steps is seen by the check.
            let ttl = entries.attribute_ttl(node, &found);
            if found.kind() == libc::S_IFDIR {
                entries.check_climb(thread, node)?;
            }
            Ok((found, ttl))
        }
    }

    /// Returns the reply to a request that finds or creates this name.
    fn name_reply(&self, (parent, name): (INodeNo, &OsStr), reply: ReplyEntry) -> NameReply {
        NameReply {
            reply,
            entries: Arc::clone(&self.entries),
            parent: NodeId(parent.0),
            name: name.as_bytes().to_vec(),
            harmful: &[],
        }
    }

    /// Returns the function that answers a request which has created a file and opened it.
    fn reply_created(&self) -> impl FnOnce(ReplyCreate, (Attributes, FileHandle)) + use<> {
        let handles = Arc::clone(&self.handles);
        move |reply, (file, handle)| {
            reply.created(
                &Duration::ZERO,
                &file_attr(&file),
                super::GENERATION,
                handles.add(handle),
                OPEN_FLAGS,
            );
        }
    }

    /// Takes or gives up a lock. `kind` is `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    fn set_lock(
        &self,
        request: &Request,
        handle: fuser::FileHandle,
        (lock, kind): (FileLock, i32),
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let handle = self.handles.get(handle);
        if kind == libc::F_UNLCK {
            let serving = self.serve(request, "unlock", reply);
            let serving = serving.on_interrupt(OnInterrupt::Continue(WaitKind::Leader, Errno::EIO));
            return serving.done(async move |mount| mount.unlock(&*handle?, lock).await);
        }
        // The leader decides whether an interrupted request has got the lock, so the request goes on until then.
        let wait = self.waits.begin(
            request,
            if waits {
                WaitKind::Lock
            } else {
                WaitKind::Leader
            },
        );
        let mount = Arc::clone(&self.mount);
        let timer = qsfs_metrics::requests("fuse", "lock").start_timer();
        self.runtime.spawn(async move {
            let _timer = timer;
            match async { mount.lock(&*handle?, lock, waits, wait.interrupted()).await }.await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(logged("lock", error.errno(), &error)),
            }
        });
    }
}
