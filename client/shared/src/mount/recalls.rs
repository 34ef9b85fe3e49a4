//! Waits for the owners of trees to give them up, and tells the status for what programs wait.

use super::calls::failure;
use super::{Result, SharedMount};
use crate::protocol::{Answer, ExpiredOwner, Request};
use parking_lot::Mutex;
use qsfs_fs::namespace::Ino;
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// A call that has waited for a tree for more than a moment.
#[derive(Debug)]
pub(super) struct RecallWait {
    since: Instant,
    root: Ino,
    host_name: String,
}

/// Each wait ends by being dropped, also when its call is interrupted.
#[derive(Debug, Default)]
pub(super) struct RecallWaits(Mutex<Vec<Weak<RecallWait>>>);

impl RecallWaits {
    pub(super) fn add(&self, since: Instant, root: Ino, host_name: String) -> Arc<RecallWait> {
        let wait = RecallWait {
            since,
            root,
            host_name,
        };
        let (wait, mut waits) = (Arc::new(wait), self.0.lock());
        waits.retain(|wait| wait.strong_count() > 0);
        waits.push(Arc::downgrade(&wait));
        wait
    }

    /// Describes the longest wait.
    pub(super) fn problem(&self) -> Option<String> {
        let wait = self
            .0
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .min_by_key(|wait| wait.since)?;
        let (seconds, root) = (wait.since.elapsed().as_secs(), wait.root.0);
        let owner = Some(wait.host_name.as_str()).filter(|name| !name.is_empty());
        Some(format!(
            "for {seconds} s, a program waits until the mount with --write-behind on {} has sent its changes in or \
             below inode {root}",
            owner.unwrap_or("another machine")
        ))
    }
}

impl SharedMount {
    /// Waits until no living mount owns these trees, and the replica has all that was queued for them.
    pub(super) async fn recall(&self, roots: Vec<Ino>, expired: ExpiredOwner) -> Result<()> {
        let since = Instant::now();
        let mut shown = None;
        loop {
            let (view, link) = self.linked().await?;
            let Some(reply) = link.ask(Request::Recall(roots.clone(), expired)).await else {
                continue;
            };
            match reply.answer {
                Answer::Done(_) if self.until_visible(&view, reply.sequence).await? => {
                    return Ok(());
                }
                Answer::Done(_) => {}
                Answer::Owned(root, host_name) => {
                    drop(shown.replace(self.recall_waits.add(since, root, host_name)));
                }
                answer if self.is_repeated(&answer, since, None).await => {}
                answer => return Err(failure(&answer)),
            }
        }
    }

    /// Takes a file from another mount that owns it, before it is locked.
    pub(super) async fn recall_file(&self, ino: Ino) -> Result<()> {
        let tree = self.view().await?.filesystem.namespace().owners().of(ino);
        match tree.filter(|tree| tree.mount != self.identity.mount) {
            Some(tree) => self.recall(vec![tree.root], ExpiredOwner::LosesTree).await,
            None => Ok(()),
        }
    }

    /// Waits until all living mounts have given up their present trees, apart from those whose work is blocked.
    #[doc(hidden)]
    pub async fn recall_all(&self) -> Result<()> {
        let roots = self.catch_up_with_all().await?;
        match roots.is_empty() {
            true => Ok(()),
            false => self.recall(roots, ExpiredOwner::KeepsTree).await,
        }
    }
}
