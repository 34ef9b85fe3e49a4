//! Tells the leader which files and directories the queue is still going to fill, so that it marks them as incomplete.
//!
//! Each call from the queue carries that news. While no such call gets through, as during a long upload or on a full
//! volume, the news goes in calls without operations.

use super::parcel::announce;
use super::queue::Queue;
use crate::blocking;
use crate::change::Change;
use crate::mount::calls::PreparedCall;
use crate::mount::link::Link;
use crate::mount::space_waits::Waiter;
use crate::mount::{Result, SharedMount};
use crate::protocol::{Call, QueuedOperations, Unsent, WriteData};
use bytes::Bytes;
use qsfs_fs::filesystem::{Caller, FileSystem, FsError};
use qsfs_fs::internal::{INCOMPLETE_XATTR, filled_by, remove_mark, set_mark};
use qsfs_fs::namespace::{Action, Ino};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

/// News waits this long for a call from the queue, which is twice the time for which operations are collected.
const MARK_DELAY: Duration = Duration::from_millis(200);

/// Returns the inodes that the operations after `sent` fill, as far as they are news: those that `queued` touches, and
/// those of the operations after `known`. The queue has reached `end` before this call. Blocking.
fn unsent(queue: &Queue, queued: &QueuedOperations, (known, end): (u64, u64)) -> Unsent {
    let sent = (queued.operations.last()).map_or(queued.after, |last| last.position);
    let actions = queued.operations.iter().flat_map(|one| &one.actions);
    let touched = actions.flat_map(|action| [filled_by(action), created_by(action)]);
    let touched = BTreeSet::from_iter(touched.flatten());
    let mut inodes =
        BTreeSet::from_iter((touched.into_iter()).filter(|ino| queue.last_filling(*ino) > sent));
    let mut created = BTreeSet::new();
    for entry in queue.entries_after(known.max(sent), |_| true) {
        for action in entry.operation().iter().flat_map(|one| one.actions()) {
            // The others are marked when they are created.
            inodes.extend(filled_by(action).filter(|ino| !created.contains(ino)));
            created.extend(created_by(action));
        }
    }
    Unsent {
        end,
        since: queue.oldest_time().unwrap_or_default(),
        inodes: Vec::from_iter(inodes),
    }
}

/// Returns the file or directory that an action creates.
pub(super) const fn created_by(action: &Action) -> Option<Ino> {
    match action {
        Action::Create { ino, mode, .. }
            if matches!(*mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR) =>
        {
            Some(*ino)
        }
        _ => None,
    }
}

/// Makes operations for a leader that knows no marks remove those that an earlier leader has set. Blocking.
fn remove_marks(queue: &Queue, replica: &FileSystem, queued: &mut QueuedOperations) {
    for operation in &mut queued.operations {
        let filled = operation.actions.first().and_then(filled_by);
        if let Some(ino) = filled.filter(|ino| queue.last_filling(*ino) <= operation.position)
            && replica.is_incomplete(ino).unwrap_or(true)
        {
            // The removal alone would fail if the replica were outdated.
            operation.actions.extend([set_mark(ino), remove_mark(ino)]);
        }
    }
}

/// A call without operations.
struct MarkCall<'a> {
    mount: &'a SharedMount,
    call: Call,
    /// Whether the last leader that got the call knows marks.
    is_understood: &'a mut bool,
}

impl PreparedCall for MarkCall<'_> {
    async fn on(&mut self, link: &Arc<Link>) -> Result<Option<Call>> {
        let knows_marks = self.mount.knows_marks(link).await?;
        *self.is_understood = knows_marks == Some(true);
        Ok(knows_marks.map(|knows_marks| match knows_marks {
            true => self.call.clone(),
            false => Call::Nothing,
        }))
    }

    fn waiter(&self) -> Option<Waiter> {
        None
    }

    fn follows(&self, _end: u64) -> u64 {
        0
    }
}

impl SharedMount {
    /// Whether the leader on this link sets marks. Returns `None` if the link has been replaced.
    pub(super) async fn knows_marks(&self, link: &Link) -> Result<Option<bool>> {
        self.leader_knows_questions().await?;
        let is_known = link.knows_questions.get().is_some();
        Ok(is_known.then(|| link.knows_marks.load(Ordering::Relaxed)))
    }

    /// Returns the call for these operations, which also tells the volume that the queue ends at `end`. Blocking.
    pub(super) fn call_with_news(
        &self,
        mut queued: QueuedOperations,
        (replica, knows_marks): (&FileSystem, bool),
        end: u64,
    ) -> Call {
        let (queue, known) = {
            let state = self.write_behind.state.lock();
            (state.queue.clone(), state.marked)
        };
        announce(
            &mut queued.operations,
            self.identity.mount,
            (end, knows_marks),
        );
        match queue {
            Some(queue) if knows_marks => {
                let unsent = unsent(&queue, &queued, (known, end));
                Call::QueuedWithMarks(queued, unsent)
            }
            Some(queue) => {
                remove_marks(&queue, replica, &mut queued);
                Call::Queued(queued)
            }
            None => Call::Queued(queued),
        }
    }

    /// Keeps the files from counting as complete of which a left queue may have lost something.
    pub(super) async fn doubt_losses(&self) -> Result<()> {
        let replica = self.view().await?.filesystem;
        let known_end = replica.namespace().queue_end(self.identity.mount);
        let known_end = known_end.map_err(FsError::from)?;
        let queue = self.write_behind.state.lock().queue.clone();
        let marked = |ino| replica.is_incomplete(ino).unwrap_or(true);
        if blocking(|| queue.is_some_and(|queue| queue.doubt_losses(known_end, marked))) {
            tracing::error!(
                "the queue of write-behind has lost operations through a power failure or damage; `qsfs fsck` lists \
                 the files that may be incomplete"
            );
        }
        Ok(())
    }

    /// Lets an acceptance or an emptying remove the mark, although a leader of version 0.10.0 has carried it out.
    pub(in crate::mount) async fn end_mark(
        self: &Arc<Self>,
        ino: Ino,
        caller: Caller,
    ) -> Result<()> {
        let replica = self.filesystem().filter(|_| self.root_of(ino).is_none());
        let is_old = |link: &Arc<Link>| !link.knows_marks.load(Ordering::Relaxed);
        let has_old_leader = self.state.lock().contact.link.as_ref().is_some_and(is_old);
        if has_old_leader
            && replica.is_some_and(|replica| replica.is_incomplete(ino).unwrap_or(false))
        {
            let name = INCOMPLETE_XATTR.into();
            self.change(Change::RemoveXattr { ino, name }, caller, None)
                .await?;
        }
        Ok(())
    }

    /// Notes that operations were carried out, by a call that knew the queue up to this position. It may have removed
    /// the marks of inodes that later operations fill again.
    pub(super) fn note_marked(&self, position: u64) {
        self.write_behind.state.lock().marked = position;
        self.write_behind.markable.notify_one();
    }

    /// Sends the news that no call from the queue has carried in time. Runs until the future is dropped.
    pub(in crate::mount) async fn keep_marks(&self) {
        loop {
            self.write_behind.markable.notified().await;
            sleep(MARK_DELAY).await;
            if let Err(error) = self.send_marks().await {
                tracing::debug!(%error, "the volume does not learn now which files are incomplete");
                self.write_behind.markable.notify_one();
            }
        }
    }

    /// Has the leader mark all that the queue is still going to fill.
    pub(super) async fn send_marks(&self) -> Result<()> {
        let behind = &self.write_behind;
        let (queue, done, known) = {
            let state = behind.state.lock();
            match state.pending().filter(|queue| queue.end() > state.marked) {
                Some(queue) => (Arc::clone(queue), state.done, state.marked),
                None => return Ok(()),
            }
        };
        let (_, link) = self.linked().await?;
        if self.knows_marks(&link).await? == Some(false) {
            return Ok(());
        }
        let nothing = QueuedOperations {
            after: done,
            operations: Vec::new(),
            data: WriteData::Inline(Bytes::new()),
            skipped_parts: 0,
        };
        let end = queue.end();
        let unsent = blocking(|| unsent(&queue, &nothing, (known, end)));
        let mut is_understood = true;
        let call = MarkCall {
            mount: self,
            call: Call::QueuedWithMarks(nothing, unsent),
            is_understood: &mut is_understood,
        };
        self.call(call, None).await?;
        let state = &mut *behind.state.lock();
        // A call from the queue that has come between may have removed marks, or made the leader ignore this one.
        if is_understood && (state.done, state.marked) == (done, known) {
            state.marked = end;
        } else {
            behind.markable.notify_one();
        }
        Ok(())
    }
}
