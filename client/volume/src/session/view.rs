//! Polls metad for the state of the volume: its settings, its head, its lease and where its tail is.

use super::follower::FollowerAge;
use super::mount::Mount;
use super::role::Role;
use super::role::main_home::{HomeRule, MainHome};
use super::start::offline::waiting_text;
use super::{Session, fitted_settings};
use crate::cluster::Cluster;
use crate::error::MountError;
use crate::fetch::reach::{FailedPolls, Reach};
use crate::push::Pusher;
use crate::push::transfer::TransferContext;
use crate::volume_store::VolumeStore;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{FsyncMode, MetadError, Volume, VolumeTail};
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::{ClientId, VolumeId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The time between polls by a writer or by the mount of a snapshot or a retained state. A new quota therefore applies
/// after about this time. An idle writer asks only when a renewal of its lease shows that metad's log has grown.
const SETTINGS_EVERY: Duration = Duration::from_secs(3);
/// Time between reads by a follower.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);
/// Time between reads while the cluster is away.
const AWAY_EVERY: Duration = Duration::from_millis(250);
/// Time between reads during a handover.
const HANDOVER_EVERY: Duration = Duration::from_millis(50);

/// The state of the volume and its tail, as one poll of metad returned it.
#[derive(Debug, Clone)]
pub(super) struct VolumeView {
    pub(super) volume: Volume,
    pub(super) tail: VolumeTail,
    /// Only the regular polls of a session with a home find this out.
    pub(super) main: MainHome,
    pub(super) asked: Instant,
}

/// The answer to an earlier read, and the index of metad's log that was known before it.
struct LastRead<T>(Option<(u64, T)>);

impl<T: Clone> LastRead<T> {
    /// Returns the answer if it was read at this index.
    fn at(&self, index: Option<u64>) -> Option<&T> {
        let (known, answer) = self.0.as_ref()?;
        (Some(*known) == index).then_some(answer)
    }

    /// Reads again, unless the log is still at the index `current`.
    async fn update(
        &mut self,
        cluster: &dyn Cluster,
        current: Option<u64>,
        read: impl Future<Output = Result<T, MetadError>>,
    ) -> Result<T, MetadError> {
        if let Some(answer) = self.at(current) {
            return Ok(answer.clone());
        }
        self.0 = None;
        let index = cluster.applied_index();
        let answer = read.await?;
        self.0 = index.map(|index| (index, answer.clone()));
        Ok(answer)
    }
}

/// Returns the index of metad's log, if it was confirmed a moment ago and no answer has shown a newer one.
fn current_index(cluster: &dyn Cluster) -> Option<u64> {
    let confirmed = cluster.confirmed_index();
    confirmed.filter(|_| confirmed == cluster.applied_index())
}

/// Asks where the main home is.
pub(super) async fn read_main_home(
    cluster: &dyn Cluster,
    home: &HomeRule,
) -> Result<MainHome, MetadError> {
    Ok(match cluster.main_location().await? {
        _ if cluster.reads_copy() => MainHome::Unknown,
        Some(main) if main != home.location => MainHome::Elsewhere,
        _ => MainHome::Here,
    })
}

impl LastRead<MainHome> {
    /// Asks only if the log has grown. Its index says nothing if the cluster has started again since `began_anew`.
    async fn poll(
        &mut self,
        cluster: &dyn Cluster,
        home: Option<&HomeRule>,
        began_anew: u64,
    ) -> MainHome {
        let Some(home) = home.filter(|_| !cluster.reads_copy()) else {
            return MainHome::Unknown;
        };
        self.0
            .take_if(|(_, main)| *main == MainHome::Unknown || cluster.began_anew() != began_anew);
        let main = self.update(
            cluster,
            cluster.applied_index(),
            read_main_home(cluster, home),
        );
        main.await.unwrap_or(MainHome::Unknown)
    }
}

impl VolumeView {
    pub(super) async fn read(cluster: &dyn Cluster, id: VolumeId) -> Result<Self, MountError> {
        Self::read_with(cluster.tail(id), &mut LastRead(None), cluster, id).await
    }

    async fn read_with(
        tail: impl Future<Output = Result<VolumeTail, MetadError>>,
        last: &mut LastRead<Volume>,
        cluster: &dyn Cluster,
        id: VolumeId,
    ) -> Result<Self, MountError> {
        let asked = Instant::now();
        // Read the tail first, so that the head contains whatever was dropped from the tail.
        let tail = tail.await.map_err(MountError::metad("look up the tail"))?;
        // The end of the lease in an earlier answer may be outdated, because renewals are not logged.
        let volume = last
            .update(
                cluster,
                cluster.applied_index(),
                cluster.volume_after_earlier_reads(id),
            )
            .await
            .map_err(MountError::metad("look up the volume"))?;
        Ok(Self {
            volume,
            tail,
            main: MainHome::Unknown,
            asked,
        })
    }

    /// Whether the writer is asked for a handover or a snapshot.
    fn has_request(&self) -> bool {
        self.successor().is_some() || self.tail.snapshot_request.is_some()
    }

    /// The standby that is to get the volume from its present writer.
    pub(super) fn successor(&self) -> Option<ClientId> {
        let handover = self
            .tail
            .handover
            .filter(|handover| handover.epoch == self.volume.epoch);
        handover.map(|handover| handover.to)
    }
}

impl FollowerAge {
    /// Notes why metad has given no view, if that is what keeps a mount from getting newer changes. Returns whether the
    /// problem was set.
    fn note_failed_poll(&mut self, mount: &Mount, error: &MountError) -> bool {
        if mount.role.get() == Role::Offline {
            self.problem = waiting_text(&error.to_string());
            return true;
        }
        // A cluster that refuses does not count as away, so nothing else would tell that the files are outdated.
        let is_refused = matches!(
            error.kind(),
            ErrorKind::AccessDenied | ErrorKind::NoSuchVolume
        );
        let problem = format!("this mount keeps showing its last state: {error}");
        let is_news = is_refused && mount.pusher().is_none() && self.problem != problem;
        if is_news {
            tracing::error!("{problem}");
            self.problem = problem;
        }
        is_news
    }
}

/// Whether this mount is a writer, and the volume has a head that this mount did not commit.
fn has_foreign_head(mount: &Mount, volume: &Volume) -> bool {
    let head = volume.head.datafile;
    // Check the catalog first, because the local copy of a journal is dropped after a later journal is committed.
    let is_sealed_here = mount.store.catalog().get(head).is_some();
    let is_behind = |pusher: Pusher| pusher.status().head.datafile < head;
    !is_sealed_here && mount.pusher().is_some_and(is_behind)
}

/// Applies the settings of the volume. `fsync` is the mount's own mode, if it has one.
fn apply_settings(
    view: &VolumeView,
    context: &TransferContext,
    store: &VolumeStore,
    mount: &Mount,
    fsync: Option<FsyncMode>,
) {
    let volume = &view.volume;
    store.set_quota(volume.settings.quota_bytes);
    store.set_policy(volume.policy);
    store.set_fsync(fsync.unwrap_or(view.tail.fsync));
    *context.policy.lock() = volume.policy;
    context
        .store
        .set_settings(fitted_settings(volume, &context.backends));
    mount.created_ms.store(volume.created_ms, Ordering::Relaxed);
}

impl Session {
    /// Applies the settings of the volume now, instead of after the next poll.
    pub(super) fn apply_settings(&self, view: &VolumeView) {
        apply_settings(
            view,
            &self.context,
            &self.store,
            &self.mount,
            self.terms.tail.fsync,
        );
    }

    /// Starts the task that tells the writer of a home what waits there. An idle writer asks nothing.
    pub(super) fn watch_offsite(&self) {
        let context = self.context.clone();
        let mount = Arc::clone(&self.mount);
        let mut views = self.views.subscribe();
        let watching = async move {
            let mut answered_at = None;
            while views.changed().await.is_ok() {
                let index = context.cluster.applied_index();
                let may_have_changed =
                    index != answered_at && !context.backends.remote().is_empty();
                if mount.pusher().is_some()
                    && (may_have_changed || context.store.backlog().offsite().is_behind_by_choice())
                    && context.refresh_offsite(Duration::ZERO).await
                {
                    answered_at = index;
                }
            }
        };
        tokio::spawn(self.tasks.clone().run_until_cancelled_owned(watching));
    }

    /// Starts the task that polls metad, applies changed settings, and publishes each view. The mount of a snapshot
    /// ignores the tail.
    pub(super) fn watch_volume(&self, is_snapshot: bool) {
        let context = self.context.clone();
        let store = Arc::clone(&self.store);
        let mount = Arc::clone(&self.mount);
        let views = self.views.clone();
        let fsync = self.terms.tail.fsync;
        let fetcher = Arc::clone(&self.fetcher);
        let age = self.following.age.clone();
        let is_retained = context.cluster.retained_state().is_some();
        let home = self.terms.home.clone();
        let watching = async move {
            let mut failed_polls = FailedPolls::default();
            let mut last_volume = LastRead(None);
            let mut last_tail = LastRead(None);
            let mut last_main = LastRead(None);
            let cluster = context.cluster.as_ref();
            let id = context.volume;
            let began_anew = cluster.began_anew();
            loop {
                let pause = match views.borrow().successor() {
                    _ if fetcher.reach() != Reach::Cluster => AWAY_EVERY,
                    _ if is_snapshot || is_retained => SETTINGS_EVERY,
                    Some(_) => HANDOVER_EVERY,
                    None if mount.pusher().is_some() => SETTINGS_EVERY,
                    None => FOLLOW_EVERY,
                };
                let idle_at = current_index(cluster).filter(|at| last_tail.at(Some(*at)).is_some());
                match (pause == SETTINGS_EVERY, idle_at) {
                    (true, Some(index)) => tokio::select! {
                        () = next_tick(pause) => {}
                        () = cluster.until_unconfirmed(index) => {}
                    },
                    (true, None) => next_tick(pause).await,
                    (false, _) => tokio::time::sleep(pause).await,
                }
                // A writer only looks for new settings and requests, which is not worth a round of Raft heartbeats.
                let is_routine = mount.pusher().is_some() && !views.borrow().has_request();
                let tail = match is_routine {
                    true => cluster.tail_after_earlier_reads(id),
                    false => cluster.tail(id),
                };
                // The log of a restored cluster may be shorter than the index that is known.
                if !is_routine || cluster.began_anew() != began_anew {
                    last_volume = LastRead(None);
                    last_tail = LastRead(None);
                }
                let tail = last_tail.update(cluster, current_index(cluster), tail);
                let asked = Instant::now();
                let mut view =
                    match VolumeView::read_with(tail, &mut last_volume, cluster, id).await {
                        Ok(view) => view,
                        // Without an answer the old settings apply.
                        Err(error) => {
                            // A mount that still counted as offline would not show why it is refused.
                            if error.kind() == ErrorKind::AccessDenied {
                                fetcher.note_metad_answers();
                            }
                            if error.kind() != ErrorKind::NoQuorum {
                                failed_polls = FailedPolls::default();
                            } else if failed_polls.add(asked, Instant::now()) {
                                fetcher.note_metad_is_away();
                            }
                            // The role is checked under the lock of the age, so that no newer problem is overwritten.
                            age.send_if_modified(|age| age.note_failed_poll(&mount, &error));
                            continue;
                        }
                    };
                failed_polls = FailedPolls::default();
                match cluster.reads_copy() {
                    true => fetcher.note_only_copy_answers(),
                    false => fetcher.note_metad_answers(),
                }
                let volume = &view.volume;
                if volume.epoch == context.epoch.get() && has_foreign_head(&mount, volume) {
                    context.store.stop_as_twin(volume.epoch);
                    context.epoch.renew_now();
                }
                // A new policy usually follows new backends, without which the tail would stay at one location. After
                // a failure, the routine refresh finds them.
                if volume.policy != context.policy() {
                    let _ = context.backends.refresh(Duration::ZERO).await;
                }
                apply_settings(&view, &context, &store, &mount, fsync);
                if is_snapshot {
                    view.tail.log.segments.clear();
                }
                view.main = last_main.poll(cluster, home.as_ref(), began_anew).await;
                views.send_replace(view);
            }
        };
        tokio::spawn(self.tasks.clone().run_until_cancelled_owned(watching));
        let pinging = Arc::clone(&self.fetcher).watch_backends();
        tokio::spawn(self.tasks.clone().run_until_cancelled_owned(pinging));
    }
}
