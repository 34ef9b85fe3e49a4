//! The locks of this mount's programs. The leader grants them, and the mount remembers them for the next leader.

use super::calls::failure;
use super::files::FileHandle;
use super::replica::Subject;
use super::{Result, SharedMount};
use crate::error::SharedError;
use crate::locks::{FileLock, LockFamily};
use crate::protocol::{Answer, LockMode, Reply, Request, ToLeader};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_util::sync::CancellationToken;

/// The limit on the locked ranges of one mount, all of which must fit into one message. Further locks fail with ENOLCK.
const LOCKS_MAX: usize = 1 << 15;
const INTERRUPTED: SharedError = SharedError::Refused(libc::EINTR);

impl SharedMount {
    /// Takes a lock. If another program holds a conflicting lock, this waits or fails with EAGAIN. When `interrupted`
    /// is cancelled, the call fails with EINTR unless it has got the lock.
    ///
    /// Afterwards every file shows all that was closed, synced or unlocked before.
    pub async fn lock(
        self: &Arc<Self>,
        handle: &FileHandle,
        lock: FileLock,
        waits: bool,
        interrupted: &CancellationToken,
    ) -> Result<()> {
        let file = &handle.file;
        let note_owner = || {
            let mut owners = file.lock_owners.lock();
            owners.insert((lock.family, lock.owner), handle.number);
        };
        note_owner();
        // A handle that is being closed must give up its locks first, because its owner may have had the same id.
        let mut closing = file.closing.subscribe();
        let closed = async { closing.wait_for(|handles| *handles == 0).await.is_ok() };
        interrupted
            .run_until_cancelled(closed)
            .await
            .ok_or(INTERRUPTED)?;
        let (held, count) = {
            let locks = &self.state.lock().locks;
            (locks.held(self.identity.mount, lock), locks.len())
        };
        if count >= LOCKS_MAX {
            return Err(SharedError::Refused(libc::ENOLCK));
        }
        match held {
            // `flock` gives up the former lock first, so that two programs that convert theirs do not deadlock.
            Some(held) if lock.family == LockFamily::Flock && held.exclusive != lock.exclusive => {
                self.unlock(handle, lock).await?;
            }
            // A shared lock in the place of an exclusive lock lets others read.
            Some(_) if !lock.exclusive => self.publish_writes(handle).await?,
            _ => {}
        }
        let recalled = interrupted
            .run_until_cancelled(self.recall_file(lock.ino))
            .await;
        recalled.ok_or(INTERRUPTED)??;
        let mode = if waits { LockMode::Wait } else { LockMode::Try };
        let reply = self.ask_for_lock(handle, lock, mode, interrupted).await?;
        match reply.answer {
            // Another thread of the owner may have closed the file during the wait, which forgets the owner.
            Answer::Granted(_) => note_owner(),
            Answer::Conflict(_) => return Err(SharedError::Refused(libc::EAGAIN)),
            other => return Err(failure(&other)),
        }
        // The lock may guard other files too, so wait for all changes that were answered before the grant.
        loop {
            let view = self.view_of(Subject::File(lock.ino)).await?;
            if self.until_visible(&view, reply.sequence).await? {
                break;
            }
        }
        handle.witness.check()
    }

    /// Returns a lock that would stand in the way of this lock. Its process id is 0 if it belongs to another mount.
    pub async fn test_lock(&self, handle: &FileHandle, lock: FileLock) -> Result<Option<FileLock>> {
        match self
            .ask_for_lock(handle, lock, LockMode::Test, &CancellationToken::new())
            .await?
            .answer
        {
            Answer::Conflict(held) => Ok(Some(held)),
            Answer::Done(_) => Ok(None),
            other => Err(failure(&other)),
        }
    }

    async fn ask_for_lock(
        &self,
        handle: &FileHandle,
        lock: FileLock,
        mode: LockMode,
        interrupted: &CancellationToken,
    ) -> Result<Reply> {
        loop {
            let linked = interrupted.run_until_cancelled(self.linked()).await;
            let (_, link) = linked.ok_or(INTERRUPTED)??;
            handle.witness.check()?;
            let mut request = link.begin(Request::Lock(lock, mode)).await;
            let reply = match interrupted.run_until_cancelled(request.reply()).await {
                Some(reply) => reply,
                // Only the leader knows whether it has granted the lock in the meantime.
                None => {
                    link.send(ToLeader::Cancel(request.number));
                    request.reply().await
                }
            };
            if let Some(reply) = reply {
                return Ok(reply);
            }
        }
    }

    /// Waits until the writes to the file are settled. Fails if they are given up with EIO, as on a mount that is cut
    /// off. Only `close` and `fsync` report other failures, because programs do not expect such an errno here.
    async fn publish_writes(self: &Arc<Self>, handle: &FileHandle) -> Result<()> {
        match self.try_flush(&handle.file).await {
            Err(error) if error.errno() == libc::EIO => Err(error),
            _ => self.settle_answered().await,
        }
    }

    /// Gives up what the owner of `range` holds in that range, after the writes to the file are settled.
    pub async fn unlock(self: &Arc<Self>, handle: &FileHandle, range: FileLock) -> Result<()> {
        let mount = self.identity.mount;
        if self.state.lock().locks.held(mount, range).is_none() {
            self.lost_locks.write().give_up(range);
            return handle.witness.check();
        }
        let published = self.publish_writes(handle).await;
        // A mount that is cut off must first learn whether the lock is lost. If it is, the writes that the program has
        // buffered for other files must be dropped.
        drop(self.view().await);
        let link = self.update(|state| {
            state.locks.unlock(mount, range);
            state.contact.link.clone()
        });
        self.lost_locks.write().give_up(range);
        // The link is used even without a read lease, so that the leader never keeps a lock that is gone here.
        let mut is_told = match link {
            Some(link) => link.ask(Request::Unlock(range)).await.is_some(),
            None => false,
        };
        // The greeting of the next link may have been made before the lock was removed.
        while !is_told {
            let (_, link) = self.linked().await.inspect_err(|_| self.greet_again())?;
            is_told = link.ask(Request::Unlock(range)).await.is_some();
        }
        published.and(handle.witness.check())
    }

    /// Implements `close`: waits until what was written is settled, and then ends the `fcntl` locks of this owner.
    pub async fn close(self: &Arc<Self>, handle: &FileHandle, owner: u64) -> Result<()> {
        self.flush_and_unlock(handle, |known, _| known == (LockFamily::Fcntl, owner))
            .await
    }

    /// Waits until what was written through the handle is settled, and then ends all locks of the owners that `ends`
    /// chooses. It gets each owner with the number of the handle that the owner has used last.
    pub(super) async fn flush_and_unlock(
        self: &Arc<Self>,
        handle: &FileHandle,
        ends: impl Fn((LockFamily, u64), u64) -> bool,
    ) -> Result<()> {
        let file = &handle.file;
        let owners: Vec<_> = {
            let mut known = file.lock_owners.lock();
            let owners: Vec<_> = known
                .extract_if(.., |owner, last| ends(*owner, *last))
                .collect();
            file.closing
                .send_modify(|handles| *handles += usize::from(!owners.is_empty()));
            owners
        };
        let flushed = match handle.has_written.load(Ordering::Acquire) {
            true => self.flush_for_close(handle).await,
            false => Ok(()),
        };
        for (owner, _) in &owners {
            // A program that has only read learns nothing from an error, and the locks are gone in any case.
            let _ = self
                .unlock(handle, FileLock::all_of(file.ino, *owner))
                .await;
        }
        file.closing
            .send_modify(|handles| *handles -= usize::from(!owners.is_empty()));
        flushed
    }
}
