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
use qsfs_zstor::id::{BackendId, DatafileId};
use qsfs_zstor::internal::StripeRemains;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::verify_piece;
use qsfs_zstor::record::EncodingRecord;
use std::cmp::Reverse;
use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use tokio::task::block_in_place;

/// A request to a mirror takes this many bytes.
const READ_AHEAD_BYTES: u64 = 4 << 20;

/// One file of a mirror.
struct MirrorCopy<'a> {
    mirror: &'a Mirror,
    name: MirroredDatafile,
    /// The range that was asked for last, with its bytes if they could be read.
    ahead: (Range<u64>, Option<Bytes>),
    /// Set once the mirror has failed. It is not asked again.
    outage: Option<MirrorError>,
}

impl MirrorCopy<'_> {
    async fn read(&mut self, range: Range<u64>) -> Option<Bytes> {
        if range.start < self.ahead.0.start || range.end > self.ahead.0.end {
            let end = self
                .name
                .bytes()
                .min(range.start + READ_AHEAD_BYTES)
                .max(range.end);
            self.ahead = (range.start..end, self.request(range.start..end).await);
        }
        // A bad sector fails a whole request, so the chunks near it are read one by one.
        let (ahead, Some(bytes)) = &self.ahead else {
            return self.request(range).await;
        };
        let at = |offset: u64| usize::try_from(offset - ahead.start).ok();
        Some(bytes.slice(at(range.start)?..at(range.end)?))
    }

    /// Reads exactly the header, because an unreadable sector may lie behind it.
    async fn header(&mut self, key: &VolumeKey) -> Option<Bytes> {
        let start = self.request(0..ObjectHeader::encoded_len(0) as u64).await?;
        match ObjectHeader::open(key, &start) {
            Err(ObjectError::Length { want, .. }) => self.request(0..want as u64).await,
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
            read => read.ok(),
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
            encoded.extend(copy.header(key).await.map(Vec::from));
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
            if let Some(cipher) = copy.read(range.clone()).await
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

    /// Writes the object with this header to `spool`, and returns the number of chunks that all copies have lost.
    async fn write(
        &mut self,
        header: &ObjectHeader,
        key: &VolumeKey,
        spool: &Spool,
    ) -> std::io::Result<u32> {
        let opener = ChunkOpener::new(key, header.ids());
        spool.write_at(&header.encode(key), 0)?;
        let mut lost = 0;
        for chunk in 0..header.chunks() {
            match self.chunk(header, &opener, chunk).await {
                Some(cipher) => {
                    spool.write_at(&cipher, header.object_range(chunk..chunk + 1).start)?
                }
                None => lost += 1,
            }
        }
        Ok(lost)
    }
}

/// An object with all chunks that any copy has.
pub(super) struct GatheredObject {
    header: ObjectHeader,
    spool: Spool,
    lost_chunks: u32,
}

impl GatheredObject {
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

    /// Returns the stripe if the object is whole, and gives the shards of the record.
    pub(super) fn into_stripe(
        self,
        record: &EncodingRecord,
    ) -> Result<ReproducedStripe, RestoreError> {
        if self.lost_chunks > 0 {
            return Err(RestoreError::NoChunk);
        }
        if self.header.object_bytes() != record.object_bytes {
            return Err(RestoreError::OtherHashes);
        }
        block_in_place(|| ReproducedStripe::of_object(record, self.spool))?
            .ok_or(RestoreError::OtherHashes)
    }
}

/// Returns the object of a datafile, from the copies outside the cluster and from what the cluster has left. If
/// it was encrypted more than once, each version is returned, the most complete one first. There is at least one.
pub(super) async fn gather(
    outside: &OutsideCopies<'_>,
    cluster: &ShardClients,
    datafile: DatafileId,
    record: Option<&EncodingRecord>,
) -> Result<Vec<GatheredObject>, RestoreError> {
    let volume = outside.kit.volume_id;
    let stripe = record.map(Stripe::of).transpose()?;
    let is_wanted = |header: &ObjectHeader| match record {
        Some(record) => {
            let ids = header.ids();
            (
                ids.volume,
                ids.stream,
                ids.datafile,
                ids.epoch,
                header.plain_bytes(),
            ) == (
                volume,
                record.stream,
                datafile,
                record.epoch,
                record.plain_bytes,
            )
        }
        None => has_contents_of(header, volume, datafile),
    };
    let files = outside.mirrors.files_of(datafile).await?;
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
    // The cluster alone comes last. Its pieces may be damaged in different chunks, which no agent can tell.
    let stripes = on_disks
        .into_iter()
        .map(|other| (other, disks.as_ref()))
        .chain(stripe.map(|stripe| (stripe, None)));
    let stripes = stripes.map(|(other, disks)| StripeCopy {
        remains: StripeRemains::new(other),
        disks,
        cluster: record
            .filter(|_| Some(other) == stripe)
            .map(|record| (cluster, record)),
    });
    let mirrors = files.into_iter().map(|(mirror, name)| MirrorCopy {
        mirror,
        name,
        ahead: (0..0, None),
        outage: None,
    });
    let mut copies = ObjectCopies {
        mirrors: mirrors.collect(),
        stripes: stripes.collect(),
    };
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let mut versions = Vec::new();
    let mut headers = copies.headers(&outside.kit.key).await;
    headers.retain(|(header, _)| is_wanted(header));
    for (header, key) in headers {
        let spool = Spool::new(&media, outside.scratch, header.object_bytes())
            .map_err(TransferError::Spool)?;
        let lost_chunks = copies
            .write(&header, &key, &spool)
            .await
            .map_err(TransferError::Spool)?;
        versions.push(GatheredObject {
            header,
            spool,
            lost_chunks,
        });
    }
    versions.sort_by_key(|object| Reverse(object.header.chunks() - object.lost_chunks));
    let outage = copies.mirrors.into_iter().find_map(|copy| copy.outage);
    match (versions.first().map(|best| best.lost_chunks), outage) {
        (Some(0), _) => Ok(versions),
        (_, Some(outage)) => Err(outage.into()),
        (Some(_), None) if has_copy => Ok(versions),
        _ => Err(RestoreError::NoCopy),
    }
}
