//! Answers to requests, and what they tell the kernel about its caches.

use super::{Unshared, handles};
use crate::fuse::adapter::GENERATION;
use crate::fuse::adapter::kind::Name;
use crate::fuse::connection::KernelOffer;
use crate::fuse::convert::{answer, file_attr, ino};
use crate::fuse::promises::Promise;
use crate::fuse::waits::Wait;
use crate::fuse::{FOLLOWER_TTL, WRITER_TTL};
use fuser::{Errno, FileHandle, FopenFlags, INodeNo, Notifier, OpenFlags, ReplyData, ReplyEntry};
use qsfs_fs::filesystem::{ContentsRead, FsError};
use qsfs_fs::namespace::{Attributes, Ino, Time};
use qsfs_metrics::HistogramTimer;
use qsfs_shared::SharedError;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tracing::Instrument;

/// `FS_APPEND_FL`, the flag of `chattr +a`.
const APPEND_ONLY: u32 = 0x20;
/// After a follower has become the writer, its kernel may use the former attributes for this long. The margin is for
/// answers and requests that are on their way.
const FOLLOWER_SIZES_LAST: Duration = FOLLOWER_TTL.saturating_mul(2);
/// By this time, the reads that a follower had begun have ended, and their pages are dropped.
const FOLLOWER_READS_LAST: Duration = Duration::from_mins(1);

impl Unshared {
    /// Whether a program may have a writable shared mapping of the file.
    pub(super) fn may_be_mapped(&self, file: Ino) -> bool {
        self.more_flags.noopen || self.parts.mappable.contains(file.0)
    }

    /// Records that the kernel is about to learn of an inode of this kind.
    pub(super) fn count_lookup(&self, file: Ino, kind: u32) -> Result<(), FsError> {
        if self.more_flags.noopen && kind == libc::S_IFREG {
            self.parts.known.looked_up(&self.filesystem, file)?;
            self.parts.opened.insert(file.0);
        }
        Ok(())
    }

    /// Updates the access time when a file is opened for reading. Opening counts as reading, because the kernel reads
    /// cached pages without a request.
    pub(super) fn note_access(&self, file: INodeNo, flags: OpenFlags) {
        let reads = flags.0 & libc::O_ACCMODE != libc::O_WRONLY && flags.0 & libc::O_NOATIME == 0;
        if !(self.flags.relatime && self.filesystem.write_period().is_some() && reads) {
            return;
        }
        let strict = self.more_flags.strictatime;
        match self
            .filesystem
            .update_access_time(ino(file), Time::now(), strict)
        {
            Ok(true) => forget_attributes(&self.parts.notifier, file),
            Ok(false) => {}
            // The file is opened even if its access time cannot be updated.
            Err(error) => tracing::debug!(%error, "cannot update an access time"),
        }
    }

    /// Makes the kernel request the attributes again if the number of blocks shown by [`Self::attr`] may have changed.
    pub(super) fn forget_blocks(&self, file: INodeNo) {
        let hole = |file: Attributes| file.size > 0 && file.allocated == 0;
        if self.filesystem.getattr(ino(file)).is_ok_and(hole) {
            forget_attributes(&self.parts.notifier, file);
        }
    }

    /// Answers the lookup of a name that does not exist, without letting the kernel cache the answer. A follower may
    /// still return a file whose name was just removed.
    pub(super) fn reply_removed(&self, parent: INodeNo, name: &[u8], reply: ReplyEntry) {
        match self.filesystem.lookup_removed(ino(parent), name) {
            Some(found) => {
                let shown = self.filesystem.shown_attributes(found);
                reply.entry(&Duration::ZERO, &file_attr(&shown), GENERATION);
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    /// Completes a read in the background with data from the backends.
    pub(super) fn read_remote(
        &self,
        (file, offset): (INodeNo, u64),
        buffer: Vec<u8>,
        read: ContentsRead,
        wait: Wait,
        (reply, timer): (ReplyData, HistogramTimer),
    ) {
        let filesystem = Arc::clone(&self.filesystem);
        let listed =
            (!self.exclusive).then(|| self.remote_reads.begin(ino(file), offset, read.bytes));
        let completion = filesystem.complete_kernel_read(ino(file), offset, buffer, read);
        let begun = Instant::now();
        let unfinished = self.parts.workers.gate.answer_later();
        let answering = async move {
            let _until_answered = (timer, listed, unfinished);
            match wait.unless_interrupted(completion).await {
                Some(Ok(buffer)) => {
                    reply.data(&buffer);
                    tracing::debug!(elapsed = ?begun.elapsed(), "read completed with data from the backends");
                }
                Some(Err(error)) => reply.error(answer("read", &error)),
                None => reply.error(Errno::EINTR),
            }
        };
        self.parts.runtime.spawn(answering.in_current_span());
    }

    /// Whether this mount writes, and its kernel has no pages from the time of another writer.
    fn has_own_pages(&self) -> bool {
        self.exclusive
            || self.filesystem.write_period()
                == Some(self.parts.own_pages_period.load(Ordering::Acquire))
    }

    /// The kernel appends at the size that it knows, which may be that from before the last changes of the former
    /// writer. So opening for writing waits until such sizes have expired, and then fails with ESTALE. That makes the
    /// kernel look the file up, and open it again.
    pub(super) async fn outlast_follower_sizes(&self, flags: OpenFlags) -> Result<(), SharedError> {
        let followed_until = (self.filesystem.followed_until())
            .filter(|_| flags.0 & libc::O_ACCMODE != libc::O_RDONLY);
        match followed_until.and_then(|until| FOLLOWER_SIZES_LAST.checked_sub(until.elapsed())) {
            Some(left) => {
                tokio::time::sleep(left).await;
                Err(SharedError::Refused(libc::ESTALE))
            }
            None => Ok(()),
        }
    }

    /// Whether the kernel takes this offset for the end of a file that ends elsewhere. That can happen until the pages
    /// of the former writer are dropped, because dropping them makes the kernel discard answers with the new size.
    pub(super) fn is_outdated_end(&self, file: INodeNo, offset: u64) -> bool {
        let followed_until = self.filesystem.followed_until();
        followed_until.is_some_and(|until| until.elapsed() < FOLLOWER_READS_LAST)
            && self.filesystem.was_held_back(ino(file))
            && !self.has_own_pages()
            && (self.filesystem.getattr(ino(file))).is_ok_and(|file| file.size != offset)
    }

    /// Returns a long lifetime for an answer, if only this mount changes the volume until it takes the answer back.
    pub(super) fn promise(&self, promise: Promise<'_>) -> Option<Duration> {
        if self.exclusive {
            return Some(WRITER_TTL);
        }
        // The role is checked under the lock, so that no promise is noted after the others were taken back.
        let mut promises = self.parts.promises.as_ref()?.lock();
        let can_expire = self.parts.offer.get().is_some_and(KernelOffer::can_expire);
        (can_expire && self.has_own_pages()).then(|| promises.make(promise, Instant::now()))?
    }

    pub(super) fn note_existing(&self, name: &Name) {
        if let Some(promises) = &self.parts.promises {
            promises.lock().note_existing(ino(name.parent), &name.bytes);
        }
    }

    /// Returns how long the kernel may cache a name of a file. The names of snapshots change without the kernel's
    /// knowledge.
    pub(super) fn name_ttl(&self, directory: INodeNo, file: Ino) -> Duration {
        let directory = ino(directory);
        if directory.is_snapshot_list() {
            return Duration::ZERO;
        }
        self.promise(Promise::Name { directory, file })
            .unwrap_or(FOLLOWER_TTL)
    }

    /// Returns how long the kernel may cache that a name is missing, or `None` if it must not. Names that begin with a
    /// dot are cached briefly or not at all: the hidden directory appears with the next snapshot, and it can be renamed
    /// to any such name.
    pub(super) fn missing_name_ttl(&self, directory: INodeNo, name: &[u8]) -> Option<Duration> {
        let directory = ino(directory);
        if directory.is_snapshot_list() {
            return None;
        }
        let ttl = self.promise(Promise::Missing { directory, name })?;
        Some(match self.filesystem.is_hidden_entry(directory, name) {
            Ok(false) if name.starts_with(b".") => FOLLOWER_TTL,
            Ok(false) => ttl,
            Ok(true) | Err(_) => Duration::ZERO,
        })
    }

    /// The handle of a file that is opened with these flags.
    pub(super) fn new_handle(&self, flags: i32) -> FileHandle {
        // `O_SYNC` includes the bit of `O_DSYNC`.
        let syncs_writes = self.flags.sync || flags & libc::O_DSYNC != 0;
        handles::new(self.filesystem.write_period().unwrap_or(0), syncs_writes)
    }

    /// Returns the handle that applies to a request. With `noopen`, the kernel has no handle to send, and any file may
    /// have been opened with `O_DSYNC`.
    pub(super) fn effective_handle(&self, sent: FileHandle) -> FileHandle {
        match self.more_flags.noopen {
            true => self.new_handle(libc::O_DSYNC),
            false => sent,
        }
    }

    /// Says how the kernel may cache a file that is opened with these flags. A change of the role has dropped the
    /// pages only of files that were tracked as opened.
    pub(super) fn open_flags(&self, file: &Attributes, flags: i32, is_tracked: bool) -> FopenFlags {
        if self.more_flags.writeback && file.flags & APPEND_ONLY != 0 && flags & libc::O_APPEND != 0
        {
            // The kernel would write back whole pages, and so overwrite the end of an append-only file.
            FopenFlags::FOPEN_DIRECT_IO
        } else if self.exclusive || (is_tracked && self.has_own_pages()) {
            FopenFlags::FOPEN_KEEP_CACHE
        } else {
            FopenFlags::empty()
        }
    }
}

/// Makes the kernel request the attributes again.
pub(super) fn forget_attributes(notifier: &OnceLock<Notifier>, file: INodeNo) {
    // A negative offset invalidates only the attributes.
    if let Some(Err(error)) = notifier.get().map(|kernel| kernel.inval_inode(file, -1, 0)) {
        tracing::debug!(%error, "cannot invalidate attributes in the kernel's cache");
    }
}
