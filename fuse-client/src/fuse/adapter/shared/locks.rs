//! Answers the requests for locks.
//!
//! A program may wait for a lock for ever, and must not notice that the process of the mount is replaced. So a pause of
//! the mount withdraws such a request from the leader and *parks* it. Whichever process goes on asks the leader again.

use crate::fuse::AdapterParts;
use crate::fuse::adapter::serving::Outcome;
use crate::fuse::convert::logged;
use crate::fuse::signals::WaitKind;
use crate::fuse::waits::RequestSource;
use fuser::{Errno, RequestId};
use parking_lot::Mutex;
use qsfs_shared::{FileHandle, FileLock, SharedMount};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The length of `fuse_out_header` in `linux/fuse.h`, which is the whole answer to a request for a lock.
const ANSWER_BYTES: u32 = 16;

/// A request for a lock that has no answer yet.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct AskedLock {
    pub(super) source: RequestSource,
    pub(super) handle: u64,
    pub(super) lock: FileLock,
    pub(super) waits: bool,
    /// Whether the kernel has reported a signal of the caller to a former process. It reports none again.
    pub(super) was_signalled: bool,
}

pub(super) struct LockRequests {
    mount: Arc<SharedMount>,
    parts: AdapterParts,
    /// By the ids of the requests, which rise.
    parked: Mutex<BTreeMap<u64, AskedLock>>,
}

impl LockRequests {
    pub(super) fn new(mount: Arc<SharedMount>, parts: AdapterParts) -> Arc<Self> {
        Arc::new(Self {
            mount,
            parts,
            parked: Mutex::default(),
        })
    }

    /// Takes a lock in a task, and answers.
    pub(super) fn begin(
        self: &Arc<Self>,
        asked: AskedLock,
        handle: Arc<FileHandle>,
        answer: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        let kind = match asked.waits {
            true => WaitKind::Lock,
            false => WaitKind::Leader,
        };
        let wait = self.parts.waits.begin_for(asked.source, kind);
        if asked.was_signalled {
            let _ = self.parts.waits.interrupt(RequestId(asked.source.request));
        }
        let (this, gate) = (Arc::clone(self), Arc::clone(&self.parts.workers.gate));
        let mut unfinished = gate.answer_later();
        self.parts.runtime.spawn(async move {
            let outcome = loop {
                if let Some(outcome) = this.lock(asked, &handle, wait.interrupted()).await {
                    break outcome;
                }
                this.parked.lock().insert(asked.source.request, asked);
                drop(unfinished);
                unfinished = gate.answer_when_open().await;
                this.parked.lock().remove(&asked.source.request);
            };
            answer(outcome.map_err(|error| logged("lock", error.errno(), &error)));
            drop(unfinished);
        });
    }

    /// Returns `None` if a pause of the mount has withdrawn the request.
    async fn lock(
        &self,
        asked: AskedLock,
        handle: &FileHandle,
        interrupted: &CancellationToken,
    ) -> Option<Outcome<()>> {
        let withdrawn = interrupted.child_token();
        let mut locking = pin!(self.mount.lock(handle, asked.lock, asked.waits, &withdrawn));
        tokio::select! {
            outcome = &mut locking => return Some(outcome),
            () = self.parts.workers.gate.until_closed(), if asked.waits => withdrawn.cancel(),
        }
        // The leader decides whether a withdrawn request has got the lock.
        match locking.await {
            Err(error) if error.errno() == libc::EINTR && !interrupted.is_cancelled() => None,
            outcome => Some(outcome),
        }
    }

    /// Returns the requests of a paused mount.
    pub(super) fn save(&self) -> Vec<AskedLock> {
        let save = |asked: &AskedLock| AskedLock {
            was_signalled: self.parts.waits.is_signalled(asked.source),
            ..*asked
        };
        self.parked.lock().values().map(save).collect()
    }
}

/// Answers a request that a former process has read, which fuser cannot do.
pub(super) fn answer_inherited(
    device: impl AsFd,
    source: RequestSource,
    outcome: Result<(), Errno>,
) {
    let error = outcome.err().map_or(0, |errno| -errno.code());
    let answer = [
        &ANSWER_BYTES.to_ne_bytes()[..],
        &error.to_ne_bytes(),
        &source.request.to_ne_bytes(),
    ];
    if let Err(error) = rustix::io::write(device, &answer.concat()) {
        tracing::warn!(%error, "cannot answer a request for a lock that the former process has read");
    }
}
