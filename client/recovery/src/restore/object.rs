//! Puts the stored object of a datafile together from copies that may each be damaged. Every chunk authenticates
//! itself, so each one is taken from the first copy in which it does. Nothing is encrypted anew.

use super::{OutsideCopies, RestoreError};
use bytes::Bytes;
use futures::future::join_all;
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_mirror::internal::{Mirror, MirrorError, MirroredDatafile};
use qsfs_shards::ShardClients;
use qsfs_volume::internal::{ReproducedStripe, has_contents_of};
use qsfs_volume::push::spool::Spool;
use qsfs_volume::push::transfer::TransferError;
use qsfs_zstor::codec::{ChunkOpener, ObjectError, ObjectHeader, PieceRef, Stripe};
use qsfs_zstor::id::{BackendId, DatafileId, Stream, VolumeId};
use qsfs_zstor::internal::StripeRemains;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::verify_piece;
use qsfs_zstor::record::EncodingRecord;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::block_in_place;

/// A request to a mirror takes this many bytes.
const READ_AHEAD_BYTES: u64 = 4 << 20;
/// Before a loss is accepted, a mirror that has failed reads gets a second chance after this time.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(15);

/// One file of a mirror.
struct MirrorCopy<'a> {
    mirror: &'a Mirror,
    name: MirroredDatafile,
    /// Whether the copy will probably be read whole. Otherwise its header is read without the bytes behind it.
    is_preferred: bool,
    /// The range that was asked for last, with its bytes if they could be read.
    ahead: (Range<u64>, Option<Bytes>),
    /// Set once the mirror has failed. It is not asked again.
    outage: Option<MirrorError>,
    /// The file, if a read of it has failed as on a bad sector. A disk that resets gives the same error.
    unreadable: Option<String>,
    has_delivered: bool,
}

impl MirrorCopy<'_> {
    async fn read(&mut self, range: Range<u64>) -> Option<Bytes> {
        if range.start < self.ahead.0.start || range.end > self.ahead.0.end {
            let end = self
                .name
                .bytes()
                .min(range.start + READ_AHEAD_BYTES)
                .max(range.end);
            // The last request may have ended within this chunk.
            let known = self
                .part_ahead(range.start..self.ahead.0.end)
                .unwrap_or_default();
            let read = self.request(range.start + known.len() as u64..end).await;
            self.ahead = (
                range.start..end,
                read.map(|read| [known, read].concat().into()),
            );
        }
        match self.part_ahead(range.clone()) {
            // A bad sector fails a whole request, so the chunks near it are read one by one.
            None => self.request(range).await,
            found => found,
        }
    }

    fn part_ahead(&self, range: Range<u64>) -> Option<Bytes> {
        let (ahead, bytes) = (&self.ahead.0, self.ahead.1.as_ref()?);
        let at = |offset: u64| usize::try_from(offset.checked_sub(ahead.start)?).ok();
        Some(bytes.slice_ref(bytes.get(at(range.start)?..at(range.end)?)?))
    }

    async fn read_start(&mut self, bytes: usize) -> Option<Bytes> {
        match self.is_preferred {
            true => self.read(0..bytes as u64).await,
            false => self.request(0..bytes as u64).await,
        }
    }

    /// Needs no byte behind the header, because an unreadable sector may lie there.
    async fn header(&mut self, key: &VolumeKey) -> Option<Bytes> {
        let start = self.read_start(ObjectHeader::encoded_len(0)).await?;
        match ObjectHeader::open(key, &start) {
            Err(ObjectError::Length { want, .. }) => self.read_start(want).await,
            _ => Some(start),
        }
    }

    async fn request(&mut self, range: Range<u64>) -> Option<Bytes> {
        if self.outage.is_some() || range.end > self.name.bytes() {
            return None;
        }
        match self.mirror.read_object(self.name, range, Some).await {
            // Nothing must be given up that the server may deliver later.
            Err(error) if !error.is_loss() || matches!(error, MirrorError::Withheld(_)) => {
                self.outage = Some(error);
                None
            }
            Err(MirrorError::Damaged(file)) => {
                self.unreadable = Some(file);
                None
            }
            read => {
                self.has_delivered |= read.is_ok();
                read.ok()
            }
        }
    }
}

/// One stripe, whose pieces are on the given disks, in the cluster, or some in each.
struct StripeCopy<'a> {
    remains: StripeRemains,
    disks: Option<&'a ShardClients>,
    cluster: Option<(&'a ShardClients, &'a EncodingRecord)>,
}

impl StripeCopy<'_> {
    async fn fetch(&mut self, range: Range<u64>) -> &StripeRemains {
        loop {
            let needed = self.remains.needed(range.clone());
            if needed.is_empty() {
                return &self.remains;
            }
            let values = join_all(needed.iter().map(|piece| self.piece(*piece))).await;
            for (piece, value) in needed.into_iter().zip(values) {
                self.remains.supply(piece, value);
            }
        }
    }

    /// Returns an intact value of a piece if there is one, or else a damaged one.
    async fn piece(&self, PieceRef { shard, piece }: PieceRef) -> Option<Bytes> {
        let key = self
            .remains
            .stripe()
            .piece_key(u32::try_from(shard).ok()?, piece);
        let on_disks = self.disks.map(|disks| (disks, BackendId(0)));
        let in_cluster = self
            .cluster
            .map(|(clients, record)| (clients, record.shards[shard].backend));
        let mut damaged = None;
        for (clients, backend) in on_disks.into_iter().chain(in_cluster) {
            match clients.unverified(backend, key).await {
                Some(value) if verify_piece(&value).is_ok() => return Some(value),
                other => damaged = damaged.or(other),
            }
        }
        damaged
    }
}

/// All copies of one datafile.
struct ObjectCopies<'a> {
    mirrors: Vec<MirrorCopy<'a>>,
    stripes: Vec<StripeCopy<'a>>,
}

impl ObjectCopies<'_> {
    /// Returns the different headers that authenticate, each with its key. A datafile that was pushed twice has two.
    async fn headers(&mut self, key: &VolumeKey) -> Vec<(ObjectHeader, VolumeKey)> {
        let mut encoded = Vec::new();
        for copy in &mut self.mirrors {
            let mut header = copy.header(key).await;
            // A server may have damaged the bytes only on their way.
            if header
                .as_ref()
                .is_some_and(|bytes| ObjectHeader::open(key, bytes).is_err())
            {
                copy.is_preferred = false;
                header = copy.header(key).await;
            }
            encoded.extend(header.map(Vec::from));
        }
        for copy in &mut self.stripes {
            let range = 0..copy.remains.stripe().object_header_bytes() as u64;
            encoded.extend(copy.fetch(range).await.authentic_header(key));
        }
        encoded.sort();
        encoded.dedup();
        encoded
            .iter()
            .filter_map(|bytes| ObjectHeader::open(key, bytes).ok())
            .collect()
    }

    async fn chunk(
        &mut self,
        header: &ObjectHeader,
        opener: &ChunkOpener,
        chunk: u32,
    ) -> Option<Vec<u8>> {
        let range = header.object_range(chunk..chunk + 1);
        let open = |cipher| {
            opener.open(
                chunk,
                header.entry(chunk),
                header.plain_bytes_of(chunk),
                cipher,
            )
        };
        for copy in &mut self.mirrors {
            let Some(cipher) = copy.read(range.clone()).await else {
                continue;
            };
            if open(cipher.to_vec()).is_ok() {
                return Some(cipher.into());
            }
            // A server may have damaged the bytes only on their way.
            if let Some(cipher) = copy.request(range.clone()).await
                && open(cipher.to_vec()).is_ok()
            {
                return Some(cipher.into());
            }
        }
        for copy in &mut self.stripes {
            if let Some(cipher) = copy
                .fetch(range.clone())
                .await
                .authentic_chunk(header, opener, chunk)
            {
                return Some(cipher);
            }
        }
        None
    }

    /// Fails if a mirror has stopped answering, and notes the files that could not be read.
    fn report_failures(self, failures: &mut ReadFailures) -> Result<(), MirrorError> {
        for copy in self.mirrors {
            copy.outage.map_or(Ok(()), Err)?;
            if !copy.has_delivered && copy.unreadable.is_some() {
                failures.without_any_byte.clone_from(&copy.unreadable);
            }
            failures.files.extend(copy.unreadable);
        }
        Ok(())
    }

    /// Writes the object with this header to `spool`, and returns the chunks that all copies have lost.
    async fn write(
        &mut self,
        header: &ObjectHeader,
        key: &VolumeKey,
        spool: &Spool,
    ) -> std::io::Result<BTreeSet<u32>> {
        let opener = ChunkOpener::new(key, header.ids());
        spool.write_at(&header.encode(key), 0)?;
        let mut lost = BTreeSet::new();
        for chunk in 0..header.chunks() {
            match self.chunk(header, &opener, chunk).await {
                Some(cipher) => {
                    spool.write_at(&cipher, header.object_range(chunk..chunk + 1).start)?
                }
                None => lost.extend([chunk]),
            }
        }
        Ok(lost)
    }
}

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
            Self::Recorded(record, _) => {
                has_ids(record.stream, record.epoch) && header.plain_bytes() == record.plain_bytes
            }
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
    if outside.rests.is_none() || failures.files.is_empty() {
        return gathered;
    }
    for file in &failures.files {
        tracing::warn!(
            "{file} of a mirror cannot be read completely, and is read again before anything is given up"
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

/// The files of mirrors whose reads have failed, while no other copy had all that is missing.
#[derive(Default)]
struct ReadFailures {
    files: Vec<String>,
    without_any_byte: Option<String>,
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
    let disks = outside.disks.map(|index| index.clients());
    let has_copy = !(files.is_empty() && on_disks.is_empty());
    let was_copied_whole = !on_disks.is_empty() || files.iter().any(|(_, file)| !file.is_partial());
    // The cluster alone comes last. Its pieces may be damaged in different chunks, which no agent can tell.
    let stripes = on_disks
        .into_iter()
        .map(|other| (other, disks.as_ref()))
        .chain(stripe.map(|stripe| (stripe, None)));
    let stripes = stripes.map(|(other, disks)| StripeCopy {
        remains: StripeRemains::new(other),
        disks,
        cluster: cluster.zip(record).filter(|_| Some(other) == stripe),
    });
    let mirrors = files
        .into_iter()
        .enumerate()
        .map(|(at, (mirror, name))| MirrorCopy {
            mirror,
            name,
            is_preferred: at == 0,
            ahead: (0..0, None),
            outage: None,
            unreadable: None,
            has_delivered: false,
        });
    let mut copies = ObjectCopies {
        mirrors: mirrors.collect(),
        stripes: stripes.collect(),
    };
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let mut versions = Vec::new();
    let mut headers = copies.headers(&outside.kit.key.for_earlier_states()).await;
    headers.retain(|(header, _)| wanted.has_header(header, volume));
    // Only the hashes of a record vouch for an object with a retired key.
    if record.is_none() && !headers.is_empty() {
        headers.retain(|(header, key)| {
            ObjectHeader::open(&outside.kit.key, &header.encode(key)).is_ok()
        });
        if headers.is_empty() {
            return Err(RestoreError::RetiredKey(datafile));
        }
    }
    if let WantedObject::Named(name) = wanted {
        headers.sort_by_key(|(header, _)| header.ids().epoch != name.epoch);
    }
    for (header, key) in headers {
        let spool = Spool::new(&media, outside.scratch, header.object_bytes())
            .map_err(TransferError::Spool)?;
        let lost_chunks = copies
            .write(&header, &key, &spool)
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
    copies.report_failures(failures)?;
    match has_copy && !versions.is_empty() {
        true => Ok(versions),
        false => Err(RestoreError::NoCopy),
    }
}
