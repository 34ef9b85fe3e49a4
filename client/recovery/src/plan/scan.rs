//! Finds the stripes of all volumes on the backends, without metad.

use super::WorkDir;
use futures::future::try_join_all;
use qsfs_proto::api::{Backend, Intent, Volume};
use qsfs_shards::internal::{KnownRecords, KnownShard};
use qsfs_shards::scan::{FoundShard, scan_knowing};
use qsfs_shards::stripes::{FoundStripe, assemble};
use qsfs_shards::{ShardClients, ShardsError};
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{BackendId, ClusterId, Salt, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, HashMap};

/// Number of known stripes whose records are made at a time, which limits the memory.
const BATCH_STRIPES: usize = 8192;

/// A scan of all backends in two steps. Both steps continue from the progress in the work directory.
pub struct BackendScan<'a> {
    /// The backends that are not retired.
    pub backends: &'a [Backend],
    /// The connections to these backends.
    pub clients: &'a ShardClients,
    /// Where the progress is saved.
    pub work_dir: &'a WorkDir,
}

/// The result of the first step of a scan.
#[derive(Debug, Default)]
pub struct FoundPieces {
    /// The backends that have pieces with a damaged header, with the number of these pieces.
    pub damaged: Vec<(BackendId, u64)>,
    shards: HashMap<Stripe, Vec<FoundShard>>,
    /// The shards of the stripes that the backup has, sorted by their salts.
    known: Vec<KnownShard>,
}

impl FoundPieces {
    /// Returns the number of stripes that the pieces belong to.
    pub fn stripes(&self) -> usize {
        self.shards.len()
            + self
                .known
                .chunk_by(|one, other| one.salt == other.salt)
                .count()
    }
}

/// The result of a scan: the stripes of each volume.
#[derive(Debug)]
pub struct FoundStripes(BTreeMap<VolumeId, Vec<FoundStripe>>);

impl BackendScan<'_> {
    /// Reads the headers of all pieces. `expect` gets the number of pieces of each backend, and `progress` the number
    /// of pieces that were read since its last call.
    pub async fn find_pieces(
        &self,
        expect: &dyn Fn(u64),
        progress: &dyn Fn(u64),
    ) -> Result<FoundPieces, ShardsError> {
        self.find_pieces_knowing(&[], expect, progress).await
    }

    /// Like [`Self::find_pieces`], but reads no header of a piece that fits one of the `known` records. Pass the same
    /// records to [`Self::make_records`].
    #[doc(hidden)]
    pub async fn find_pieces_knowing(
        &self,
        known: &[EncodingRecord],
        expect: &dyn Fn(u64),
        progress: &dyn Fn(u64),
    ) -> Result<FoundPieces, ShardsError> {
        let known = KnownRecords::new(known);
        let scan_one = async |id| {
            expect(self.clients.count_pieces(id).await);
            scan_knowing(self.clients, id, &known, self.work_dir.path(), progress).await
        };
        let scanned =
            try_join_all(self.backends.iter().map(|backend| scan_one(backend.id))).await?;
        let mut found = FoundPieces::default();
        for (backend, contents) in self.backends.iter().zip(scanned) {
            if contents.damaged > 0 {
                found.damaged.push((backend.id, contents.damaged));
            }
            found.known.extend(contents.known);
            for (stripe, shard) in contents.shards {
                found.shards.entry(stripe).or_default().push(shard);
            }
        }
        found.known.sort_unstable_by_key(|shard| shard.salt);
        Ok(found)
    }

    /// Makes a record for each stripe. The records of a backup in `known` supply the hashes of missing shards.
    /// `progress` gets the number of stripes that were finished since its last call.
    pub async fn make_records(
        &self,
        mut pieces: FoundPieces,
        known: &[EncodingRecord],
        progress: &dyn Fn(u64),
    ) -> Result<FoundStripes, ShardsError> {
        let serving: Vec<_> = self
            .backends
            .iter()
            .filter(|backend| backend.intent == Intent::Serve)
            .map(|backend| backend.id)
            .collect();
        let known = KnownRecords::new(known);
        let mut found = FoundStripes::new(Vec::new());
        let mut make = async |shards: HashMap<Stripe, Vec<FoundShard>>| {
            let earlier = shards
                .keys()
                .filter_map(|stripe| known.get(stripe.ids().salt));
            let earlier = earlier
                .map(|record| (record.salt, record.clone()))
                .collect();
            let stripes = assemble(
                self.clients,
                shards,
                earlier,
                &serving,
                self.work_dir.path(),
                progress,
            );
            stripes.await.map(|stripes| found.extend(stripes))
        };
        let mut by_headers = std::mem::take(&mut pieces.shards);
        let mut batch = HashMap::new();
        while let Some(&KnownShard { salt, .. }) = pieces.known.last() {
            let first = pieces.known.partition_point(|shard| shard.salt < salt);
            let shards = pieces.known.split_off(first);
            if let Some((record, Ok(stripe))) =
                known.get(salt).map(|record| (record, Stripe::of(record)))
            {
                let mut all = by_headers.remove(&stripe).unwrap_or_default();
                all.extend(shards.iter().map(|shard| shard.found(record)));
                batch.insert(stripe, all);
            }
            if batch.len() == BATCH_STRIPES {
                // The new records need the memory.
                pieces.known.shrink_to_fit();
                make(std::mem::take(&mut batch)).await?;
            }
        }
        by_headers.extend(batch);
        make(by_headers).await?;
        Ok(found)
    }
}

impl FoundStripes {
    pub(super) fn new(stripes: Vec<FoundStripe>) -> Self {
        let mut found = Self(BTreeMap::new());
        found.extend(stripes);
        found
    }

    fn extend(&mut self, stripes: Vec<FoundStripe>) {
        for found in stripes {
            self.0
                .entry(found.stripe.ids().volume)
                .or_default()
                .push(found);
        }
    }

    /// Returns the stripes of one volume.
    pub fn of(&self, volume: VolumeId) -> Vec<&FoundStripe> {
        self.0.get(&volume).into_iter().flatten().collect()
    }

    /// Moves the records with these salts out of the stripes of a volume, and returns them in the order of their ids.
    pub(crate) fn take_records(
        &mut self,
        volume: VolumeId,
        mut salts: Vec<Salt>,
    ) -> Vec<EncodingRecord> {
        salts.sort_unstable();
        let is_wanted = |record: &mut EncodingRecord| salts.binary_search(&record.salt).is_ok();
        let stripes = self.0.get_mut(&volume).into_iter().flatten();
        let mut records: Vec<_> = stripes
            .filter_map(|one| one.record.take_if(is_wanted))
            .collect();
        records.sort_unstable_by_key(|record| record.datafile);
        records
    }

    /// Returns the volumes that have stripes but are not among `volumes`, with the number of their stripes.
    pub fn unknown_volumes(
        &self,
        volumes: &[Volume],
        cluster: ClusterId,
    ) -> Vec<(VolumeId, usize)> {
        self.0
            .iter()
            .filter(|(id, _)| volumes.iter().all(|volume| volume.id != **id))
            // Backups of the metadata are stored like a volume with the id of the cluster.
            .filter(|(id, _)| id.as_bytes() != cluster.as_bytes())
            .map(|(id, stripes)| (*id, stripes.len()))
            .collect()
    }
}
