//! Gathers the stored object of a datafile from mirrors, old disks and the cluster. Nothing is encrypted anew.

use super::sources::{MirrorCopy, OutsidePieces};
use super::{OutsideCopies, RestoreError};
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_mirror::internal::{MirrorError, MirroredDatafile};
use qsfs_shards::ShardClients;
use qsfs_volume::internal::{
    Gatherer, ObjectSource, ReproducedStripe, StripeSource, has_contents_of, is_object_of,
};
use qsfs_volume::push::spool::Spool;
use qsfs_volume::push::transfer::TransferError;
use qsfs_zstor::codec::{ObjectHeader, Stripe};
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::block_in_place;

/// Before a loss is accepted, a source that has failed reads gets a second chance after this time.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(15);

/// An object with all chunks that any copy has.
pub(super) struct GatheredObject {
    header: ObjectHeader,
    spool: Spool,
    lost_chunks: BTreeSet<u32>,
    /// Whether a source has ever had all of it.
    was_copied_whole: bool,
}

impl GatheredObject {
    /// Whether the sources have got the object only after it was damaged. Their earlier states may then have its files
    /// in other datafiles.
    pub(super) fn is_only_remains(&self) -> bool {
        !self.lost_chunks.is_empty() && !self.was_copied_whole
    }

    pub(super) fn is_whole(&self) -> bool {
        self.lost_chunks.is_empty()
    }

    /// Writes the object to a file. Lost chunks become zeros, which do not authenticate.
    pub(super) fn save(&self, path: &Path) -> std::io::Result<()> {
        let chunks =
            (0..self.header.chunks()).map(|chunk| self.header.object_range(chunk..chunk + 1));
        let file = File::create(path)?;
        for range in std::iter::once(0..self.header.object_range(0..0).start).chain(chunks) {
            let mut bytes =
                vec![0; usize::try_from(range.end - range.start).map_err(std::io::Error::other)?];
            match self.spool.read_at(range.start, &mut bytes) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
                read => read.and_then(|()| file.write_all_at(&bytes, range.start))?,
            }
        }
        Ok(())
    }

    /// Returns the object if no chunk is lost.
    pub(super) fn into_whole(self) -> Result<(ObjectHeader, Spool), RestoreError> {
        match self.lost_chunks.len() {
            0 => Ok((self.header, self.spool)),
            _ => Err(RestoreError::NoChunk),
        }
    }

    /// Returns the stripe if the object is whole, and gives the shards of the record.
    pub(super) fn into_stripe(
        self,
        record: &EncodingRecord,
    ) -> Result<ReproducedStripe, RestoreError> {
        let (header, spool) = self.into_whole()?;
        if header.object_bytes() != record.object_bytes {
            return Err(RestoreError::OtherHashes);
        }
        block_in_place(|| ReproducedStripe::of_object(record, spool))?
            .ok_or(RestoreError::OtherHashes)
    }
}

/// What is known of the object that is gathered.
#[derive(Clone, Copy)]
pub(super) enum WantedObject<'a> {
    /// The cluster has its record, and may have some of its pieces.
    Recorded(&'a EncodingRecord, &'a ShardClients),
    /// Files use the datafile with this id.
    Unrecorded(DatafileId),
    /// A state of a mirror names it.
    Named(MirroredDatafile),
}

impl WantedObject<'_> {
    const fn datafile(self) -> DatafileId {
        match self {
            Self::Recorded(record, _) => record.datafile,
            Self::Unrecorded(datafile) => datafile,
            Self::Named(name) => name.id,
        }
    }

    fn has_header(self, header: &ObjectHeader, volume: VolumeId) -> bool {
        let ids = header.ids();
        let has_ids = |stream, epoch| {
            (ids.volume, ids.stream, ids.datafile, ids.epoch)
                == (volume, stream, self.datafile(), epoch)
        };
        match self {
            Self::Recorded(record, _) => is_object_of(header, record),
            Self::Unrecorded(datafile) => has_contents_of(header, volume, datafile),
            Self::Named(name) => {
                has_ids(name.stream(), name.epoch)
                    || (name.stream() == Stream::Data && has_contents_of(header, volume, name.id))
            }
        }
    }
}

/// Returns the object of a datafile, from the copies outside the cluster and from what the cluster has left. If
/// it was encrypted more than once, each version is returned, the most complete one first. There is at least one.
pub(super) async fn gather(
    outside: &OutsideCopies<'_>,
    wanted: WantedObject<'_>,
) -> Result<Vec<GatheredObject>, RestoreError> {
    let mut failures = ReadFailures::default();
    let gathered = gather_once(outside, wanted, &mut failures).await;
    if !outside.precedes_loss || failures.files.is_empty() {
        return gathered;
    }
    for file in &failures.files {
        tracing::warn!(
            "{file} cannot be read completely, and is read again before anything is given up"
        );
    }
    let lost_at_first = gathered
        .ok()
        .map(|mut versions| versions.swap_remove(0).lost_chunks);
    tokio::time::sleep(READ_AGAIN_AFTER).await;
    let mut again = ReadFailures::default();
    let gathered = gather_once(outside, wanted, &mut again).await;
    if let Some(file) = again.without_any_byte {
        return Err(RestoreError::UnreadableSource(file));
    }
    let has_lost_more = lost_at_first.is_some_and(|lost| match &gathered {
        Ok(versions) => !versions[0].lost_chunks.is_subset(&lost),
        Err(error) => error.is_final(),
    });
    match has_lost_more {
        true => Err(RestoreError::UnsteadySource(failures.files.swap_remove(0))),
        false => gathered,
    }
}

/// The files of sources whose reads have failed, while no other copy had all that is missing.
#[derive(Default)]
struct ReadFailures {
    files: Vec<String>,
    without_any_byte: Option<String>,
}

impl ReadFailures {
    /// Fails if a mirror has stopped answering.
    fn add_mirror(&mut self, copy: MirrorCopy<'_>) -> Result<(), MirrorError> {
        if let Some(file) = copy.unreadable {
            let file = format!("{file} in a mirror");
            if !copy.has_delivered {
                self.without_any_byte = Some(file.clone());
            }
            self.files.push(file);
        }
        copy.outage.map_or(Ok(()), Err)
    }
}

async fn gather_once(
    outside: &OutsideCopies<'_>,
    wanted: WantedObject<'_>,
    failures: &mut ReadFailures,
) -> Result<Vec<GatheredObject>, RestoreError> {
    let (volume, datafile) = (outside.kit.volume_id, wanted.datafile());
    let (record, cluster) = match wanted {
        WantedObject::Recorded(record, cluster) => (Some(record), Some(cluster)),
        WantedObject::Unrecorded(_) | WantedObject::Named(_) => (None, None),
    };
    let stripe = record.map(Stripe::of).transpose()?;
    let mut files = outside.mirrors.files_of(datafile).await?;
    if let WantedObject::Named(name) = wanted {
        files.sort_by_key(|(_, file)| *file != name);
    }
    // An old disk may have the object in the geometry of an earlier policy.
    let on_disks = outside
        .disks
        .map(|index| index.stripes_of(volume, datafile));
    let mut on_disks = on_disks.transpose()?.unwrap_or_default();
    on_disks.retain(|other| {
        record.is_none_or(|record| other.layout().object_bytes() == record.object_bytes)
    });
    let has_copy = !(files.is_empty() && on_disks.is_empty());
    let was_copied_whole = !on_disks.is_empty() || files.iter().any(|(_, file)| !file.is_partial());
    // The cluster alone comes last. Its pieces may be damaged in different chunks, which no agent can tell.
    let stripes = on_disks
        .into_iter()
        .map(|other| (other, outside.disks))
        .chain(stripe.map(|stripe| (stripe, None)));
    let mut stripes = Vec::from_iter(stripes.map(|(other, disks)| {
        let cluster = cluster.zip(record).filter(|_| Some(other) == stripe);
        StripeSource::new(other, OutsidePieces::new(disks, cluster))
    }));
    let mirrors = files.into_iter().enumerate();
    let mut mirrors =
        Vec::from_iter(mirrors.map(|(at, (mirror, name))| MirrorCopy::new(mirror, name, at == 0)));
    let sources = (mirrors.iter_mut().map(|one| one as &mut dyn ObjectSource))
        .chain(stripes.iter_mut().map(|one| one as &mut dyn ObjectSource));
    let mut gatherer = Gatherer::new(sources.collect());
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let mut versions = Vec::new();
    let key = outside.kit.key.for_earlier_states();
    let found = gatherer.find_versions(&key, |header| wanted.has_header(header, volume));
    let mut found = found.await;
    // Only the hashes of a record vouch for an object with a retired key.
    if record.is_none() && !found.is_empty() {
        found.retain(|one| {
            ObjectHeader::open(&outside.kit.key, &one.header.encode(&one.key)).is_ok()
        });
        if found.is_empty() {
            return Err(RestoreError::RetiredKey(datafile));
        }
    }
    if let WantedObject::Named(name) = wanted {
        found.sort_by_key(|one| one.header.ids().epoch != name.epoch);
    }
    for version in found {
        let header = version.header.clone();
        let spool = Spool::new(&media, outside.scratch, header.object_bytes())
            .map_err(TransferError::Spool)?;
        let lost_chunks = gatherer
            .write_object(&version, &spool)
            .await
            .map_err(TransferError::Spool)?;
        let is_whole = lost_chunks.is_empty();
        versions.push(GatheredObject {
            header,
            spool,
            lost_chunks,
            was_copied_whole,
        });
        // Without a record, any whole version will do.
        if is_whole && record.is_none() {
            break;
        }
    }
    versions
        .sort_by_key(|object| Reverse(object.header.chunks() as usize - object.lost_chunks.len()));
    if versions
        .first()
        .is_some_and(|best| best.lost_chunks.is_empty())
    {
        return Ok(versions);
    }
    drop(gatherer);
    for mirror in mirrors {
        failures.add_mirror(mirror)?;
    }
    for StripeSource { holders, .. } in stripes {
        if holders.has_failed.into_inner() {
            // The index knows which disk has delivered nothing.
            failures
                .files
                .push(format!("datafile {datafile} on an old disk"));
        }
    }
    match has_copy && !versions.is_empty() {
        true => Ok(versions),
        false => Err(RestoreError::NoCopy),
    }
}
