//! Sends the commit index to a follower with the next entries, or in a message of its own after a short delay.
//!
//! openraft sends a separate message for every commit, and no entries to that follower until it is answered. That
//! doubles the messages and delays new proposals. So a message without entries to a follower that has just replied is
//! held back, and openraft is told that it was answered. The next entries carry the same commit index; if there are
//! none within [`DELAY_MAX`], the message is sent.
//!
//! As a side effect openraft's time of the follower's last acknowledgement is too new by up to this delay. openraft
//! only reports that time. The heartbeats that confirm a leader for reads are never held back: each round uses new
//! connections, on which nothing was answered before.

use super::network::PeerLink;
use crate::raft::{LogId, TypeConfig};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

/// How long a message without entries is held back at most.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(5);

/// Messages held back on one connection to a follower.
#[derive(Default)]
pub(super) struct CommitNotices {
    /// When the newest request that was answered had been sent.
    answered: Option<Instant>,
    delayed: Arc<DelayedNotice>,
    sender: Option<AbortOnDropHandle<()>>,
}

#[derive(Default)]
struct DelayedNotice {
    /// The newest message that is held back, and the time since which messages have been held back.
    newest: Mutex<Option<(Instant, AppendEntriesRequest<TypeConfig>)>>,
    filled: Notify,
}

impl CommitNotices {
    /// Holds back a message without entries if the follower has just replied. Otherwise returns false, and it must be
    /// sent now.
    pub(super) fn delay(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        link: &Arc<PeerLink>,
    ) -> bool {
        if self.answered.is_none_or(|at| at.elapsed() >= DELAY_MAX) {
            return false;
        }
        let copy = AppendEntriesRequest {
            vote: request.vote,
            prev_log_id: request.prev_log_id,
            entries: Vec::new(),
            leader_commit: request.leader_commit,
        };
        let mut newest = self.delayed.newest.lock();
        let since = newest.as_ref().map(|(since, _)| *since);
        *newest = Some((since.unwrap_or_else(Instant::now), copy));
        drop(newest);
        if since.is_none() {
            self.delayed.filled.notify_one();
        }
        if self.sender.is_none() {
            let sender = send_delayed(Arc::clone(&self.delayed), Arc::clone(link));
            self.sender = Some(AbortOnDropHandle::new(tokio::spawn(sender)));
        }
        true
    }

    /// Records that a request sent at `sent` was answered. It carried the commit index `told`.
    pub(super) fn answered(&mut self, sent: Instant, told: Option<LogId>) {
        self.answered = Some(sent);
        let mut newest = self.delayed.newest.lock();
        if newest
            .as_ref()
            .is_some_and(|(_, delayed)| delayed.leader_commit <= told)
        {
            *newest = None;
        }
    }
}

/// Sends messages that were held back for [`DELAY_MAX`]. The answer is ignored: the next request meets the same error.
async fn send_delayed(delayed: Arc<DelayedNotice>, link: Arc<PeerLink>) {
    loop {
        delayed.filled.notified().await;
        loop {
            let since = delayed.newest.lock().as_ref().map(|(since, _)| *since);
            let Some(due) = since.map(|since| since + DELAY_MAX) else {
                break;
            };
            if Instant::now() < due {
                sleep_until(due).await;
                continue;
            }
            let request = delayed.newest.lock().take();
            if let Some((_, request)) = request {
                drop(link.append(request).await);
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::super::network::{Network, Transport};
    use super::*;
    use crate::environment::Environment;
    use crate::log::storage::LogStore;
    use crate::raft::Vote;
    use crate::state_machine::StateMachine;
    use async_trait::async_trait;
    use openraft::CommittedLeaderId;
    use qsfs_proto::dial::{ByteStream, Dial};
    use qsfs_zstor::id::MetadId;
    use std::io;
    use std::sync::OnceLock;

    /// Records that a connection was attempted, and refuses it.
    struct Asked(Notify);

    #[async_trait]
    impl Dial for Asked {
        async fn dial(&self, _: &str) -> io::Result<Box<dyn ByteStream>> {
            self.0.notify_one();
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    fn committed(index: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(LogId::new(CommittedLeaderId::new(1, 1), index)),
        }
    }

    #[tokio::test]
    async fn what_is_committed_is_told_with_the_next_entries_or_after_a_lull() {
        let asked = Arc::new(Asked(Notify::new()));
        let dir = tempfile::tempdir().unwrap();
        let link = Arc::new(PeerLink {
            network: Network::new(Transport::Over(asked.clone()), MetadId(1)),
            target: 2,
            address: "peer:1".into(),
            log: LogStore::open(&Environment::real(), &dir.path().join("log")).unwrap(),
            machine: StateMachine::open(dir.path()).unwrap(),
            bulk: OnceLock::new(),
        });
        let mut notices = CommitNotices::default();
        // The machine may be slower than the delay, so the answers in this test are in the future.
        let soon = Instant::now() + Duration::from_secs(600);
        assert!(!notices.delay(&committed(3), &link), "it never answered");
        notices.answered(soon, committed(2).leader_commit);
        assert!(notices.delay(&committed(3), &link));
        // Entries carried the same commit index.
        notices.answered(soon, committed(3).leader_commit);
        assert!(notices.delayed.newest.lock().is_none());
        // Entries carried a lower commit index, as when the leader's own disk is behind.
        assert!(notices.delay(&committed(4), &link));
        notices.answered(soon, committed(3).leader_commit);
        // So the message is sent.
        let told = tokio::time::timeout(Duration::from_secs(60), asked.0.notified());
        assert!(told.await.is_ok());
        notices.answered(Instant::now() - DELAY_MAX, None);
        assert!(
            !notices.delay(&committed(5), &link),
            "the answer is too old"
        );
    }
}
