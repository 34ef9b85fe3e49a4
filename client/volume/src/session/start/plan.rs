//! Says what kind of session is wanted, and builds it.

use crate::backends::Backends;
use crate::cache::Cache;
use crate::compaction::Compaction;
use crate::error::MountError;
use crate::lease::{self, HeldEpoch, HeldLease};
use crate::push::committed_data::CommittedData;
use crate::push::transfer::TransferContext;
use crate::recover::{Recovered, log_set_aside};
use crate::session::checkpoints::RoutineCheckpoints;
use crate::session::follower::{Follower, FollowerReplica, Following};
use crate::session::history::rollback::RollbackWatch;
use crate::session::history::stranded::StrandedReporter;
use crate::session::mount::{Mount, report_gap};
use crate::session::role::failover::Succession;
use crate::session::role::main_home::{HomeMountKind, HomeRule, NamedWriter};
use crate::session::role::owner::RoleOwner;
use crate::session::role::renewal::KeptLease;
use crate::session::role::{RoleEvent, RoleSettings};
use crate::session::start::inputs::MountInputs;
use crate::session::view::{VolumeView, read_main_home};
use crate::session::{
    Session, SessionParts, SuspendedSession, must_close_gap, role::disk_watch, snapshots,
};
use crate::store::saved_records::SavedRecords;
use crate::store::{LocalStore, StoreEvents};
use crate::tail::TailOptions;
use crate::volume_store::VolumeStore;
use parking_lot::Mutex;
use qsfs_fs::filesystem::{Caller, FileSystem, FileSystemOptions, FsError};
use qsfs_fs::namespace::Namespace;
use qsfs_fs::store_api::Store;
use qsfs_proto::api::{Volume, shared_holder_id};
use qsfs_shared::SharedOptions;
use qsfs_zstor::id::ClientId;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The greatest datafile of a shared mount that saves memory. Its largest batches have this size too.
const SAVING_DATAFILE_BYTES: u64 = 16 << 20;

/// The maximum time that a new follower waits for its first read of the tail. The follower reads the rest while it is
/// mounted.
const FIRST_LOOK_MAX: Duration = Duration::from_secs(5);
/// The same for a state that a takeover has set aside. That is enough for a whole tail on a slow link.
const SET_ASIDE_TAIL_MAX: Duration = Duration::from_secs(1_800);

/// Where a session begins.
#[derive(Clone, Copy)]
pub(crate) enum Start<'a> {
    /// With the newest state of the cluster.
    Online,
    /// With the state directory alone, because the cluster cannot be used for this cause. Only the id, the name and the
    /// key of the volume need to be true. [`Session::change_roles`] joins the cluster later.
    Offline(&'a str),
    /// In the role and with the open files of this session.
    After(&'a SuspendedSession),
}

/// The part of a plan that holds for as long as the session.
pub(in crate::session) struct SessionTerms {
    pub(in crate::session) client: ClientId,
    /// The id under which the session holds the lease, or would hold it.
    pub(in crate::session) holder_id: ClientId,
    pub(in crate::session) tail: TailOptions,
    /// Whether the session was asked never to write.
    pub(in crate::session) read_only: bool,
    /// The user who becomes the owner of the root directory, if the session creates that directory.
    pub(in crate::session) founder: Caller,
    /// Whether the session, as the writer, answers changes only when they are in the tail.
    pub(in crate::session) answers_from_tail: bool,
    /// See [`qsfs_shared::SharedOptions::never_leads`].
    pub(in crate::session) never_leads: bool,
    pub(in crate::session) home: Option<HomeRule>,
}

impl SessionTerms {
    pub(in crate::session) fn home_kind(&self) -> Option<HomeMountKind> {
        self.home.as_ref().map(|home| home.kind)
    }

    pub(in crate::session) fn is_unshared_home(&self) -> bool {
        self.home_kind()
            .is_some_and(|kind| kind != HomeMountKind::Shared)
    }
}

/// Everything that decides how a session begins.
pub(crate) struct SessionPlan<'a> {
    pub(crate) parts: SessionParts,
    pub(crate) tail: TailOptions,
    pub(crate) start: Start<'a>,
    /// Set for a shared mount, which must be a standby.
    pub(crate) sharing: Option<SharedOptions>,
    /// Set for the mount of a home, which becomes a standby.
    pub(crate) home: Option<HomeRule>,
    /// Whether the cache evicts only for a full disk until [`Session::start_pins`] has found the pinned data.
    pub(crate) awaits_pins: bool,
}

impl SessionPlan<'_> {
    /// Plans an unshared session that begins online.
    pub(crate) const fn new(parts: SessionParts, tail: TailOptions) -> Self {
        Self {
            parts,
            tail,
            start: Start::Online,
            sharing: None,
            home: None,
            awaits_pins: true,
        }
    }

    /// Recovers the volume, takes the first role and starts all tasks.
    pub(crate) async fn begin(mut self) -> Result<Session, MountError> {
        self.check_queue()?;
        self.tail.standby |= self.home.is_some();
        let is_unshared_home = self.home.is_some() && self.sharing.is_none();
        let lease = self.acquire_lease().await?;
        let mut kept = lease
            .clone()
            .map(|lease| KeptLease::start(&self.parts.cluster, lease));
        if let (Some(kept), Start::After(_)) = (&mut kept, self.start) {
            // A failure must not release the lease, because the former process then continues.
            kept.confirm();
        }
        let home = self.home.as_ref().map(|home| home.location.clone());
        let inputs = match self.start {
            Start::Offline(_) => MountInputs::offline(&self.parts, home)?,
            _ => {
                MountInputs::gather(
                    &mut self.parts,
                    lease.as_ref(),
                    self.tail.standby,
                    is_unshared_home,
                    home,
                )
                .await?
            }
        };
        let view = inputs.view.clone();
        let (mut session, events) = self.assemble(inputs, lease.as_ref())?;
        if let Start::After(suspended) = self.start {
            session.adopt(suspended, lease.is_some())?;
        }
        if let Some(sharing) = self.sharing {
            session.fetcher.set_shared();
            if sharing.saves_memory {
                let limit = &session.local().datafile_bytes_max;
                limit.store(SAVING_DATAFILE_BYTES, Ordering::Relaxed);
            }
            session.follow_rolled_back_key(&view.volume)?;
        }
        if let Some(lease) = &lease {
            session.agree_on_key(lease, &view.volume).await?;
        }
        match self.start {
            Start::Offline(cause) => session.wait_for_cluster(cause, &view).await?,
            _ => session.take_first_role(kept, &view).await?,
        }
        self.report_set_aside(&mut session);
        session.start_tasks(events, self.parts.snapshot.is_some());
        // A shared mount catches up before it gets a read lease.
        if let (Start::After(suspended), None) = (self.start, self.sharing) {
            session.catch_up_with(suspended).await?;
        }
        Ok(session)
    }

    fn never_leads(&self) -> bool {
        self.sharing.is_some_and(|sharing| sharing.never_leads)
    }

    fn holder_id(&self) -> ClientId {
        let id = lease::holder_id(self.parts.client, &self.parts.dir);
        match self.sharing {
            Some(_) => shared_holder_id(id),
            None => id,
        }
    }

    /// An unshared writer would leave a queue of write-behind unsent, and could make it impossible to send.
    fn check_queue(&self) -> Result<(), MountError> {
        let dir = &self.parts.dir;
        match self.sharing.is_none() && !self.parts.read_only && crate::stranded::queued::has_queue(dir) {
            true => Err(MountError::StateFile {
                step: "continue",
                path: dir.write_behind(),
                reason: "a mount with --write-behind has left changes there; mount once with --shared, which sends \
                         them"
                    .to_owned(),
            }),
            false => Ok(()),
        }
    }

    async fn may_ask_for_lease(&self) -> Result<bool, MountError> {
        let Some(home) = &self.home else {
            return Ok(true);
        };
        let cluster = self.parts.cluster.as_ref();
        let main = read_main_home(cluster, home).await;
        let main = main.map_err(MountError::metad("look up the main home"))?;
        // The first lookup may have been answered by a copy.
        let view = VolumeView::read(cluster, self.parts.volume.id).await?;
        let writer = NamedWriter::of(
            &view.volume,
            self.holder_id(),
            view.successor(),
            cluster.began_anew(),
        );
        Ok(home.kind.may_ask_for_lease(main, writer))
    }

    /// Returns `None` if the session does not begin as the writer.
    async fn acquire_lease(&self) -> Result<Option<HeldLease>, MountError> {
        let SessionParts {
            cluster,
            volume,
            key,
            ..
        } = &self.parts;
        let id = self.holder_id();
        let at_once =
            |takeover| lease::acquire_with_key(cluster.as_ref(), volume.id, id, takeover, key);
        let at_start =
            || lease::acquire_at_start(cluster.as_ref(), volume.id, id, key, self.home.is_some());
        Ok(match self.start {
            Start::Offline(_) => None,
            Start::After(suspended) => match suspended.check_lease(volume, id, &self.parts.dir) {
                Ok(()) if suspended.is_writer => Some(at_once(false).await?),
                Err(error) if self.sharing.is_none() => return Err(error),
                // All that the programs of a shared mount have seen is settled, so it can follow any later leader.
                _ => None,
            },
            Start::Online if self.parts.read_only || self.never_leads() => None,
            Start::Online if !self.may_ask_for_lease().await? => None,
            Start::Online if self.parts.takeover => Some(at_once(true).await?),
            Start::Online if self.tail.standby => lease::if_free(at_start().await)?,
            Start::Online => Some(at_start().await?),
        })
    }

    /// Reduces what recovery has kept aside to what the volume lacks, and logs that.
    fn report_set_aside(&self, session: &mut Session) {
        if session.recovery.set_aside.is_empty() || matches!(self.start, Start::Offline(_)) {
            return;
        }
        session.remove_copies();
        session
            .recovery
            .set_aside
            .retain(|path| self.parts.media.exists(path));
        if self.sharing.is_none() {
            log_set_aside(&session.recovery);
        }
    }

    /// Makes a session that is read-only and runs nothing yet.
    fn assemble(
        &self,
        inputs: MountInputs,
        lease: Option<&HeldLease>,
    ) -> Result<(Session, StoreEvents), MountError> {
        let (parts, options) = (&self.parts, self.tail);
        let MountInputs {
            view,
            backends,
            fetcher,
            ..
        } = inputs;
        let Recovered {
            opened,
            namespace,
            report,
        } = inputs.recovered;
        let local = opened.store;
        let volume = view.volume.clone();
        local.set_read_only();
        let context = transfer_context(parts, &volume, lease, &local, &backends);
        let cache = self.open_cache(&context, inputs.began_anew);
        cache.open_read_cache(volume.id, inputs.generation);
        fetcher.keep_in(&cache);
        let store = Arc::new(VolumeStore::new(
            Arc::clone(&local),
            Arc::clone(&cache),
            Arc::clone(&fetcher),
            backends,
            volume.policy.geometry,
            volume.settings.quota_bytes,
            tokio::runtime::Handle::current(),
        ));
        store.set_policy(volume.policy);
        store.set_fsync(options.fsync.unwrap_or(view.tail.fsync));
        let committed = Arc::new(CommittedData::new(Arc::clone(&namespace), []));
        store.count_contents(&namespace, &committed);
        let gap = report
            .gap
            .filter(|gap| !gap.known_here)
            .map(|gap| report_gap(gap, &namespace));
        let rollbacks = RollbackWatch::new(&context.cluster, &volume, inputs.breaks);
        let head = volume.head.datafile;
        let replica = FollowerReplica::new(&context, &namespace);
        let follower = Follower::new(&context, &fetcher, &namespace, &rollbacks, &replica, head);
        let filesystem = self.read_only_filesystem(namespace, store.clone())?;
        let compaction = Compaction::new(filesystem.clone(), store.clone(), committed.clone());
        let mount = Arc::new(Mount {
            compaction,
            volume: volume.id,
            created_ms: volume.created_ms.into(),
            keeper: snapshots::SnapshotKeeper::new(&context.cluster),
            store: local,
            filesystem: Arc::clone(&filesystem),
            cache,
            committed,
            role: self.role_owner(gap.is_some(), lease.is_some()),
            tail: Arc::clone(&store.tail),
            deferred: Arc::clone(&replica.deferred),
            disk: disk_watch::DiskHealth::default(),
            lost: Mutex::default(),
            gap,
            checkpoint_wanted: AtomicBool::default(),
            checkpoints: RoutineCheckpoints::default(),
        });
        let session = Session {
            filesystem,
            recovery: report,
            stranded: StrandedReporter::new(&context, &mount, parts.client, self.sharing.is_some()),
            context,
            store,
            fetcher,
            mount,
            volume,
            client_file: Arc::new(parts.client_file.clone().into()),
            terms: self.terms(),
            following: Following::new(follower, replica, view.asked),
            succession: Succession::default(),
            shared: OnceLock::new(),
            rollbacks,
            views: watch::Sender::new(view),
            event_loop: Mutex::default(),
            tasks: CancellationToken::new(),
            commanded_limits: Mutex::default(),
            rotating: tokio::sync::Mutex::default(),
        };
        Ok((session, opened.events))
    }

    fn terms(&self) -> SessionTerms {
        SessionTerms {
            client: self.parts.client,
            holder_id: self.holder_id(),
            tail: self.tail,
            read_only: self.parts.read_only,
            founder: self.parts.founder,
            answers_from_tail: self.sharing.is_some_and(|sharing| !sharing.leader_async),
            never_leads: self.never_leads(),
            home: self.home.clone(),
        }
    }

    fn open_cache(&self, context: &TransferContext, began_anew: u64) -> Arc<Cache> {
        let local = &context.store;
        let cache = Cache::new(
            Arc::clone(local),
            Arc::clone(&context.cluster),
            self.parts.cache_limit_bytes,
        );
        local.catalog().unverified().keep_all(local, began_anew);
        cache.keep_last_copies(context.volume);
        cache.compared(began_anew);
        if self.awaits_pins {
            cache.defer_eviction();
        }
        Arc::new(cache)
    }

    fn role_owner(&self, has_gap: bool, has_lease: bool) -> RoleOwner {
        let settings = RoleSettings {
            standby: self.tail.standby,
            has_gap,
        };
        RoleOwner::new(settings, has_lease && matches!(self.start, Start::After(_)))
    }

    fn read_only_filesystem(
        &self,
        namespace: Arc<Namespace>,
        store: Arc<dyn Store>,
    ) -> Result<Arc<FileSystem>, FsError> {
        let parts = &self.parts;
        let shown = FileSystemOptions {
            read_only: true,
            control_socket: Some(parts.dir.control_socket()),
            hide_snapshots: parts.hide_snapshots || parts.snapshot.is_some(),
        };
        let filesystem = FileSystem::new(namespace, store, shown, parts.founder)?;
        // As on a standby, the front end of an offline writer must allow writes later, and expect other writers.
        let keeps_role = self.home.as_ref().is_some_and(|home| {
            matches!(
                home.kind,
                HomeMountKind::Fixed | HomeMountKind::AwaitsLeader
            )
        });
        let is_offline_writer = matches!(self.start, Start::Offline(_)) && !parts.read_only;
        if (self.tail.standby || is_offline_writer) && !keeps_role {
            filesystem.set_standby();
        }
        if self.sharing.is_some() {
            filesystem.set_shared();
        }
        Ok(Arc::new(filesystem))
    }
}

impl Session {
    /// Starts the tasks that run in every role.
    fn start_tasks(&self, events: StoreEvents, is_snapshot: bool) {
        self.start_event_loop(events);
        self.watch_volume(is_snapshot);
        self.watch_retention();
        self.watch_offsite();
        self.fetch_deferred_checkpoints();
        if !self.terms.read_only {
            self.watch_disk();
        }
        let reporting = Arc::clone(&self.stranded).run();
        tokio::spawn(self.tasks.clone().run_until_cancelled_owned(reporting));
    }

    fn fetch_deferred_checkpoints(&self) {
        let mount = Arc::clone(&self.mount);
        let fetcher = Arc::clone(&self.fetcher);
        let views = self.views.subscribe();
        let fetching = async move { mount.deferred.run(&mount.store, &fetcher, views).await };
        tokio::spawn(self.tasks.clone().run_until_cancelled_owned(fetching));
    }

    async fn take_first_role(
        &self,
        kept: Option<KeptLease>,
        view: &VolumeView,
    ) -> Result<(), MountError> {
        let has_gap = self.mount.gap.is_some();
        let Some(kept) = kept else {
            let mut age = self.following.age.subscribe();
            self.change_role(RoleEvent::NoLease, view).await?;
            if !has_gap {
                // People copy from a retained state at once, and expect it to be whole.
                let wait = match self.context.cluster.retained_state() {
                    Some(_) if !view.tail.log.segments.is_empty() => SET_ASIDE_TAIL_MAX,
                    _ => FIRST_LOOK_MAX,
                };
                let _ = tokio::time::timeout(wait, age.changed()).await;
            }
            return Ok(());
        };
        self.lease_acquired(kept, view).await?;
        if !has_gap {
            match self.change_role(RoleEvent::Prepared, view).await {
                // The files stay readable while the mount waits for the tail, or for the owner's word.
                Err(MountError::TailUnreadable(_))
                    if self.terms.home_kind() == Some(HomeMountKind::InPlace) =>
                {
                    return self.change_role(RoleEvent::TakeoverFailed, view).await;
                }
                prepared => prepared?,
            }
            let wanted = must_close_gap(&self.recovery);
            self.mount
                .checkpoint_wanted
                .store(wanted, Ordering::Release);
            // No front end has cached anything yet.
            self.change_role(RoleEvent::CachesExpired, view).await?;
        }
        self.mount.role.confirm_lease();
        Ok(())
    }
}

fn transfer_context(
    parts: &SessionParts,
    volume: &Volume,
    lease: Option<&HeldLease>,
    store: &Arc<LocalStore>,
    backends: &Arc<Backends>,
) -> TransferContext {
    TransferContext {
        store: Arc::clone(store),
        cluster: Arc::clone(&parts.cluster),
        backends: Arc::clone(backends),
        volume: volume.id,
        policy: Arc::new(volume.policy.into()),
        key: Arc::new(parts.key.clone().into()),
        epoch: lease.map_or_else(|| HeldEpoch::new(volume.epoch), |lease| lease.epoch.clone()),
        saved_records: Arc::new(SavedRecords::default()),
        stored_bytes: Arc::new(AtomicU64::new(0)),
    }
}
