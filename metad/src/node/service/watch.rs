//! Watches: each watcher reads the change log of the state machine at its own pace.
//!
//! ```text
//! apply -> change log (bounded, shared) -> one task per watcher: filter, decode -> queue of QUEUE events -> network
//! ```
//!
//! Apply never waits for a watcher. A watcher that falls behind the change log, or accepts no event for
//! [`WatchLimits::stall`], is disconnected with an error and may resume where it was.

use crate::node::peers::staleness::Staleness;
use crate::state::kv::KvError;
use crate::state::row::{self, Table};
use crate::state_machine::StateMachine;
use crate::state_machine::change_log::EntryChanges;
use parking_lot::Mutex;
use qsfs_proto::api::MetadError;
use qsfs_proto::server::{CallError, Watch};
use qsfs_proto::watch::{Change, WatchEvent, WatchRequest};
use qsfs_zstor::id::{DatafileId, VolumeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Events queued between a watcher's task and the network, which has its own buffers.
const QUEUE: usize = 16;

/// Limits for the watchers of a node.
#[derive(Debug, Clone, Copy)]
pub struct WatchLimits {
    /// Maximum number of watchers on this node.
    pub watchers_max: usize,
    /// Maximum number of watchers per caller. The subject of its certificate identifies a caller.
    pub per_caller_max: usize,
    /// A watcher that accepts no event for this time is disconnected.
    pub stall: Duration,
    /// Interval of progress events while nothing changes.
    pub progress: Duration,
    /// A node that has not been up to date for this time refuses watches: another node may know more.
    pub stale_max: Duration,
    /// Longest wait for an index that another node has reported and that is not applied here yet.
    pub behind_max: Duration,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self {
            watchers_max: 1_024,
            per_caller_max: 64,
            stall: Duration::from_secs(10),
            progress: Duration::from_secs(2),
            stale_max: Duration::from_secs(13),
            behind_max: Duration::from_secs(2),
        }
    }
}

/// All watchers of a node.
pub struct Watchers {
    machine: StateMachine,
    fresh: Staleness,
    limits: WatchLimits,
    stop: CancellationToken,
    counts: Mutex<BTreeMap<String, usize>>,
}

/// A place among the watchers; released when dropped.
struct WatchSlot {
    watchers: Arc<Watchers>,
    caller: String,
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        let mut counts = self.watchers.counts.lock();
        if let Some(count) = counts.get_mut(&self.caller) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.caller);
            }
        }
    }
}

fn busy(text: String) -> CallError {
    MetadError::Busy(text).into()
}

impl Watchers {
    /// Creates an empty set of watchers. All watches end when `stop` is cancelled.
    pub fn new(
        machine: StateMachine,
        fresh: Staleness,
        limits: WatchLimits,
        stop: CancellationToken,
    ) -> Self {
        Self {
            machine,
            fresh,
            limits,
            stop,
            counts: Mutex::default(),
        }
    }

    fn reserve_slot(self: &Arc<Self>, caller: &str) -> Result<WatchSlot, CallError> {
        let mut counts = self.counts.lock();
        let all: usize = counts.values().sum();
        if all >= self.limits.watchers_max {
            return Err(busy(format!("this metad already serves {all} watches")));
        }
        let own = counts.entry(caller.to_owned()).or_default();
        if *own >= self.limits.per_caller_max {
            return Err(busy(format!("{caller} already has {own} watches here")));
        }
        *own += 1;
        Ok(WatchSlot {
            watchers: Arc::clone(self),
            caller: caller.to_owned(),
        })
    }

    /// Refuses to serve watches from a state that is too old.
    fn check_fresh(&self) -> Result<(), CallError> {
        let since = match self.fresh.age() {
            Some(age) if age <= self.limits.stale_max => return Ok(()),
            Some(age) => format!("for {} s", age.as_secs()),
            None => "since it was started".into(),
        };
        let text = format!("this metad has not been up to date {since}: watch at another one");
        Err(MetadError::Unreachable(text).into())
    }

    /// Waits until the index from which a watch resumes is applied here; another node may have been ahead. An index
    /// that never arrives is from another cluster, or from this one before it was restored.
    pub async fn wait_for_index(&self, request: &WatchRequest) -> Result<(), CallError> {
        let mut applied = self.machine.applied_index();
        let comes = applied.wait_for(|applied| request.after.is_none_or(|after| *applied >= after));
        let came = timeout(self.limits.behind_max, comes).await.is_ok();
        came.then_some(())
            .ok_or_else(|| too_old(self.machine.applied()))
    }

    /// Starts a watch for `caller`.
    pub fn open(self: &Arc<Self>, caller: &str, request: WatchRequest) -> Result<Watch, CallError> {
        self.check_fresh()?;
        let slot = self.reserve_slot(caller)?;
        let after = request
            .after
            .unwrap_or(*self.machine.applied_index().borrow());
        // Checked before the watch starts, so that the client can try another node.
        self.machine.changes_after(after).map_err(too_old)?;
        let (sender, events) = mpsc::channel(QUEUE);
        let (end, ended) = oneshot::channel();
        let watcher = Watcher {
            watchers: Arc::clone(self),
            request,
            position: after,
            sender,
        };
        tokio::spawn(async move {
            let _slot = slot;
            if let Err(Some(error)) = watcher.run().await {
                // The watcher may have gone away.
                let _ = end.send(error);
            }
        });
        Ok(Watch { events, ended })
    }
}

fn too_old(oldest: u64) -> CallError {
    MetadError::TooOld { oldest }.into()
}

struct Watcher {
    watchers: Arc<Watchers>,
    request: WatchRequest,
    position: u64,
    sender: mpsc::Sender<WatchEvent>,
}

/// Why a watch ended; `None` if the watcher went away or the node stops.
type End = Option<CallError>;

impl Watcher {
    async fn run(mut self) -> Result<(), End> {
        let Watchers { limits, stop, .. } = &*Arc::clone(&self.watchers);
        let mut applied = self.watchers.machine.applied_index();
        self.send(WatchEvent::Began(self.position)).await?;
        let mut told = Instant::now();
        loop {
            applied.borrow_and_update();
            let from = self.position;
            let page = self.watchers.machine.changes_after(from);
            let page = page.map_err(|oldest| Some(too_old(oldest)))?;
            for noted in page.entries {
                let changes = changes(&noted, &self.request).map_err(|error| {
                    tracing::error!(%error, "cannot decode a change");
                    Some(MetadError::Unreachable(error.to_string()).into())
                })?;
                self.position = noted.index;
                if !changes.is_empty() {
                    let index = noted.index;
                    self.send(WatchEvent::Changes { index, changes }).await?;
                    told = Instant::now();
                }
            }
            self.position = page.through;
            if told.elapsed() >= limits.progress {
                self.watchers.check_fresh().map_err(Some)?;
                self.send(WatchEvent::Progress(self.position)).await?;
                told = Instant::now();
            }
            if self.position != from {
                continue;
            }
            tokio::select! {
                changed = applied.changed() => changed.map_err(|_| None)?,
                () = sleep_until(told + limits.progress) => {}
                () = self.sender.closed() => return Err(None),
                () = stop.cancelled() => return Err(None),
            }
        }
    }

    async fn send(&self, event: WatchEvent) -> Result<(), End> {
        let Watchers { limits, stop, .. } = &*self.watchers;
        tokio::select! {
            sent = timeout(limits.stall, self.sender.send(event)) => match sent {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) => Err(None),
                Err(_) => {
                    let text = format!("the watch was closed: no event was accepted for {:?}; resume it", limits.stall);
                    Err(Some(busy(text)))
                }
            },
            () = stop.cancelled() => Err(None),
        }
    }
}

/// The changes of a log entry that the watcher asked for.
fn changes(noted: &EntryChanges, request: &WatchRequest) -> Result<Vec<Change>, KvError> {
    let mut found = Vec::new();
    for (key, value) in &noted.rows {
        if let Some(change) = change(key, value.as_deref(), request)? {
            found.push(change);
        }
    }
    Ok(found)
}

fn change(
    key: &[u8],
    value: Option<&[u8]>,
    request: &WatchRequest,
) -> Result<Option<Change>, KvError> {
    const RECORD: u8 = Table::Record as u8;
    const VOLUME: u8 = Table::Volume as u8;
    const BACKEND: u8 = Table::Backend as u8;
    let of_volume = || -> Result<Option<VolumeId>, KvError> {
        let id = VolumeId::from_bytes(row::array_at(key, 1)?);
        Ok(Some(id).filter(|id| request.volume.is_none_or(|wanted| wanted == *id)))
    };
    Ok(match (key.first(), value) {
        (Some(&RECORD), value) if request.records => match (of_volume()?, value) {
            (None, _) => None,
            (Some(_), Some(value)) => Some(Change::Record(Box::new(row::decode(key, value)?))),
            (Some(volume), None) => Some(Change::RecordRemoved {
                volume,
                datafile: DatafileId(row::number_at(key, 17)?),
            }),
        },
        (Some(&VOLUME), value) if request.volumes => match (of_volume()?, value) {
            (None, _) => None,
            (Some(_), Some(value)) => Some(Change::Volume(Box::new(row::decode(key, value)?))),
            (Some(volume), None) => Some(Change::VolumeRemoved(volume)),
        },
        (Some(&BACKEND), Some(value)) if request.backends => {
            Some(Change::Backend(row::decode(key, value)?))
        }
        (Some(&(RECORD | VOLUME | BACKEND)), _) => None,
        // Settings are the only other rows in the change log.
        (_, Some(value)) if request.settings => Some(Change::Settings(row::decode(key, value)?)),
        _ => None,
    })
}

#[cfg(test)]
#[path = "watch/tests.rs"]
mod tests;
