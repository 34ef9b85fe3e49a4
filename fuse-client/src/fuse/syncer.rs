//! The sync thread. All requests that arrive during one sync are answered by the next one.

use crate::filesystem::FileSystem;
use crate::fuse::convert::answer;
use fuser::ReplyEmpty;
use qsfs_metrics::HistogramTimer;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use tracing::Span;

struct SyncRequest {
    reply: ReplyEmpty,
    /// Span of the request. A shared sync is logged in the span of its first request.
    span: Span,
    _timer: HistogramTimer,
}

/// Sends fsync requests to the sync thread, which ends when this is dropped. The queue contains at most one request per
/// process that waits in `fsync`.
pub(super) struct FsyncThread {
    queue: Sender<SyncRequest>,
}

impl FsyncThread {
    pub(super) fn start(filesystem: Arc<FileSystem>) -> std::io::Result<Self> {
        let (queue, requests) = channel();
        std::thread::Builder::new()
            .name("fsync".into())
            .spawn(move || run(&filesystem, &requests))?;
        Ok(Self { queue })
    }

    pub(super) fn sync(&self, reply: ReplyEmpty, _timer: HistogramTimer) {
        let span = Span::current();
        if let Err(unsent) = self.queue.send(SyncRequest {
            reply,
            span,
            _timer,
        }) {
            unsent.0.reply.error(fuser::Errno::EIO);
        }
    }
}

fn run(filesystem: &FileSystem, requests: &Receiver<SyncRequest>) {
    while let Ok(first) = requests.recv() {
        let _span = first.span.clone().entered();
        let waiting: Vec<SyncRequest> = std::iter::once(first).chain(requests.try_iter()).collect();
        match filesystem.sync() {
            Ok(()) => waiting.into_iter().for_each(|request| request.reply.ok()),
            Err(error) => {
                let errno = answer("fsync", &error);
                for request in waiting {
                    request.reply.error(errno);
                }
            }
        }
    }
}
