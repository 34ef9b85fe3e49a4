//! The locks of all mounts, and the requests that wait for them in the order of their arrival.

use super::MemberLink;
use crate::locks::{FileLock, LockTable};
use crate::protocol::{Answer, LockMode};
use qsfs_fs::namespace::MountId;
use qsfs_types::api::LockWait;
use std::sync::Arc;
use std::time::Duration;

/// The limit on the requests that wait. Further requests fail with ENOLCK.
const WAITING_MAX: usize = 1 << 16;

pub(super) struct LockRequest {
    pub(super) link: Arc<MemberLink>,
    /// The number of the request within its link.
    pub(super) number: u64,
    pub(super) lock: FileLock,
    pub(super) mode: LockMode,
    pub(super) since: Duration,
}

#[derive(Default)]
pub(super) struct LockQueue {
    held: LockTable,
    /// The grants that their mounts have not confirmed. Such a grant ends with its link, and then no program has held
    /// the lock. So it is no reason to refuse another program yet.
    unconfirmed: LockTable,
    waiting: Vec<LockRequest>,
    /// Whether anything has happened since the waiting requests were last looked at.
    has_changed: bool,
}

impl LockQueue {
    /// Adds a request, which [`Self::decide`] answers.
    pub(super) fn add(&mut self, request: LockRequest) {
        if self.waiting.len() >= WAITING_MAX {
            return request
                .link
                .answer(request.number, Answer::failed(libc::ENOLCK));
        }
        self.waiting.push(request);
        self.has_changed = true;
    }

    /// Answers a request with EINTR, unless it has been answered.
    pub(super) fn cancel(&mut self, link: &MemberLink, number: u64) {
        let is_meant = |request: &mut LockRequest| {
            (request.link.number, request.number) == (link.number, number)
        };
        if self.waiting.extract_if(.., is_meant).count() > 0 {
            link.answer(number, Answer::failed(libc::EINTR));
        }
    }

    /// Notes that a grant has reached its mount.
    pub(super) fn confirm(&mut self, mount: MountId, lock: FileLock) {
        self.unconfirmed.unlock(mount, lock);
        self.has_changed = true;
    }

    pub(super) fn unlock(&mut self, mount: MountId, range: FileLock) {
        self.held.unlock(mount, range);
        self.has_changed = true;
    }

    /// Replaces the locks of a mount, and drops its requests.
    pub(super) fn reset(&mut self, mount: MountId, locks: Vec<FileLock>) {
        self.held.replace(mount, locks);
        self.unconfirmed.replace(mount, Vec::new());
        self.waiting.retain(|request| request.link.mount != mount);
        self.has_changed = true;
    }

    /// Answers every request that need not wait any longer. The new holder of a lock must see the operations up to
    /// `settled`.
    pub(super) fn decide(&mut self, settled: u64) {
        while std::mem::take(&mut self.has_changed) {
            self.waiting.retain(
                |LockRequest {
                     link,
                     number,
                     lock,
                     mode,
                     ..
                 }| {
                    if link.closed.is_cancelled() {
                        return false;
                    }
                    let is_unconfirmed = |mount, owner| {
                        let range = FileLock { owner, ..*lock };
                        self.unconfirmed.held(mount, range).is_some()
                    };
                    let answer = match (self.held.conflict(link.mount, *lock), mode) {
                        (Some(_), LockMode::Wait) => return true,
                        (Some((mount, held)), _) if is_unconfirmed(mount, held.owner) => {
                            return true;
                        }
                        (Some((mount, held)), _) if mount == link.mount => Answer::Conflict(held),
                        (Some((_, held)), _) => Answer::Conflict(FileLock { pid: 0, ..held }),
                        (None, LockMode::Test) => Answer::Done(0),
                        (None, _) => {
                            self.held.set(link.mount, *lock);
                            self.unconfirmed.set(link.mount, *lock);
                            // A shared lock may have replaced an exclusive lock for which an earlier request waits.
                            self.has_changed |= !lock.exclusive;
                            Answer::Granted(*lock)
                        }
                    };
                    link.answer_after(settled, *number, answer);
                    false
                },
            );
        }
    }

    /// Describes the locks that requests wait for, the longest wait first.
    pub(super) fn waits<'a>(
        &self,
        host_name: impl Fn(MountId) -> &'a str,
        now: Duration,
    ) -> Vec<LockWait> {
        let program = |mount, lock: FileLock| format!("{}:{}", host_name(mount), lock.pid);
        let mut waits = Vec::<LockWait>::new();
        for request in &self.waiting {
            let mount = request.link.mount;
            let Some((other, held)) = self.held.conflict(mount, request.lock) else {
                continue;
            };
            let (ino, holder) = (held.ino.0, program(other, held));
            let waiter = program(mount, request.lock);
            match waits
                .iter_mut()
                .find(|wait| wait.ino == ino && wait.holder == holder)
            {
                Some(wait) => wait.waiters.push(waiter),
                None => waits.push(LockWait {
                    ino,
                    holder,
                    waiters: vec![waiter],
                    waited_s: now.saturating_sub(request.since).as_secs(),
                }),
            }
        }
        waits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::LockFamily;
    use crate::protocol::ToMount;
    use qsfs_fs::namespace::Ino;
    use tokio::sync::mpsc::{self, UnboundedReceiver};

    const LOCK: FileLock = FileLock {
        exclusive: true,
        ..FileLock::all_of(Ino(2), (LockFamily::Flock, 1))
    };

    fn try_lock(queue: &mut LockQueue, mount: u64) -> UnboundedReceiver<ToMount> {
        let (outbox, messages) = mpsc::unbounded_channel();
        let link = Arc::new(MemberLink {
            mount: MountId(mount),
            number: mount,
            outbox,
            staged: Default::default(),
            questions: crate::leader::questions::Questions::new(),
            delegations: crate::leader::questions::Questions::new(),
            queued_inodes: 0.into(),
            closed: Default::default(),
        });
        queue.add(LockRequest {
            link,
            number: 0,
            lock: LOCK,
            mode: LockMode::Try,
            since: Duration::ZERO,
        });
        messages
    }

    fn answer(queue: &mut LockQueue, messages: &mut UnboundedReceiver<ToMount>) -> Option<Answer> {
        queue.decide(0);
        match messages.try_recv() {
            Ok(ToMount::Reply(_, reply)) => Some(reply.answer),
            _ => None,
        }
    }

    /// A grant was lost with its connection. Meanwhile another program got EAGAIN, although nobody held the lock.
    #[test]
    fn only_a_grant_that_has_arrived_refuses_others() {
        let queue = &mut LockQueue::default();
        let [mut first, mut second, mut third] = [1, 2, 3].map(|mount| try_lock(queue, mount));
        assert!(matches!(
            answer(queue, &mut first),
            Some(Answer::Granted(_))
        ));
        assert!(answer(queue, &mut second).is_none());
        queue.reset(MountId(1), Vec::new());
        assert!(matches!(
            answer(queue, &mut second),
            Some(Answer::Granted(_))
        ));
        assert!(answer(queue, &mut third).is_none());
        queue.confirm(MountId(2), LOCK);
        assert!(matches!(
            answer(queue, &mut third),
            Some(Answer::Conflict(_))
        ));
    }
}
