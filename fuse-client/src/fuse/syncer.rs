//! Answers `fsync`. The worker that gets a request runs the sync, unless another worker is already syncing. All
//! requests that arrive during one sync are answered by the next sync, so syncs occupy one worker at most. An
//! interrupted request is answered at once, while its sync goes on.

use super::waits::SharedReply;
use crate::fuse::convert::answer;
use fuser::ReplyEmpty;
use parking_lot::Mutex;
use qsfs_fs::filesystem::FileSystem;
use qsfs_metrics::HistogramTimer;
use tracing::Span;

struct SyncRequest {
    reply: SharedReply<ReplyEmpty>,
    /// Span of the request. A shared sync is logged in the span of its first request.
    span: Span,
    _timer: HistogramTimer,
}

/// Lets the `fsync` requests that wait at the same time share one sync.
#[derive(Default)]
pub(super) struct Syncer {
    /// The requests for the next sync, at most one per thread that waits in `fsync`. `None` while no worker syncs.
    waiting: Mutex<Option<Vec<SyncRequest>>>,
}

impl Syncer {
    pub(super) fn sync(
        &self,
        filesystem: &FileSystem,
        reply: SharedReply<ReplyEmpty>,
        _timer: HistogramTimer,
    ) {
        let mut waiting = self.waiting.lock();
        let another_worker_syncs = waiting.is_some();
        let requests = waiting.get_or_insert_default();
        requests.retain(|request| !request.reply.is_interrupted());
        requests.push(SyncRequest {
            reply,
            span: Span::current(),
            _timer,
        });
        drop(waiting);
        if another_worker_syncs {
            return;
        }
        while let Some(requests) = self.take_waiting() {
            let _span = requests[0].span.clone().entered();
            let outcome = filesystem.sync().map_err(|error| answer("fsync", &error));
            for request in requests {
                match (request.reply.take(), outcome) {
                    (Some(reply), Ok(())) => reply.ok(),
                    (Some(reply), Err(errno)) => reply.error(errno),
                    (None, _) => {}
                }
            }
        }
    }

    /// Takes the requests for the next sync. Returns `None` if there are none; this worker then stops syncing, and the
    /// worker that gets the next request runs the next sync.
    fn take_waiting(&self) -> Option<Vec<SyncRequest>> {
        let mut waiting = self.waiting.lock();
        waiting.take_if(|requests| requests.is_empty());
        waiting.as_mut().map(std::mem::take)
    }
}
