//! Copies a volume to its mirror, in *rounds*:
//!
//! ```text
//! list the states -> take the volume's datafiles -> upload the missing ones -> write the state -> check -> prune
//!       ^-------- a datafile was released meanwhile, or another copier was active --------'
//! ```
//!
//! A pass keeps what it has uploaded, so each one has less to do, and a first copy of a changing volume ends.

mod check;
mod gaps;
mod holdings;
mod inventory;
mod prune;
mod publish;
mod reporter;
mod source;
mod spares;
mod transfer;
mod vanished;

use crate::error::MirrorError;
use crate::format::state::StateFile;
use crate::format::{README_FILE, readme};
use crate::mirror::Mirror;
use crate::target::Creation;
use futures::future::{BoxFuture, FutureExt};
use gaps::LostDatafiles;
use holdings::Holdings;
use inventory::VolumeInventory;
use qsfs_proto::api::Volume;
use qsfs_proto::backoff::Backoff;
use qsfs_proto::client::MetadClient;
use qsfs_proto::clock::millis;
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::internal::{MIRROR_CHECK_EVERY_MS, MirrorReport};
use qsfs_zstor::id::DatafileId;
use reporter::MirrorReporter;
use source::ClusterSource;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub use reporter::CopyProgress;

/// The passes after which a round gives up.
const PASSES_MAX: u32 = 20;
/// The bucket of an idle volume is looked at this often.
const IDLE_LOOK_EVERY: Duration = Duration::from_secs(24 * 3_600);
/// How often the copier looks whether a disk was plugged in or removed.
const DISK_LOOK_EVERY: Duration = Duration::from_secs(5);
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(1_800);

/// How much a check downloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    /// A few objects.
    Sample,
    /// Every object that a state needs.
    All,
}

/// What the user has asked for.
#[derive(Debug, Clone)]
pub struct CopierOptions {
    /// The name of the mirror in the status.
    pub name: String,
    /// How long a state stays after the next one has replaced it. `None` stands for the time that the mirror has noted.
    pub keep: Option<Duration>,
    /// How long the mirror may be behind without a finding.
    pub warn_after: Duration,
    /// Whether a mirror is begun in a directory even if that seems to lack its disk.
    pub create: bool,
    /// Whether the present states expire even if the volume has shrunk to less than half of their size.
    pub accept_shrink: bool,
    /// A check that is made in the first round, whether or not one is due.
    pub check: Option<CheckDepth>,
}

/// What a round has done.
#[derive(Debug, Clone, Default)]
pub struct RoundSummary {
    /// The newest state of the mirror; `None` if the volume was never written.
    pub state: Option<StateFile>,
    /// Whether this round has written that state.
    pub is_new: bool,
    /// The number of datafiles that were uploaded.
    pub copied_objects: u64,
    /// The size of these datafiles.
    pub copied_bytes: u64,
    /// The bytes of the second copies of journals and checkpoints, and of partial datafiles, that were uploaded.
    pub spare_bytes: u64,
    /// The datafiles that the newest state lacks, because the cluster has lost them.
    pub left_out: Vec<DatafileId>,
    /// The number of further datafiles that it lacks, because they have no record or do not decrypt.
    pub unrecorded: u64,
    /// The number of expired states that stay, because later states lack datafiles.
    pub states_before_gaps: u64,
    /// The bytes that a check has downloaded; `None` if there was no check.
    pub checked_bytes: Option<u64>,
    /// The number of states that were deleted.
    pub expired_states: u64,
    /// The bytes of the objects that were deleted.
    pub freed_bytes: u64,
    /// Whether something should have been deleted, and the target does not allow that.
    pub may_not_delete: bool,
}

/// Keeps one mirror of one volume.
pub struct Copier {
    source: ClusterSource,
    mirror: Mirror,
    options: CopierOptions,
    reporter: Arc<MirrorReporter>,
    volume_name: String,
    inventory: VolumeInventory,
    holdings: Holdings,
    /// The datafiles of the inventory that the last pass has done without.
    left_out: LostDatafiles,
    /// The expired states that the last pruning has kept.
    before_gaps: BTreeSet<StateFile>,
    /// When the states were last listed.
    looked_at: Option<Instant>,
    /// When the last pruning ended.
    pruned_at: Option<Instant>,
    summary: RoundSummary,
}

impl std::fmt::Debug for Copier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Copier").field(&self.options).finish()
    }
}

impl Copier {
    /// Asks the cluster what it knows of this mirror. The target is not used yet.
    pub fn new(
        (metad, identity): (MetadClient, LiveIdentity),
        volume: Volume,
        mirror: Mirror,
        options: CopierOptions,
    ) -> BoxFuture<'static, Result<Self, MirrorError>> {
        async move {
            let reporter = MirrorReporter::load(metad.clone(), &volume, &options).await?;
            Ok(Self {
                source: ClusterSource::new(metad, identity, volume.id),
                mirror,
                options,
                reporter: Arc::new(reporter),
                volume_name: volume.name.to_string(),
                inventory: VolumeInventory::new(volume),
                holdings: Holdings::default(),
                left_out: LostDatafiles::new(),
                before_gaps: BTreeSet::new(),
                looked_at: None,
                pruned_at: None,
                summary: RoundSummary::default(),
            })
        }
        .boxed()
    }

    /// Returns a handle that shows the condition of the mirror while the copier works.
    pub fn progress(&self) -> CopyProgress {
        CopyProgress(Arc::clone(&self.reporter))
    }

    /// Brings the mirror to the present state of the volume, and tells the cluster.
    pub fn copy_once(&mut self) -> BoxFuture<'_, Result<RoundSummary, MirrorError>> {
        self.reported_round(Duration::ZERO).boxed()
    }

    /// Adds a state every `interval` if the volume has changed. It never ends; after a failure it tries again.
    pub fn follow(&mut self, interval: Duration) -> BoxFuture<'_, ()> {
        async move {
            let mut backoff = Backoff::new(FAILURE_PAUSE, FAILURE_PAUSE_MAX);
            let mut last_problem = String::new();
            let mut was_tail_absent = false;
            loop {
                let began = Instant::now();
                // A pruning reads every state, so it waits until several have expired.
                let pause = match self.reported_round(self.keep() / 8).await {
                    Ok(summary) => {
                        log(&summary);
                        backoff.reset();
                        let gaps = self.describe_gaps().unwrap_or_default();
                        if !gaps.is_empty() && gaps != last_problem {
                            tracing::warn!("{gaps}");
                        }
                        last_problem = gaps;
                        interval.saturating_sub(began.elapsed())
                    }
                    Err(error) => {
                        let problem = error.to_string();
                        if problem != last_problem {
                            tracing::warn!(%error, "the mirror cannot be updated now; the copier keeps trying");
                        }
                        last_problem = problem;
                        backoff.next_pause().min(interval)
                    }
                };
                let is_tail_absent = self.inventory.is_tail_absent;
                match (std::mem::replace(&mut was_tail_absent, is_tail_absent), is_tail_absent) {
                    (false, true) => tracing::warn!(
                        "the volume has the finding TAIL_ABSENT: changes that the mirror lacks may be only on an \
                         absent disk; follow the advice of `qsfs status`"
                    ),
                    (true, false) => tracing::info!("the finding TAIL_ABSENT has ended"),
                    _ => {}
                }
                self.pause(pause).await;
            }
        }
        .boxed()
    }

    /// Waits, but not beyond the moment at which the disk of the mirror is mounted or unmounted.
    async fn pause(&self, time: Duration) {
        let was_there = !self.reporter.current().is_unplugged;
        let disk_changes = async {
            loop {
                sleep(DISK_LOOK_EVERY).await;
                if self.mirror.target.is_plugged_in().await == Some(!was_there) {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(time, disk_changes).await;
    }

    /// States are deleted once the first of them has been expired for `slack`.
    async fn reported_round(&mut self, slack: Duration) -> Result<RoundSummary, MirrorError> {
        self.summary = RoundSummary::default();
        if self.reporter.adopt_findings().await {
            self.looked_at = None;
        }
        let reporter = Arc::clone(&self.reporter);
        let outcome = tokio::select! {
            outcome = self.round(slack) => outcome,
            never = reporter.keep_sending() => match never {},
        };
        let is_unplugged =
            outcome.is_err() && self.mirror.target.is_plugged_in().await == Some(false);
        if let Err(error) = &outcome {
            self.looked_at = None;
            // What an interrupted request has done is unknown, and another disk may be mounted next.
            self.holdings.is_listed &= matches!(
                error,
                MirrorError::Metad(_) | MirrorError::Unreadable { .. } | MirrorError::Lost { .. }
            );
        }
        let head = match is_unplugged {
            true => self
                .source
                .metad
                .volume_by_id(self.mirror.volume)
                .await
                .ok()
                .map(|volume| volume.head.datafile.0),
            false => None,
        };
        reporter.change(|report| {
            report.is_unplugged = is_unplugged;
            report.problem = outcome
                .as_ref()
                .err()
                .filter(|_| !is_unplugged)
                .map(ToString::to_string)
                .or_else(|| self.describe_gaps())
                .unwrap_or_default();
            report.bytes_per_s = 0;
            if head == Some(report.head) {
                report.current_ms = self.source.metad.clock().now_ms();
            }
        });
        reporter.send_news().await;
        self.summary.state = self.holdings.catalog.newest();
        self.summary.left_out = self.left_out.keys().map(|object| object.id).collect();
        self.summary.unrecorded = self.inventory.unrecorded;
        outcome.map(|()| std::mem::take(&mut self.summary))
    }

    fn is_check_due(&self) -> bool {
        let age_ms = self
            .source
            .metad
            .clock()
            .now_ms()
            .abs_diff(self.reporter.current().checked_ms);
        self.options.check.is_some() || age_ms >= MIRROR_CHECK_EVERY_MS
    }

    /// Whether the bucket is known to have the present state, so that no request is needed.
    async fn is_idle(&mut self) -> Result<bool, MirrorError> {
        let is_recent = self
            .looked_at
            .is_some_and(|at| at.elapsed() < IDLE_LOOK_EVERY.min(self.keep() / 8));
        let is_due = !self.left_out.is_empty()
            || self.inventory.unrecorded > 0
            || (self.is_check_due() && self.holdings.newest.is_some());
        if !is_recent || is_due || self.mirror.target.is_plugged_in().await.is_some() {
            return Ok(false);
        }
        self.inventory.refresh(&self.source.metad).await?;
        Ok(self.inventory.is_empty() || self.holdings.newest == Some(self.inventory.state()))
    }

    async fn round(&mut self, slack: Duration) -> Result<(), MirrorError> {
        if self.is_idle().await? {
            tracing::debug!("the mirror is current");
            self.reporter
                .change(|report| report.current_ms = self.inventory.time_ms);
            return Ok(());
        }
        let creation = match (self.options.create, self.reporter.is_known()) {
            (true, _) => Creation::Always,
            (false, true) => Creation::Never,
            (false, false) => Creation::IfMounted,
        };
        self.mirror.target.prepare(creation).await?;
        self.holdings.is_listed &= !(self.is_check_due() && self.holdings.newest.is_some());
        let mut damage = None;
        if self.look().await? {
            match self.is_newest_complete().await? {
                true => self
                    .reporter
                    .change(|report| self.holdings.describe_state(report)),
                false => damage = Some(self.check().await?),
            }
        }
        match self.catch_up().await {
            Err(error) if error.may_lack_room() => match self.make_room().await {
                true => self.catch_up().await?,
                false => return Err(error),
            },
            caught_up => caught_up?,
        }
        if damage.is_none() && self.is_check_due() && self.holdings.newest.is_some() {
            let found = self.check().await?;
            if found.count() > 0 {
                self.catch_up().await?;
            }
            damage = Some(found);
        }
        if let Some(damage) = &damage {
            self.complete_parts(self.options.check.unwrap_or(CheckDepth::Sample))
                .await;
            self.end_check(damage);
        }
        self.note_choices().await?;
        let is_pruning_due = damage.is_some() || self.is_pruning_overdue(slack);
        // If the newest state still had the datafiles of deleted files, an emptied volume would not seem to have
        // shrunk, and the last state with those files would expire.
        if is_pruning_due && !self.inventory.is_exact {
            self.inventory.forget();
            self.catch_up().await?;
        }
        self.prune(is_pruning_due).await?;
        self.add_spares().await
    }

    /// Lists the states, and all other files too if somebody else has changed the mirror. Returns whether it has.
    async fn look(&mut self) -> Result<bool, MirrorError> {
        let catalog = self.mirror.catalog().await?;
        if self.mirror.target.cluster() == Some(self.source.cluster()) {
            return Err(MirrorError::OwnGateway);
        }
        self.looked_at = Some(Instant::now());
        if self.holdings.is_listed && catalog.is_like(&self.holdings.catalog) {
            self.holdings.catalog = catalog;
            return Ok(false);
        }
        self.holdings.list(&self.mirror, catalog).await?;
        let has_lost_states = self.has_lost_states().await?;
        self.remove_leftover_states().await?;
        if self.options.create {
            // Otherwise a running copier would report the loss again that the owner has just acknowledged.
            self.note_gone(&[]).await?;
        }
        if self.holdings.objects.is_empty() {
            self.mirror
                .put_text(README_FILE, readme(&self.volume_name))
                .await?;
        }
        self.reporter.note_target_works();
        self.reporter.change(|report| {
            report.is_unplugged = false;
            if has_lost_states {
                tracing::warn!(
                    before = report.states,
                    now = self.holdings.catalog.states.len(),
                    "the mirror has lost states that no copier has deleted"
                );
                report.emptied_ms = self.source.metad.clock().now_ms();
                // The last check was one of the former files.
                report.checked_ms = 0;
                report.lost_objects = 0;
                report.repaired_objects = 0;
                self.holdings.describe_state(report);
            }
            if self.options.create {
                report.emptied_ms = 0;
            }
            self.holdings.describe(report);
        });
        Ok(true)
    }

    /// Makes passes until the newest state of the mirror is a state that the volume has had since this call.
    async fn catch_up(&mut self) -> Result<(), MirrorError> {
        for _ in 0..PASSES_MAX {
            self.inventory.refresh(&self.source.metad).await?;
            if self.inventory.is_empty() {
                return Ok(());
            }
            // A state without its names would only hide the earlier ones.
            if let Some(datafile) = self.inventory.undecryptable_journal {
                return Err(MirrorError::Unreadable {
                    count: 1,
                    datafile,
                    reason: "this journal or checkpoint does not decrypt".to_owned(),
                });
            }
            let mut journals = self
                .holdings
                .newest
                .iter()
                .flat_map(|state| &state.journals);
            if !self.options.create
                && journals.any(|journal| journal.epoch > self.inventory.volume.epoch)
            {
                return Err(MirrorError::Continued);
            }
            if !self.copy_missing().await? {
                self.inventory.forget();
            } else if self.publish().await? {
                self.note_last().await;
                self.reporter
                    .change(|report| self.describe_published(report));
                return Ok(());
            }
            self.look().await?;
        }
        Err(MirrorError::Outrun)
    }
}

fn log(summary: &RoundSummary) {
    let RoundSummary {
        copied_objects,
        copied_bytes,
        expired_states,
        freed_bytes,
        ..
    } = *summary;
    if let Some(state) = summary.state.filter(|_| summary.is_new) {
        tracing::info!(
            number = state.number,
            copied_objects,
            copied_bytes,
            "the mirror has a new state"
        );
    }
    if let Some(checked_bytes) = summary.checked_bytes {
        tracing::info!(checked_bytes, "the mirror was checked");
    }
    if expired_states > 0 || freed_bytes > 0 {
        tracing::info!(expired_states, freed_bytes, "the mirror was pruned");
    }
    if summary.may_not_delete && summary.checked_bytes.is_some() {
        tracing::info!("the target does not let this copier delete, so no state expires");
    }
}

/// Returns the report of a mirror that the cluster does not know yet.
fn first_report(options: &CopierOptions) -> MirrorReport {
    MirrorReport {
        target: options.name.clone(),
        warn_after_ms: millis(options.warn_after),
        ..MirrorReport::default()
    }
}
