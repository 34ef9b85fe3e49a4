//! The first steps of a session: reads the volume and the records that recovery needs, and recovers the state
//! directory.

use crate::backends::Backends;
use crate::cluster::{Cluster, records_after, records_from};
use crate::error::MountError;
use crate::fetch::Fetcher;
use crate::lease::HeldLease;
use crate::recover::history::LocalHistory;
use crate::recover::taken_back::take_back_from;
use crate::recover::{RecoverFrom, Recovered, RecoveryGoal, local_datafiles, offline, recover_as};
use crate::session::history::rollback::read_breaks;
use crate::session::role::main_home::MainHome;
use crate::session::start::continuation::{LocalWork, StartFacts, StartsAs};
use crate::session::view::VolumeView;
use crate::session::{SessionParts, fitted_settings};
use crate::store::ids::IdGeneration;
use crate::store::layout::{DatafileName, Stage, StateDir};
use crate::store::open::local_names;
use crate::store::saved_records::SavedRecords;
use crate::tail::link::TailLink;
use qsfs_disk::media::Media;
use qsfs_fs::namespace::Namespace;
use qsfs_proto::api::{MetadError, Volume, VolumeTail};
use qsfs_proto::internal::are_related_holders;
use qsfs_proto::internal::{BreakKind, VolumeBreak, VolumeBreaks};
use qsfs_tail::reader::TailReader;
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, LocationName, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// What the session reads and recovers before it starts anything.
pub(in crate::session) struct MountInputs {
    pub(in crate::session) view: VolumeView,
    /// The epoch at which the cluster started after its last restore from a backup, as of the time when the records
    /// were read. 0 if the cluster was never restored.
    pub(in crate::session) began_anew: u64,
    /// The breaks of the volume; none if the session is offline.
    pub(in crate::session) breaks: VolumeBreaks,
    pub(in crate::session) generation: IdGeneration,
    pub(in crate::session) backends: Arc<Backends>,
    pub(in crate::session) fetcher: Arc<Fetcher>,
    pub(in crate::session) recovered: Recovered,
}

fn backends_of(parts: &SessionParts, home: Option<LocationName>) -> Arc<Backends> {
    let backends = Backends::new(Arc::clone(&parts.cluster), Arc::clone(&parts.connector));
    Arc::new(backends.for_volume(parts.volume.id).with_home(home))
}

impl MountInputs {
    pub(in crate::session) async fn gather(
        parts: &mut SessionParts,
        lease: Option<&HeldLease>,
        standby: bool,
        is_unshared_home: bool,
        home: Option<LocationName>,
    ) -> Result<Self, MountError> {
        let begun = Instant::now();
        let cluster = Arc::clone(&parts.cluster);
        let id = parts.volume.id;
        let mut view = VolumeView::read(cluster.as_ref(), id).await?;
        let volume = view.volume.clone();
        let is_from_copy = cluster.reads_copy();
        // Read the epoch of the last restore before listing the records. If metad is restored later, the next renewal
        // of the lease detects that.
        let began_anew = cluster.began_anew();
        let records = Arc::new(
            records_for_recovery(cluster.as_ref(), &parts.media, &parts.dir, &volume).await?,
        );
        check_copy(parts, is_from_copy, &volume, &records)?;
        let backends = backends_of(parts, home);
        // Ask after the records were listed, so that no rollback can lie unnoticed between the volume and its records.
        let (listed, breaks) = tokio::join!(
            backends.refresh(Duration::ZERO),
            read_breaks(cluster.as_ref(), id)
        );
        listed.map_err(MountError::metad("list the backends"))?;
        let breaks = breaks?;
        let rollback_epoch = breaks.rollback_epoch();
        parts.key = crate::session::requests::keys::after_breaks(&parts.key, &breaks);
        note_rollback(parts, lease, &mut view, rollback_epoch)?;
        let generation = IdGeneration::new(&volume, began_anew);
        block_in_place(|| generation.save(parts.media.as_ref(), &parts.dir));
        take_back_unknown(parts, &volume, &records, (began_anew, &breaks), standby)?;
        let fetcher = Fetcher::new(cluster, Arc::clone(&backends), id, parts.key.clone());
        fetcher.note_breaks(began_anew, breaks.clone());
        let from = RecoverFrom {
            dir: parts.dir.clone(),
            media: Arc::clone(&parts.media),
            volume: volume.clone(),
            records: Arc::clone(&records),
            last_epoch: parts.client_file.epoch(),
            settings: fitted_settings(&volume, &backends),
            fetcher: Arc::clone(&fetcher),
            began_anew: began_anew > 0,
        };
        let head = records
            .iter()
            .find(|record| record.datafile == volume.head.datafile);
        let known = parts.client_file.epoch();
        let holder = volume.lease.as_ref().map(|held| held.client);
        let facts = StartFacts {
            starts_as: match lease {
                Some(_) => StartsAs::Writer,
                None if is_unshared_home => StartsAs::Home,
                None if standby => StartsAs::Standby,
                None => StartsAs::Follower,
            },
            work: block_in_place(|| {
                let local = LocalHistory::read(&parts.media, &parts.dir);
                local.map(|local| {
                    local_work(&local, (parts.client, known), &view, &records, began_anew)
                })
            })?,
            known,
            present: volume.epoch,
            rollback: rollback_epoch,
            restart: Epoch(began_anew),
            has_other_holder: holder
                .is_some_and(|holder| !are_related_holders(holder, parts.client)),
        };
        let tail = TailReader::new(Arc::new(tail_link(parts, &backends)));
        let recovered = recover_for(facts, from, tail, &view).await;
        let recovered =
            recovered.inspect_err(|error| explain_old_backup(error, &volume, &breaks))?;
        if let Some(name) = &parts.snapshot {
            view.tail.log.segments.clear();
            show_snapshot(&recovered.namespace, &volume, name)
                .inspect_err(|_| recovered.opened.store.stop())?;
        }
        // Save the epoch only now: if it were saved earlier, an interrupted recovery would look complete. A follower
        // has the state at the head, and perhaps changes that its own client never pushed. So it saves the epoch of the
        // head or of the last rollback, not the epoch of the current writer.
        let known = known.max(rollback_epoch);
        let followed = head.map_or(known, |head| head.epoch.max(known));
        let epoch = lease.map_or(followed, |lease| lease.epoch.get());
        parts.client_file.set_epoch(epoch);
        parts.client_file.save(&parts.dir)?;
        if lease.is_some() {
            let measured = backends
                .wait_for_measurements(begun, volume.policy.geometry)
                .await;
            measured.map_err(MountError::metad("list the backends"))?;
        }
        // Fail if metad was restored during recovery, because a follower assumes that its state belongs to the present
        // cluster. A writer detects the restore with its next renewal of the lease.
        if lease.is_none() && parts.cluster.began_anew() != began_anew {
            return Err(MountError::Metad {
                step: "recover the volume",
                reason: MetadError::Unreachable(
                    "the metadata nodes were restored meanwhile; mount again".to_owned(),
                ),
            });
        }
        Ok(Self {
            view,
            began_anew,
            breaks,
            generation,
            backends,
            fetcher,
            recovered,
        })
    }

    /// Recovers the state directory without the cluster. The view has the head and the epoch that were last seen here.
    pub(in crate::session) fn offline(
        parts: &SessionParts,
        home: Option<LocationName>,
    ) -> Result<Self, MountError> {
        let (recovered, head) = block_in_place(|| offline::recover(&parts.media, &parts.dir))?;
        if let Some(name) = &parts.snapshot {
            show_snapshot(&recovered.namespace, &parts.volume, name)
                .inspect_err(|_| recovered.opened.store.stop())?;
        }
        let cluster = Arc::clone(&parts.cluster);
        let backends = backends_of(parts, home);
        let view = VolumeView {
            volume: Volume {
                head,
                epoch: parts.client_file.epoch(),
                ..parts.volume.clone()
            },
            tail: VolumeTail::default(),
            main: MainHome::Unknown,
            asked: Instant::now(),
        };
        let began_anew = parts.client_file.began_anew();
        let epoch = view.volume.epoch;
        Ok(Self {
            view,
            began_anew,
            breaks: VolumeBreaks::default(),
            generation: block_in_place(|| {
                IdGeneration::saved(parts.media.as_ref(), &parts.dir, epoch, began_anew)
            }),
            fetcher: Fetcher::new(
                cluster,
                Arc::clone(&backends),
                parts.volume.id,
                parts.key.clone(),
            ),
            backends,
            recovered,
        })
    }
}

/// Fails if this client has pushed datafiles that the copy at the second home lacks. Recovery would take them for
/// released, and delete local copies that may be the last ones. `was_copy` says whether the volume came from there.
fn check_copy(
    parts: &SessionParts,
    was_copy: bool,
    volume: &Volume,
    records: &[EncodingRecord],
) -> Result<(), MountError> {
    if !was_copy && !parts.cluster.reads_copy() {
        return Ok(());
    }
    let is_unknown = |name: &DatafileName| {
        name.stage == Stage::Pushed
            && name.id > volume.head.datafile
            && records.iter().all(|record| record.datafile != name.id)
    };
    // A copy that knows of a later writer or of a rollback is not behind this client.
    let is_last_writer =
        volume.epoch <= parts.client_file.epoch() && !parts.media.exists(&parts.dir.followed());
    if !is_last_writer
        || !block_in_place(|| local_names(&parts.media, &parts.dir))?
            .iter()
            .any(is_unknown)
    {
        return Ok(());
    }
    Err(MountError::Metad {
        step: "recover the volume",
        reason: MetadError::NoQuorum(
            "the copy at the second home lacks the last pushes of this machine".to_owned(),
        ),
    })
}

/// The cluster deletes the journals that a checkpoint has replaced, although a backup of the metadata may name them.
fn explain_old_backup(error: &MountError, volume: &Volume, breaks: &VolumeBreaks) {
    let is_restored =
        |last: &VolumeBreak| last.kind == BreakKind::Restore && last.head == volume.head;
    if matches!(error, MountError::Fetch { .. }) && breaks.breaks.last().is_some_and(is_restored) {
        tracing::error!(
            "the restored backup of the metadata may be older than the data on the disks. If all disks are there, \
             restore a newer backup, or rebuild the metadata with `qsfs recover --from-backends`"
        );
    }
}

/// Recovers the state directory. Its unpushed work is kept aside if the facts say so, or if the tail reaches further.
async fn recover_for(
    facts: StartFacts,
    from: RecoverFrom,
    tail: TailReader,
    view: &VolumeView,
) -> Result<Recovered, MountError> {
    let reason = facts.aside_reason();
    tracing::debug!(?facts, ?reason, "decided whether local work is kept aside");
    let goal = match reason {
        Some(_) => RecoveryGoal::Superseded,
        None => RecoveryGoal::Session,
    };
    let recovered = recover_as(from.clone(), goal).await?;
    if recovered.opened.store.unpushed_bytes() == 0
        || tail.last_sequence(&view.tail.log).await <= recovered.report.sequence
    {
        return Ok(recovered);
    }
    tracing::warn!(
        "the state directory lacks changes that are in the tail; the mount continues from the tail"
    );
    recovered.opened.store.stop();
    drop(recovered);
    recover_as(from, RecoveryGoal::Superseded).await
}

/// Fails if the lease, the view or the check of the kit is from before the last rollback.
fn note_rollback(
    parts: &SessionParts,
    lease: Option<&HeldLease>,
    view: &mut VolumeView,
    rollback: Epoch,
) -> Result<(), MountError> {
    let epoch = lease.map_or(view.volume.epoch, |lease| lease.epoch.get());
    let has_other_key = view.volume.key_id != parts.volume.key_id;
    if rollback > epoch || (rollback > parts.volume.epoch && has_other_key) {
        return Err(MountError::Metad {
            step: "recover the volume",
            reason: MetadError::Busy("it was rolled back meanwhile; mount again".to_owned()),
        });
    }
    // The tail is read before the volume, so it may still be the tail that the rollback has dropped.
    if view.tail.log.epoch < rollback {
        view.tail.log.segments.clear();
    }
    let known = parts.client_file.epoch();
    if known < rollback && known != Epoch(0) {
        tracing::warn!(
            "the volume was rolled back since this state directory was last used; the mount shows the volume as it is \
             now"
        );
    }
    Ok(())
}

fn tail_link(parts: &SessionParts, backends: &Arc<Backends>) -> TailLink {
    TailLink {
        cluster: Arc::clone(&parts.cluster),
        backends: Arc::clone(backends),
        volume: parts.volume.id,
        key: Arc::new(parts.key.clone().into()),
    }
}

/// Lists the records that recovery needs; see [`RecoverFrom::records`].
pub(in crate::session) async fn records_for_recovery(
    cluster: &dyn Cluster,
    media: &Arc<dyn Media>,
    dir: &StateDir,
    volume: &Volume,
) -> Result<Vec<EncodingRecord>, MountError> {
    let head = volume.head;
    let mut wanted = block_in_place(|| local_datafiles(media, dir))?;
    let read = async {
        let after = DatafileId(head.recover_from.0.saturating_sub(1));
        let mut records = records_after(cluster, volume.id, Some(Stream::Meta), after).await?;
        records.retain(|record| record.datafile < head.datafile);
        for record in &records {
            wanted.remove(&record.datafile);
        }
        records.extend(records_from(cluster, volume.id, head.datafile, wanted).await?);
        Ok(records)
    };
    read.await
        .map_err(MountError::metad("list the volume's records"))
}

/// Compares the unpushed datafiles with the volume. The client has last used them at the epoch `known`. Blocking.
pub(in crate::session) fn local_work(
    local: &LocalHistory<'_>,
    (client, known): (ClientId, Epoch),
    view: &VolumeView,
    records: &[EncodingRecord],
    began_anew: u64,
) -> LocalWork {
    let log = &view.tail.log;
    let has_other_tail =
        !log.segments.is_empty() && (log.writer != Some(client) || log.epoch > known);
    let head = records
        .iter()
        .find(|record| record.datafile == view.volume.head.datafile);
    if !local.has_unpushed() {
        LocalWork::None
    } else if has_other_tail || records.iter().any(|record| record.epoch > known) {
        LocalWork::Overtaken
    } else if local.has_followed()
        || local.conflicts_with(records)
        || head.is_some_and(|head| !local.continues(head, began_anew))
    {
        LocalWork::Forked
    } else {
        LocalWork::Continues
    }
}

fn show_snapshot(namespace: &Namespace, volume: &Volume, name: &str) -> Result<(), MountError> {
    if namespace.show_snapshot(name.as_bytes())? {
        return Ok(());
    }
    Err(MountError::NoSnapshot {
        volume: volume.name.to_string(),
        snapshot: name.to_owned(),
    })
}

/// Whether another client wrote the newest journals in the state directory. Only that client can push them again.
fn has_followed(parts: &SessionParts, standby: bool) -> Result<bool, MountError> {
    if parts.media.exists(&parts.dir.followed()) {
        return Ok(true);
    }
    // Older versions wrote no marker file. Their followers are recognised by having no saved records, and no datafiles
    // except fetched journals.
    let names = local_names(&parts.media, &parts.dir)?;
    let fetched = |name: &DatafileName| (name.stream, name.stage) == (Stream::Meta, Stage::Pushed);
    Ok((parts.read_only || standby || parts.takeover)
        && !SavedRecords::exist(&parts.media, &parts.dir)
        && names.iter().all(fetched))
}

/// Whether this client has committed data after the head that the restored metad has no record of. Blocking.
fn wrote_after_backup(parts: &SessionParts, volume: &Volume, records: &[EncodingRecord]) -> bool {
    let mut saved = SavedRecords::load(&parts.media, &parts.dir).split_off(&volume.head.datafile);
    for record in records {
        saved.remove(&record.datafile);
    }
    !saved.is_empty()
}

/// After a break that may have lost pushes, marks the datafiles that metad has no record of as not pushed, because
/// their local copies may be the last ones. This must come before recovery, which pushes them again or keeps them
/// aside. Datafiles that a follower has only fetched stay as they are, and recovery drops them.
fn take_back_unknown(
    parts: &mut SessionParts,
    volume: &Volume,
    records: &[EncodingRecord],
    (began_anew, breaks): (u64, &VolumeBreaks),
    standby: bool,
) -> Result<(), MountError> {
    let known = parts.client_file.epoch();
    let is_restored =
        began_anew > parts.client_file.began_anew() || breaks.is_recreated_since(known);
    if !is_restored && !breaks.has_set_aside_since(known) {
        return Ok(());
    }
    let datafiles = block_in_place(|| {
        if has_followed(parts, standby)?
            && !(is_restored && wrote_after_backup(parts, volume, records))
        {
            return Ok(0);
        }
        take_back_from(
            &parts.media,
            &parts.dir,
            (volume.head.recover_from, records),
            parts.client_file.epoch(),
        )
    })?;
    if datafiles > 0 {
        tracing::warn!(
            datafiles,
            "the metadata nodes were restored from an older state, or the volume has gone back. They have no record of \
             some datafiles, which count as not pushed again"
        );
    }
    parts.client_file.set_began_anew(began_anew);
    parts.client_file.save(&parts.dir)
}
