//! Keeps metad informed about changes that exist only on the machine of a running mount ([`crate::stranded`]).
//!
//! A writer reports such changes before anything has failed, because it cannot do so after its machine is lost.
//!
//! A leading shared mount usually answers only changes that are in the tail. What it has not pushed is kept aside like
//! the changes of any writer, but is deleted when the [term](WriterTerm) of a later writer covers it.

use crate::error::MountError;
use crate::push::transfer::TransferContext;
use crate::recover::taken_back::undone_pushes;
use crate::session::mount::Mount;
use crate::stranded::{self, describe, is_exported_in_place};
use qsfs_fs::namespace::WriterTerm;
use qsfs_proto::api::{MetadError, StrandedData};
use qsfs_proto::clock::now_ms;
use qsfs_proto::ticks::{next_idle_tick, next_tick};
use qsfs_shared::SharedMount;
use qsfs_zstor::id::{ClientId, DatafileId};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::task::block_in_place;

/// Deadline of a report on a fast network. It is short, because `sync` and the end of a mount wait for it.
const REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// The age from which a change that is not in the tail is reported. Losing younger changes is a normal risk of every
/// writer.
pub(in crate::session) const USUAL_WINDOW: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same for an idle writer, which can hardly have anything new to report. Each look wakes several threads.
const IDLE_LOOK_EVERY: Duration = Duration::from_secs(30);
/// For how long a shared mount waits for the next writer to say whether it has the changes that were kept aside.
const TERM_WAIT_MAX: Duration = Duration::from_secs(60);

/// The report that metad holds about this state directory, as far as this mount knows.
#[derive(PartialEq)]
enum Reported {
    Unknown,
    Known(Option<StrandedData>),
}

pub(in crate::session) struct StrandedReporter {
    context: TransferContext,
    mount: Arc<Mount>,
    client: ClientId,
    reported: Mutex<Reported>,
    begun: Instant,
    /// Whether this is a shared mount that will learn what the next writer has taken over.
    awaits_term: AtomicBool,
    /// Held while copies are deleted.
    removing: parking_lot::Mutex<()>,
    /// The pushes that the volume has gone back behind. Their files keep their names until the mount ends, because an
    /// export may be reading them.
    undone: parking_lot::Mutex<BTreeSet<DatafileId>>,
    /// Set if this is a shared mount, which may have a queue of write-behind.
    pub(in crate::session) shared: OnceLock<Weak<SharedMount>>,
}

impl StrandedReporter {
    pub(in crate::session) fn new(
        context: &TransferContext,
        mount: &Arc<Mount>,
        client: ClientId,
        awaits_term: bool,
    ) -> Arc<Self> {
        // A power cut can take the note of a report, but then leaves journals that are not pushed.
        let was_interrupted = !mount.store.unpushed_journals().is_empty();
        let reported = match was_interrupted || stranded::is_reported(mount.store.dir()) {
            true => Reported::Unknown,
            false => Reported::Known(None),
        };
        Arc::new(Self {
            context: context.clone(),
            mount: Arc::clone(mount),
            client,
            reported: Mutex::new(reported),
            begun: Instant::now(),
            awaits_term: awaits_term.into(),
            removing: parking_lot::Mutex::default(),
            undone: parking_lot::Mutex::default(),
            shared: OnceLock::new(),
        })
    }

    pub(in crate::session) fn stop_awaiting_term(&self) {
        self.awaits_term.store(false, Ordering::Release);
    }

    /// Whether it is too early to call the changes that this mount has not pushed stranded.
    pub(in crate::session) fn awaits_term(&self) -> bool {
        self.awaits_term.load(Ordering::Acquire)
    }

    /// Deletes what was kept aside although the volume has it, and returns the newest term. Blocking.
    pub(in crate::session) fn remove_copies(&self) -> Option<WriterTerm> {
        let _removing = self.removing.lock();
        let term = self.mount.filesystem.namespace().writer_term().ok()??;
        let store = &self.mount.store;
        // A restore of metad may have lost what the volume had in an earlier term.
        if term.epoch.0 >= self.context.cluster.began_anew()
            && let Err(error) = stranded::remove_covered(store.media(), store.dir(), term)
        {
            tracing::debug!(%error, "cannot delete a copy of changes that the volume has");
        }
        Some(term)
    }

    /// Checks periodically for stranded changes and updates the report. Runs until the future is dropped.
    pub(in crate::session) async fn run(self: Arc<Self>) {
        let mut looked: Option<Instant> = None;
        let mut compared_start = None;
        let mut reported_start = Some(0);
        loop {
            let start = Some(self.context.cluster.began_anew());
            if self.mount.store.fenced().is_some() && compared_start != start {
                match self.find_undone().await {
                    Ok(()) => compared_start = start,
                    Err(error) => tracing::debug!(%error, "cannot look for undone pushes yet"),
                }
            }
            // A cluster that has started again may have a report which this mount has withdrawn on the other side.
            if reported_start != start
                && !self.context.cluster.reads_copy()
                && !self.context.cluster.is_read_only()
            {
                reported_start = start;
                *self.reported.lock().await = Reported::Unknown;
            }
            if !self.is_idle_writer() || looked.is_none_or(|at| at.elapsed() >= IDLE_LOOK_EVERY) {
                looked = Some(Instant::now());
                self.update(USUAL_WINDOW).await;
            }
            match self.is_idle_writer() {
                true => next_idle_tick().await,
                false => next_tick(LOOK_EVERY).await,
            }
        }
    }

    /// A fenced writer may run on for days. If the volume has gone back, what this writer has pushed is stranded too.
    async fn find_undone(&self) -> Result<(), MountError> {
        let store = &self.mount.store;
        let cluster = self.context.cluster.as_ref();
        let undone =
            undone_pushes(cluster, store.media(), store.dir(), self.context.volume).await?;
        *self.undone.lock() = undone;
        Ok(())
    }

    /// Returns the datafiles that this fenced writer has pushed, and that the volume is known to lack.
    pub(in crate::session) fn undone(&self) -> BTreeSet<DatafileId> {
        self.undone.lock().clone()
    }

    /// Whether this is an unshared writer that has pushed everything and reported nothing.
    fn is_idle_writer(&self) -> bool {
        let store = &self.mount.store;
        self.reported
            .try_lock()
            .is_ok_and(|reported| *reported == Reported::Known(None))
            && self.shared.get().is_none()
            && self.mount.pusher().is_some()
            && store.fenced().is_none()
            && store.at_risk().bytes == 0
    }

    /// Sends a report if the last report is no longer true. Changes younger than `window` do not count.
    pub(in crate::session) async fn update(&self, window: Duration) {
        let mut reported = self.reported.lock().await;
        let data = match block_in_place(|| self.find(window)) {
            Ok(Reported::Known(data)) if *reported != Reported::Known(data.clone()) => data,
            Ok(_) => return,
            Err(error) => return tracing::debug!(%error, "cannot look for stranded data"),
        };
        *reported = Reported::Unknown;
        let cluster = self.context.cluster.as_ref();
        let dir = self.mount.store.dir();
        match stranded::report(
            cluster,
            dir,
            (self.context.volume, self.client),
            data.clone(),
            REPORT_DEADLINE,
        )
        .await
        {
            // Count a refusal as delivered: an older metad refuses the report, and would do so again.
            Ok(())
            | Err(MountError::Metad {
                reason: MetadError::Invalid(_),
                ..
            }) => {
                if self.awaits_term() && data.as_ref().is_some_and(|data| data.kept_aside) {
                    tracing::error!(
                        "the volume may lack changes that were made through this mount; they are kept aside, and \
                         `qsfs cache export` gets their files back"
                    );
                }
                *reported = Reported::Known(data);
            }
            Err(error) => tracing::debug!(%error, "the report is sent again soon"),
        }
    }

    /// Returns the report that metad should have now. Blocking.
    fn find(&self, window: Duration) -> Result<Reported, MountError> {
        let store = &self.mount.store;
        let epoch = self.context.epoch.get();
        let dir = store.dir();
        let term = self.remove_copies();
        let aside = stranded::find_kept_aside(dir)?;
        let is_undecided = match &aside {
            Some(aside) => {
                term.is_none_or(|term| term.epoch <= aside.epoch)
                    && self.begun.elapsed() < TERM_WAIT_MAX
            }
            None => store.fenced().is_some(),
        };
        if is_undecided && self.awaits_term() {
            return Ok(Reported::Unknown);
        }
        let shared = self.shared.get().and_then(Weak::upgrade);
        let queued = shared.map(|mount| mount.queue_backlog());
        let is_queue_behind = match queued {
            Some((bytes, age)) => bytes > 0 && age >= window,
            // The mount has not begun to send what a former process has left.
            None => stranded::queued::has_queue(dir),
        };
        if aside.is_none() && is_queue_behind {
            return Ok(Reported::Known(Some(stranded::queued::describe_queue(dir))));
        }
        let undone = self.undone();
        if aside.is_some() || (store.unpushed_journals().is_empty() && undone.is_empty()) {
            return Ok(Reported::Known(aside));
        }
        Ok(if store.fenced().is_some() {
            Reported::Known(
                (!is_exported_in_place(dir, epoch, &undone)?).then(|| describe(dir, epoch, true)),
            )
        } else if self.mount.pusher().is_some() {
            // The first round of the tail carries the changes of earlier epochs, which were answered.
            let is_unanswered = term
                .is_some_and(|term| term.epoch == epoch && term.answers_from_tail)
                && self.mount.tail.with(|tail| tail.sent > 0);
            let is_behind = !is_unanswered && self.is_behind(window);
            Reported::Known(is_behind.then(|| describe(dir, epoch, false)))
        } else {
            // The changes are those of an earlier writer, whose report stays.
            Reported::Unknown
        })
    }

    /// Whether changes older than `window` are neither committed nor in the tail.
    fn is_behind(&self, window: Duration) -> bool {
        let Some(oldest_ms) = self.mount.store.at_risk().oldest_ms else {
            return false;
        };
        let newest = self.mount.filesystem.namespace().applied_sequence();
        let since_ms = self.mount.tail.with(|tail| {
            let since_ms = if tail.on {
                tail.unsent_since_ms
            } else {
                oldest_ms
            };
            (tail.sent < newest).then_some(since_ms)
        });
        since_ms
            .is_some_and(|since_ms| Duration::from_millis(now_ms().abs_diff(since_ms)) >= window)
    }
}
