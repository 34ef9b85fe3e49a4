//! The requests that wait, and the thread that interrupts them.
//!
//! Once we have read a request, not even SIGKILL ends its caller before we answer. The kernel reports only the first
//! signal of a caller, without its number, and reports no signal for read-ahead and direct I/O. So while any request
//! waits, a thread polls the pending signals of all waiting callers. When the kernel reports a signal, the thread polls
//! at once.

use super::caller_identity::CallerIds;
use super::signals::{CallerState, WaitKind, ends_wait};
use fuser::{Errno, Request, RequestId};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Time between two checks of the callers.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The id of a request, and the thread that has sent it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct RequestSource {
    pub(super) request: u64,
    caller: u32,
}

struct WaitingRequest {
    /// The thread that has sent the request.
    caller: u32,
    kind: WaitKind,
    since: Instant,
    /// The kernel has reported a signal of the caller.
    signalled: bool,
    interrupt: Box<dyn FnOnce() + Send>,
}

#[derive(Default)]
struct WaitList {
    /// The waiting requests, by request id. There are at most as many as the kernel has unanswered requests.
    requests: HashMap<u64, WaitingRequest>,
    /// Whether the thread that checks the callers is running.
    watched: bool,
}

/// The requests that wait, which are ended early when their programs are interrupted.
pub(super) struct Waits {
    caller_ids: CallerIds,
    list: Mutex<WaitList>,
    signalled: Condvar,
}

impl std::fmt::Debug for Waits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waits").finish_non_exhaustive()
    }
}

/// Keeps a request in the list of waiting requests until this value is dropped.
struct Listed {
    waits: Arc<Waits>,
    request: u64,
}

/// The wait of a request that continues in a task.
pub(super) struct Wait {
    interrupted: CancellationToken,
    _listed: Listed,
}

impl Wait {
    /// Returns the token that is cancelled when the request is interrupted.
    pub(super) const fn interrupted(&self) -> &CancellationToken {
        &self.interrupted
    }

    /// Returns the result of the work, or drops the work and returns `None` if the request is interrupted.
    pub(super) async fn unless_interrupted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.interrupted.run_until_cancelled(work).await
    }
}

impl Waits {
    pub(super) fn new(caller_ids: CallerIds) -> Arc<Self> {
        Arc::new(Self {
            caller_ids,
            list: Mutex::default(),
            signalled: Condvar::new(),
        })
    }

    /// Begins the wait of a request that continues in a task.
    pub(super) fn begin(self: &Arc<Self>, request: &Request, kind: WaitKind) -> Wait {
        self.begin_for(self.source(request), kind)
    }

    pub(super) fn source(&self, request: &Request) -> RequestSource {
        RequestSource {
            request: request.request_id().0,
            caller: self.caller_ids.of(request),
        }
    }

    /// As [`Self::begin`], for a request that another process may have read.
    pub(super) fn begin_for(self: &Arc<Self>, source: RequestSource, kind: WaitKind) -> Wait {
        let interrupted = CancellationToken::new();
        let token = interrupted.clone();
        Wait {
            interrupted,
            _listed: self.list(source, kind, move || token.cancel()),
        }
    }

    /// Adds a request to the list of waiting requests. `interrupt` may be called on another thread, even while the
    /// request is being answered.
    fn list(
        self: &Arc<Self>,
        RequestSource { request, caller }: RequestSource,
        kind: WaitKind,
        interrupt: impl FnOnce() + Send + 'static,
    ) -> Listed {
        let waiting = WaitingRequest {
            caller,
            kind,
            since: Instant::now(),
            signalled: false,
            interrupt: Box::new(interrupt),
        };
        let mut list = self.list.lock();
        list.requests.insert(request, waiting);
        if !list.watched {
            let waits = Arc::clone(self);
            let thread = std::thread::Builder::new().name("interrupts".into());
            match thread.spawn(move || waits.watch()) {
                Ok(_) => list.watched = true,
                Err(error) => {
                    tracing::warn!(%error, "cannot start the thread that interrupts waiting programs")
                }
            }
        }
        Listed {
            waits: Arc::clone(self),
            request,
        }
    }

    /// Notes that the caller of a request has got a signal. A request that is not listed may be about to wait. The
    /// error is EAGAIN then, so that fuser repeats the interrupt for as long as the request has no answer.
    pub(super) fn interrupt(&self, request: RequestId) -> Result<(), Errno> {
        let mut list = self.list.lock();
        list.requests
            .get_mut(&request.0)
            .ok_or(Errno::EAGAIN)?
            .signalled = true;
        self.signalled.notify_one();
        Ok(())
    }

    /// Whether the caller of a request that was listed has got a signal.
    pub(super) fn is_signalled(&self, source: RequestSource) -> bool {
        let list = self.list.lock();
        list.requests
            .get(&source.request)
            .is_none_or(|one| one.signalled)
    }

    fn watch(&self) {
        let mut list = self.list.lock();
        loop {
            self.signalled.wait_for(&mut list, LOOK_EVERY);
            if list.requests.is_empty() {
                list.watched = false;
                return;
            }
            let looked = Instant::now();
            let callers: HashSet<u32> = list.requests.values().map(|one| one.caller).collect();
            let states: HashMap<u32, CallerState> = MutexGuard::unlocked(&mut list, || {
                let state = |caller| (caller, CallerState::of(caller));
                callers.into_iter().map(state).collect()
            });
            // Skip requests that were listed during the check, because their caller may have handled the signal before
            // it sent them.
            let ends = |_: &u64, one: &mut WaitingRequest| {
                let seen = states.get(&one.caller).filter(|_| one.since <= looked);
                seen.is_some_and(|&state| {
                    ends_wait(one.kind, state, one.signalled, looked - one.since)
                })
            };
            let ended: Vec<_> = list.requests.extract_if(ends).collect();
            MutexGuard::unlocked(&mut list, || {
                for (_, one) in ended {
                    tracing::debug!(caller = one.caller, kind = ?one.kind, "a waiting request is interrupted");
                    (one.interrupt)();
                }
            });
        }
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.waits.list.lock().requests.remove(&self.request);
    }
}

/// A reply that goes to whoever takes it first: the thread that finishes the request, or the one that interrupts it.
pub(super) struct SharedReply<R> {
    reply: Arc<Mutex<Option<R>>>,
    _listed: Listed,
}

impl<R: Send + 'static> SharedReply<R> {
    /// Lists a waiting request whose work cannot be cancelled. If the request is interrupted, `refuse` answers it.
    pub(super) fn new(
        waits: &Arc<Waits>,
        request: &Request,
        kind: WaitKind,
        reply: R,
        refuse: impl FnOnce(R) + Send + 'static,
    ) -> Self {
        let reply = Arc::new(Mutex::new(Some(reply)));
        let shared = Arc::clone(&reply);
        let _listed = waits.list(waits.source(request), kind, move || {
            if let Some(reply) = shared.lock().take() {
                refuse(reply);
            }
        });
        Self { reply, _listed }
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.reply.lock().is_none()
    }

    /// Returns the reply, unless the request was interrupted.
    pub(super) fn take(self) -> Option<R> {
        self.reply.lock().take()
    }
}
