//! Reads the used bytes of a damaged datafile into memory, for their copy to new datafiles.

use super::{FetchError, Fetcher};
use crate::data_ranges::DataRanges;
use crate::gather::cluster::ClusterPieces;
use crate::gather::local::{SavedObject, local_sources};
use crate::gather::{Gatherer, ObjectSource, PlainSource, has_contents_of, indices, is_object_of};
use crate::store::LocalStore;
use bytes::Bytes;
use qsfs_zstor::id::{BackendId, DatafileId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::ops::Range;

/// The bytes are read in parts of at most this size. Each lies within one chunk.
const PART_BYTES_MAX: u64 = 64 << 10;

/// The used bytes of one datafile, as far as they can be read.
#[cfg_attr(test, derive(Default))]
pub(crate) struct SalvagedDatafile {
    /// Reaches to the last used byte. Only the ranges in `found` are valid.
    plain: Bytes,
    found: Vec<Range<u64>>,
    /// The parts that were read, in order, each with its checksum.
    sums: Vec<(Range<u64>, u32)>,
    /// The used ranges that cannot be read, in order.
    pub(crate) lost: Vec<Range<u64>>,
    /// The backends that have not answered, and may have the lost bytes.
    pub(crate) silent: BTreeSet<BackendId>,
    /// Whether shards have moved meanwhile, so that they may have been missed.
    pub(crate) has_moved: bool,
}

impl SalvagedDatafile {
    /// Returns the bytes of a range if all of them were found.
    pub(crate) fn read(&self, range: &Range<u64>) -> Option<Bytes> {
        let around = self
            .found
            .get(self.found.partition_point(|found| found.end < range.end))?;
        (around.start <= range.start).then(|| self.plain.slice(indices(range)))
    }

    /// Whether the bytes of a range are still those that were found.
    pub(crate) fn is_unchanged(&self, range: &Range<u64>) -> bool {
        let first = self
            .sums
            .partition_point(|(part, _)| part.end <= range.start);
        self.sums[first..]
            .iter()
            .take_while(|(part, _)| part.start < range.end)
            .all(|(part, crc)| crc32fast::hash(&self.plain[indices(part)]) == *crc)
    }
}

/// What `qsfs fsck` has found of a datafile in mirrors and on old disks.
pub(crate) struct GivenCopy {
    pub(crate) object: SavedObject,
    pub(crate) ranges: Option<PlainSource<'static>>,
    /// Where ranges and extents begin and end. A part that crossed such a place would be lost as a whole.
    pub(crate) borders: BTreeSet<u64>,
}

impl Fetcher {
    async fn record_if_any(&self, id: DatafileId) -> Result<Option<EncodingRecord>, FetchError> {
        match self.record(id).await {
            Err(FetchError::NoRecord(_)) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Reads the `used` ranges of a datafile. The future blocks, so it needs a thread of its own.
    pub(crate) async fn salvage(
        &self,
        local: &LocalStore,
        id: DatafileId,
        used: &DataRanges,
        GivenCopy {
            mut object,
            ranges,
            borders,
        }: GivenCopy,
    ) -> Result<SalvagedDatafile, FetchError> {
        let record = self.record_if_any(id).await?;
        let source = |record| ClusterPieces::source(&self.backends, record);
        let mut remains = record.as_ref().map(source).transpose()?;
        let mut objects: Vec<&mut dyn ObjectSource> = vec![&mut object];
        objects.extend(remains.as_mut().map(|one| one as &mut dyn ObjectSource));
        let mut sources = local_sources(local, self.read_cache(), id);
        sources.extend(ranges.map(|ranges| ranges as PlainSource<'_>));
        let mut gatherer = Gatherer::new(objects).with_plaintext(sources);
        let is_wanted = |header: &_| {
            has_contents_of(header, self.volume, id)
                || (record.as_ref()).is_some_and(|record| is_object_of(header, record))
        };
        let versions = gatherer.find_versions(&self.key().await, is_wanted).await;
        let chunk_sizes = versions.iter().map(|one| one.header.chunk_bytes().into());
        let part_bytes = chunk_sizes.fold(PART_BYTES_MAX, u64::min);
        let end = used.iter().last().map_or(0, |(_, range)| range.end);
        let mut plain = vec![0; indices(&(0..end)).len()];
        let mut found = DataRanges::default();
        let mut sums = Vec::new();
        for (_, Range { mut start, end }) in used.iter() {
            while start < end {
                let border = borders
                    .range(start + 1..)
                    .next()
                    .map_or(end, |at| end.min(*at));
                let part = start..border.min((start + 1).next_multiple_of(part_bytes));
                start = part.end;
                if let Some(crc) = gatherer.read(part.start, &mut plain[indices(&part)]).await {
                    found.insert_exactly(id, part.clone());
                    sums.push((part, crc));
                }
            }
        }
        drop(gatherer);
        let places = |of: &EncodingRecord| {
            (
                of.salt,
                Vec::from_iter(of.shards.iter().map(|shard| shard.backend)),
            )
        };
        let present = self.record_if_any(id).await?;
        let has_moved = present.as_ref().map(places) != record.as_ref().map(places);
        let silent = remains.map(|remains| remains.holders.silent.into_inner());
        Ok(SalvagedDatafile {
            plain: plain.into(),
            lost: used.without(&found).map(|(_, range)| range).collect(),
            found: found.iter().map(|(_, range)| range).collect(),
            sums,
            silent: silent.unwrap_or_default(),
            has_moved,
        })
    }
}
