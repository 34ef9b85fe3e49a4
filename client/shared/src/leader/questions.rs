//! Passes the questions of readers to the owners of trees, and their answers back.

use super::Leader;
use crate::protocol::{Answer, Delegation, ExpiredOwner, OwnerQuestion, ToMount};
use parking_lot::Mutex;
use qsfs_fs::namespace::Ino;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// A mount that has not said within this time that it knows questions has version 0.8.0.
const INTRODUCTION_WAIT_MAX: Duration = Duration::from_secs(5);
/// A question without an answer for this long is asked again.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(5);

/// The questions of one kind that were sent on one link. Their answers have the type `T`.
pub(super) struct Questions<T> {
    linked_at: Instant,
    /// `None` until the mount has said that it knows questions.
    open: Mutex<Option<OpenQuestions<T>>>,
}

struct OpenQuestions<T> {
    last_number: u64,
    waiting: HashMap<u64, oneshot::Sender<T>>,
}

impl<T> Questions<T> {
    pub(super) fn new() -> Self {
        Self {
            linked_at: Instant::now(),
            open: Mutex::default(),
        }
    }

    pub(super) fn allow(&self) {
        self.open.lock().get_or_insert_with(|| OpenQuestions {
            last_number: 0,
            waiting: HashMap::new(),
        });
    }

    /// Returns the number of a new question and the receiver of its answer, if the mount knows questions.
    fn begin(&self) -> Option<(u64, oneshot::Receiver<T>)> {
        let mut open = self.open.lock();
        let open = open.as_mut()?;
        let (sender, receiver) = oneshot::channel();
        open.waiting.retain(|_, waiting| !waiting.is_closed());
        open.last_number += 1;
        open.waiting.insert(open.last_number, sender);
        Some((open.last_number, receiver))
    }

    pub(super) fn deliver(&self, number: u64, answer: T) {
        let mut open = self.open.lock();
        if let Some(waiting) = open.as_mut().and_then(|open| open.waiting.remove(&number)) {
            // The reader may have stopped waiting.
            let _ = waiting.send(answer);
        }
    }
}

impl Leader {
    /// Returns `None` if the owner refuses, does not answer, or does not know delegations.
    pub(super) async fn ask_for_delegation(&self, root: Ino, time: Duration) -> Option<Delegation> {
        let tree = self.filesystem.namespace().owners().of(root)?;
        let link = self.state.lock().members.get(&tree.mount)?.link.clone()?;
        let (number, answer) = link.delegations.begin()?;
        link.send(ToMount::Delegate(number, root, time));
        let answer = link
            .closed
            .run_until_cancelled(timeout(ANSWER_WAIT_MAX, answer));
        answer.await?.ok()?.ok()?
    }

    pub(super) async fn ask_owner(&self, question: OwnerQuestion) -> Answer {
        if !self.has_lease() {
            return Answer::Again;
        }
        let tree = self.filesystem.namespace().owners().of(question.ino);
        let owner = tree.and_then(|tree| {
            let state = self.state.lock();
            let owner = state.members.get(&tree.mount)?;
            Some((tree.root, owner.link.clone(), owner.host_name.clone()))
        });
        let (root, link, host_name) = match owner {
            None => return Answer::Done(0),
            Some((_, None, _)) => return Answer::Again,
            Some((root, Some(link), host_name)) => (root, link, host_name),
        };
        let Some((number, answer)) = link.questions.begin() else {
            return match link.questions.linked_at.elapsed() < INTRODUCTION_WAIT_MAX {
                true => Answer::Again,
                false => self.recall(&[root], ExpiredOwner::KeepsTree).await,
            };
        };
        link.send(ToMount::Question(number, question));
        let answer = link
            .closed
            .run_until_cancelled(timeout(ANSWER_WAIT_MAX, answer));
        match answer.await {
            Some(Ok(Ok(answer))) => Answer::Owner(Box::new(answer), host_name),
            _ => Answer::Again,
        }
    }
}
