//! Checks a whole volume with a read-only session of its own, so that the writer goes on undisturbed.
//!
//! ```text
//! records: shards, hashes, placement [-> repair] -> journals: one history
//!     -> newest namespace: consistency, and which files use lost bytes
//! ```

mod history;
pub(crate) mod outcome;
pub(crate) mod progress;
pub(crate) mod snapshots;
mod stripes;
#[cfg(test)]
mod tests;

use outcome::FsckOutcome;
use progress::FsckProgress;
use snapshots::{HitFiles, UnreadableVersions};

use crate::restore::earlier_states::{EarlierFinds, LostParts, PARTS_MAX};
use crate::salvage::checksum;
use qsfs_fs::internal::INCOMPLETE_XATTR;
use qsfs_fs::namespace::{FileExtent, Ino, MemberRole, Namespace, NamespaceError, Owner};
use qsfs_fs::store_api::DataExtent;
use qsfs_proto::identity::Identity;
use qsfs_volume::compaction::audit::audit;
use qsfs_volume::error::MountError;
use qsfs_volume::internal::COUNTED_ID_MAX;
use qsfs_volume::session::Session;
use qsfs_zstor::id::DatafileId;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::PathBuf;
use stripes::{BadStripe, StripeChecker, recorded_sizes};

/// The maximum number of times that the newest namespace is read. It is read again because the writer may release a
/// datafile after the namespace is read and before the records are listed, which looks like a missing record.
const LOOKS_MAX: usize = 4;

/// How thoroughly a volume is checked, and whether it is repaired.
pub struct FsckOptions<'a> {
    /// The certificate for the backends.
    pub identity: &'a Identity,
    /// Percentage of the datafiles that is read and decrypted.
    pub read_percent: f64,
    /// Whether bad shards are reported to metad. The check then waits until they are rebuilt.
    pub repair: bool,
    /// A callback that gets the bytes checked so far and the total bytes.
    pub progress: &'a dyn Fn(u64, u64),
}

/// The result of a check. Its JSON form is a part of the output of `qsfs fsck --json`.
#[derive(Debug, Default, Serialize)]
pub struct FsckReport {
    /// Number of files and directories.
    pub inodes: u64,
    /// Number of datafiles that were checked.
    pub datafiles: u64,
    /// Bytes that were read and decrypted.
    pub read_bytes: u64,
    /// Number of datafiles that were repaired.
    pub repaired: u64,
    /// What is wrong, one sentence each.
    pub problems: Vec<String>,
    /// The files of which some bytes cannot be read.
    pub unreadable_files: Vec<String>,
    /// The snapshots with earlier versions of files that cannot be read.
    pub unreadable_snapshots: Vec<String>,
}

/// The files and snapshots that use bytes that cannot be read.
#[derive(Default)]
struct Affected {
    files: BTreeSet<Ino>,
    snapshots: BTreeSet<u64>,
    hit: HitFiles,
    in_snapshots: Vec<UnreadableVersions>,
    /// The same as `files` and `hit`, for bytes whose loss was accepted.
    accepted_files: BTreeSet<Ino>,
    accepted: HitFiles,
    /// Datafiles that have no record, or whose record ends before the bytes that files use.
    unrecorded: BTreeSet<DatafileId>,
    lost_parts: LostParts,
}

/// Checks the volume of a read-only session. Blocks while it scans the namespace.
pub async fn check(session: &Session, options: &FsckOptions<'_>) -> Result<FsckReport, MountError> {
    check_from(session, options, FsckProgress::default()).await
}

/// Like [`check`], but skips the stripes that `progress` knows to be intact, and saves its own progress there.
#[doc(hidden)]
pub async fn check_from(
    session: &Session,
    options: &FsckOptions<'_>,
    progress: FsckProgress,
) -> Result<FsckReport, MountError> {
    Ok(check_in_detail(session, options, progress).await?.report)
}

/// Like [`check_from`], but also returns what the report has no field for.
#[doc(hidden)]
pub async fn check_in_detail(
    session: &Session,
    options: &FsckOptions<'_>,
    mut progress: FsckProgress,
) -> Result<FsckOutcome, MountError> {
    let mut report = FsckReport::default();
    session.stop_following().await;
    let context = &session.context;
    let checker = StripeChecker::new(context, options);
    let bad = checker.run(&mut report, &mut progress).await?;
    // The fetcher of the session is not used, because it would report bad shards and so start a repair.
    let clients = checker.clients().await?;
    let key = context.key.lock().for_earlier_states();
    let stored_crc = async |extent: DataExtent| {
        if extent.datafile > COUNTED_ID_MAX {
            return None;
        }
        let ids = [extent.datafile];
        let record = context
            .cluster
            .records(context.volume, &ids)
            .await
            .ok()?
            .pop()?;
        if extent.offset + u64::from(extent.bytes) > record.plain_bytes {
            return None;
        }
        checksum(&clients, &key, &record, extent).await.ok()
    };
    let foreign = history::check(
        session,
        options.read_percent,
        stored_crc,
        &mut report.problems,
    )
    .await?;
    let mut affected = Affected::default();
    let mut followed = Ok(());
    for _ in 0..LOOKS_MAX {
        followed = session.follow_now().await;
        let before =
            std::mem::replace(&mut affected, find_affected(session, &bad, &foreign).await?);
        if followed.is_ok() && affected.unrecorded.is_subset(&before.unrecorded) {
            break;
        }
    }
    let problems = &mut report.problems;
    problems.extend(
        followed
            .err()
            .map(|error| format!("the newest changes cannot be read: {error}")),
    );
    problems.extend(session.recovery.gap.map(|gap| {
        format!(
            "operations {} to {} of the journal are missing",
            gap.after + 1,
            gap.before - 1
        )
    }));
    check_namespace(session, &affected, &mut report)?;
    progress.finish();
    let namespace = session.filesystem.namespace();
    let accepted = namespace.paths(&affected.accepted_files)?;
    let damaged = bad
        .iter()
        .filter(|(_, stripe)| stripe.has_lost(0..u64::MAX))
        .map(|(id, _)| id);
    let damaged: BTreeSet<_> = damaged.chain(&affected.unrecorded).map(|id| id.0).collect();
    Ok(FsckOutcome {
        report,
        restore: None,
        unreadable_in_snapshots: affected.in_snapshots,
        snapshots_may_have_more: affected.hit.is_cut || affected.accepted.is_cut,
        accepted_files: accepted
            .keys()
            .map(|path| path.display().to_string())
            .collect(),
        accepted_in_snapshots: affected
            .accepted
            .in_snapshots(namespace, &FileExtent::is_lost)?,
        incomplete_files: (unsent_parts(namespace)?.keys())
            .map(|path| path.display().to_string())
            .collect(),
        damaged_datafiles: Vec::from_iter(damaged),
        unrecorded_datafiles: affected.unrecorded.iter().map(|id| id.0).collect(),
        lost_parts: affected.lost_parts,
        earlier: EarlierFinds::default(),
    })
}

/// Adds the contradictions in the namespace to the report, and the names of what is affected.
fn check_namespace(
    session: &Session,
    affected: &Affected,
    report: &mut FsckReport,
) -> Result<(), MountError> {
    let namespace = session.filesystem.namespace();
    let problems = &mut report.problems;
    problems.extend(
        affected
            .unrecorded
            .iter()
            .map(|id| format!("datafile {id}: files use bytes of which metad has no record")),
    );
    problems.extend(
        audit(namespace)?
            .miscounted
            .iter()
            .map(|id| format!("datafile {id}: its live bytes are counted wrongly")),
    );
    let contradictions = namespace.contradictions()?;
    let paths: BTreeMap<_, _> = namespace
        .paths(&contradictions.keys().copied().collect())?
        .into_iter()
        .map(|(path, ino)| (ino, path))
        .collect();
    problems.extend(contradictions.iter().map(|(ino, what)| {
        format!(
            "inode {} (/{}): {what}",
            ino.0,
            paths.get(ino).cloned().unwrap_or_default().display()
        )
    }));
    report.unreadable_files = namespace
        .paths(&affected.files)?
        .keys()
        .map(|path| path.display().to_string())
        .collect();
    let snapshots = session
        .filesystem
        .snapshots()?
        .into_iter()
        .filter(|snapshot| affected.snapshots.contains(&snapshot.number));
    report.unreadable_snapshots = snapshots
        .map(|snapshot| String::from_utf8_lossy(&snapshot.name).into_owned())
        .collect();
    report.inodes = namespace.inodes();
    Ok(())
}

/// Returns the files and directories that are marked as incomplete, unless a living mount is still sending them.
fn unsent_parts(namespace: &Namespace) -> Result<BTreeMap<PathBuf, Ino>, NamespaceError> {
    let (owners, members) = (namespace.owners(), namespace.members()?);
    let mut marked = namespace.inodes_with_xattr(INCOMPLETE_XATTR.as_bytes())?;
    marked.retain(|ino| {
        let owner = owners.of(*ino).and_then(|tree| members.get(&tree.mount));
        owner.is_none_or(|owner| owner.role == MemberRole::Expired)
    });
    namespace.paths(&BTreeSet::from_iter(marked))
}

async fn find_affected(
    session: &Session,
    bad: &BTreeMap<DatafileId, BadStripe>,
    foreign: &BTreeSet<DatafileId>,
) -> Result<Affected, MountError> {
    let sizes = recorded_sizes(&session.context).await?;
    let mut affected = Affected::default();
    let is_unrecorded = |extent: &FileExtent| {
        let datafile = extent.datafile;
        let end = extent.offset + extent.bytes;
        let in_tail = || {
            session.local().has_received(&DataExtent {
                datafile,
                offset: end,
                bytes: 0,
                crc: 0,
            })
        };
        sizes
            .get(&datafile)
            .map_or_else(|| !in_tail(), |bytes| *bytes < end)
    };
    let is_lost = |extent: &FileExtent| {
        let range = extent.offset..extent.offset + extent.bytes;
        (is_unrecorded(extent) && !extent.is_lost())
            || foreign.contains(&extent.datafile)
            || bad
                .get(&extent.datafile)
                .is_some_and(|stripe| stripe.has_lost(range))
    };
    let namespace = session.filesystem.namespace();
    let parts_of = |extent: &FileExtent| match bad.get(&extent.datafile) {
        // Another history has other bytes under this id, so no copy can help.
        _ if foreign.contains(&extent.datafile) => vec![],
        Some(stripe) if !is_unrecorded(extent) => stripe.lost_parts(extent),
        _ => vec![*extent],
    };
    let mut lost_parts = Vec::new();
    namespace.references(&mut |owner, extent| {
        if extent.is_lost() {
            match owner {
                Owner::File(range) => {
                    affected.accepted_files.insert(range.ino);
                    affected.accepted.add(range.ino, extent);
                }
                Owner::Snapshot(former) => affected.accepted.add(former.ino, extent),
            }
        } else if is_lost(extent) {
            affected
                .unrecorded
                .extend(is_unrecorded(extent).then_some(extent.datafile));
            let file = match owner {
                Owner::File(range) => range.ino,
                Owner::Snapshot(former) => former.ino.in_snapshot(former.snapshot),
            };
            if lost_parts.len() <= PARTS_MAX {
                lost_parts.extend(parts_of(extent).into_iter().map(|part| (file, part)));
            }
            match owner {
                Owner::File(range) => {
                    affected.files.insert(range.ino);
                    affected.hit.add(range.ino, extent);
                }
                Owner::Snapshot(former) => {
                    affected.snapshots.insert(former.snapshot);
                    affected.hit.add(former.ino, extent);
                }
            }
        }
        ControlFlow::Continue(())
    })?;
    // A file that has changed since a mirror got it may be unchanged in a snapshot that shares the lost bytes.
    let mut seen = BTreeSet::new();
    for ino in affected.hit.inodes(namespace, &is_lost)? {
        let present = namespace.attributes(ino.today())?.map(|file| file.ctime);
        let ctime = namespace.attributes(ino)?.map(|file| file.ctime);
        if affected.files.contains(&ino.today())
            && ctime != present
            && lost_parts.len() <= PARTS_MAX
            && seen.insert((ino.today(), ctime))
        {
            let extents = namespace.extents_of(ino)?.into_iter().filter(is_lost);
            lost_parts.extend(
                extents
                    .flat_map(|one| parts_of(&one))
                    .map(|part| (ino, part)),
            );
        }
    }
    affected.lost_parts = LostParts::of(namespace, lost_parts)?;
    affected.in_snapshots = affected.hit.in_snapshots(namespace, &is_lost)?;
    Ok(affected)
}
