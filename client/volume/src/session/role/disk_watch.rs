//! Watches the disk of the state directory. A writer whose disk is dead, hangs or stays full gives way to a standby.
//!
//! It gives way by not renewing its lease, and so the takeover is that after a lost machine. If the disk recovers
//! before the lease ends, the renewals continue and nothing has happened.
//!
//! A mount whose namespace turns out to be damaged asks to be mounted again, which rebuilds the namespace.
//!
//! The disk is tested with a write only while programs change the volume, so that an idle disk can spin down.

use crate::push::transfer::TransferContext;
use crate::session::Session;
use crate::session::mount::Mount;
use crate::session::role::Role;
use crate::session::view::VolumeView;
use parking_lot::Mutex;
use qsfs_disk::media::{MediaFile, OpenMode, PAGE_BYTES, is_disk_full};
use qsfs_disk::repair_notes;
use qsfs_proto::api::FollowerReport;
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::ClientId;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const EXAMINE_EVERY: Duration = Duration::from_secs(3);
/// Renewals stop after this much trouble. The lease then lasts for 7 to 10 more seconds, in which the disk may recover.
const SICK_AFTER: Duration = Duration::from_secs(8);
/// Time between two decisions while the disk is sick.
const DECIDE_EVERY: Duration = Duration::from_secs(1);
/// A full disk can still be read and pushed. So its writer stays if a takeover would leave older changes behind.
const LEFT_BEHIND_MS_MAX: u64 = 2_000;
const PROBE_FILE: &str = "disk-probe";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum DiskTrouble {
    #[error("the disk of its state directory fails: {0}")]
    Fails(String),
    #[error("the disk of its state directory does not answer")]
    Hangs,
    #[error("the disk of its state directory is full")]
    Full,
}

/// The trouble of the disk, if any, and since when the disk has not been well.
#[derive(Default)]
pub(in crate::session) struct DiskHealth(watch::Sender<Option<(DiskTrouble, Instant)>>);

impl DiskHealth {
    fn note(&self, trouble: Option<DiskTrouble>, found_at: Instant) {
        self.0.send_if_modified(|known| {
            let since = known.as_ref().map_or(found_at, |(_, since)| *since);
            let new = trouble.map(|trouble| (trouble, since));
            std::mem::replace(known, new.clone()) != new
        });
    }

    fn sickness(&self) -> Option<DiskTrouble> {
        let (trouble, since) = self.0.borrow().clone()?;
        (since.elapsed() >= SICK_AFTER).then_some(trouble)
    }

    /// Why this mount should not become the writer.
    pub(in crate::session) fn problem_of_standby(&self) -> Option<String> {
        self.0
            .borrow()
            .as_ref()
            .map(|(trouble, _)| trouble.to_string())
    }

    /// What a writer reports. A full disk has a report of its own.
    pub(in crate::session) fn problem_of_writer(&self) -> Option<String> {
        let sickness = self
            .sickness()
            .filter(|trouble| *trouble != DiskTrouble::Full);
        sickness.map(|trouble| trouble.to_string())
    }
}

/// A file without a name, whose one block is overwritten. That needs no new space, and so hardly waits for other
/// writes.
#[derive(Default)]
struct DiskProbe(Mutex<Option<Box<dyn MediaFile>>>);

impl DiskProbe {
    fn write(&self, mount: &Mount) -> io::Result<()> {
        let mut kept = self.0.lock();
        let file = kept.take().map_or_else(|| Self::create(mount), Ok)?;
        file.write_all_at(&[0; PAGE_BYTES], 0)?;
        file.sync_data()?;
        *kept = Some(file);
        Ok(())
    }

    fn create(mount: &Mount) -> io::Result<Box<dyn MediaFile>> {
        let media = mount.store.media();
        let path = mount.store.dir().root().join(PROBE_FILE);
        if media.exists(&path) {
            media.remove(&path)?;
        }
        let file = media.open(&path, OpenMode::CreateNew)?;
        media.remove(&path)?;
        Ok(file)
    }

    /// Blocks for as long as the disk hangs.
    fn examine(&self, mount: &Mount, with_write: bool) -> Option<DiskTrouble> {
        if let Some(failure) = mount.store.failure() {
            return Some(DiskTrouble::Fails(failure));
        }
        if with_write
            && let Err(error) = self.write(mount)
            && !is_disk_full(&error)
        {
            return Some(DiskTrouble::Fails(error.to_string()));
        }
        (mount.store.full_disk().is_some() && mount.cache.full().is_some())
            .then_some(DiskTrouble::Full)
    }
}

async fn keep_examining(mount: &Arc<Mount>) {
    let probe = Arc::new(DiskProbe::default());
    loop {
        next_tick(EXAMINE_EVERY).await;
        let began = Instant::now();
        let is_in_doubt = matches!(*mount.disk.0.borrow(), Some((DiskTrouble::Fails(_), _)));
        let with_write = mount.filesystem.take_change_attempt()
            || is_in_doubt
            || matches!(mount.role.get(), Role::TakingOver { .. });
        let mut examining = tokio::task::spawn_blocking({
            let (probe, mount) = (Arc::clone(&probe), Arc::clone(mount));
            move || probe.examine(&mount, with_write)
        });
        let examined = match tokio::time::timeout(EXAMINE_EVERY, &mut examining).await {
            Ok(examined) => examined,
            Err(_) => {
                mount.disk.note(Some(DiskTrouble::Hangs), began);
                examining.await
            }
        };
        mount.disk.note(examined.unwrap_or_default(), began);
    }
}

/// Only a standby, such as the mount of a home, is mounted again by itself.
async fn watch_namespace(mount: &Mount, needs_new_mount: CancellationToken) {
    let namespace = mount.filesystem.namespace();
    while !namespace.is_damaged() {
        // A writer repairs its rows while it runs.
        if namespace.has_memory_error() && mount.pusher().is_none() {
            qsfs_disk::memory_errors::note(&crate::session::mount::CHANGED_ROWS);
            namespace.mark_damaged();
            return needs_new_mount.cancel();
        }
        next_tick(EXAMINE_EVERY).await;
    }
    let remedy = "the next mount rebuilds it from the journal";
    repair_notes::note(&**mount.store.media(), &mount.store.dir().names(), remedy);
    needs_new_mount.cancel();
}

/// Decides whether a writer gives way.
struct GivingWay {
    mount: Arc<Mount>,
    context: TransferContext,
    holder_id: ClientId,
    views: watch::Receiver<VolumeView>,
}

impl GivingWay {
    async fn run(&self) {
        let mut troubles = self.mount.disk.0.subscribe();
        while troubles.wait_for(Option::is_some).await.is_ok() {
            while self.mount.disk.0.borrow().is_some() {
                let reason = self.reason().await;
                if self.context.epoch.withhold_renewals(reason.is_some())
                    && let Some(reason) = reason
                {
                    tracing::error!("this mount gives way to another one, because {reason}");
                }
                tokio::time::sleep(DECIDE_EVERY).await;
            }
            self.context.epoch.withhold_renewals(false);
        }
    }

    async fn reason(&self) -> Option<DiskTrouble> {
        let trouble = self.mount.disk.sickness()?;
        // After the takeover, the next renewal is refused and so ends the writing.
        let is_superseded = self.views.borrow().volume.epoch > self.context.epoch.get();
        if self.mount.role.acquired_lease().is_none()
            || is_superseded
            || (trouble == DiskTrouble::Full && !self.are_changes_elsewhere())
        {
            return None;
        }
        let own = self.holder_id.to_string();
        let is_ready = |other: &FollowerReport| {
            other.standby && other.problem().is_none() && other.client != own
        };
        let followers = self
            .context
            .cluster
            .followers(self.context.volume)
            .await
            .ok()?;
        followers.iter().any(is_ready).then_some(trouble)
    }

    fn are_changes_elsewhere(&self) -> bool {
        let tail = self
            .mount
            .tail
            .report(self.mount.filesystem.namespace().applied_sequence());
        tail.is_some_and(|tail| tail.window_ms <= LEFT_BEHIND_MS_MAX)
            || self.mount.store.at_risk().bytes == 0
    }
}

impl Session {
    pub(in crate::session) fn watch_disk(&self) {
        let giving_way = GivingWay {
            mount: Arc::clone(&self.mount),
            context: self.context.clone(),
            holder_id: self.terms.holder_id,
            views: self.views.subscribe(),
        };
        let needs_new_mount = self.succession.needs_new_mount.clone();
        let watching = async move {
            let mount = &giving_way.mount;
            tokio::join!(
                keep_examining(mount),
                giving_way.run(),
                watch_namespace(mount, needs_new_mount)
            )
        };
        tokio::spawn(self.tasks.clone().run_until_cancelled_owned(watching));
    }
}
