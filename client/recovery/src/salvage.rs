//! Finds the newest complete state of a volume among the stripes on the backends, when metad is lost.
//!
//! The backends also have stripes that were never committed: those of interrupted pushes, and those of writers that
//! lost the volume in a takeover. Such stripes may have the same ids as committed stripes. Therefore journals are
//! linked by their sequence numbers. If a journal refers to data from a different epoch, that data must match the
//! checksum in the journal.

mod chain;

use chain::{MetaSpan, chain_to, predecessors};
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_fs::namespace::Namespace;
use qsfs_fs::store_api::DataExtent;
use qsfs_proto::api::{Head, Volume};
use qsfs_shards::stripes::FoundStripe;
use qsfs_shards::{ShardClients, ShardsError, StoredObject};
use qsfs_volume::error::MountError;
use qsfs_volume::recover::replay::{MetaDatafile, checkpoint_in, load_checkpoint, visit};
use qsfs_volume::store::append::KIND_RECORD;
use qsfs_volume::store::io_error;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

/// How many of the newest journals may be left out because their data is missing. An interrupted push leaves at most
/// this many, so missing data of an older journal is a loss.
const LEFT_OUT_MAX: usize = 3;

/// The newest state of a volume that the backends hold.
#[derive(Debug, Default)]
pub struct Salvaged {
    /// The newest journal of the state, and the meta datafile at which a replay begins.
    pub head: Head,
    /// The encoding records to restore.
    pub records: Vec<EncodingRecord>,
    /// Time of the last operation, in seconds since the Unix epoch.
    pub time_s: i64,
    /// Choices that were made, one sentence each.
    pub notes: Vec<String>,
    /// What is missing, one sentence each.
    pub problems: Vec<String>,
}

/// A search for the newest state of one volume.
pub struct Salvage<'a> {
    /// The volume as it was at some earlier time.
    pub volume: &'a Volume,
    /// The key that decrypts the journals.
    pub key: &'a VolumeKey,
    /// The connections to all backends.
    pub clients: &'a ShardClients,
    /// An empty private directory for the decrypted journals and the namespace.
    pub scratch: &'a Path,
}

/// The best stripe of each datafile and epoch. Within an epoch, all stripes of a datafile have the same contents.
type Stripes<'a> = BTreeMap<(DatafileId, Epoch), &'a FoundStripe>;

/// The datafiles that a state uses. Each datafile maps to the epoch of the last meta datafile that refers to it and, if
/// that meta datafile is a journal, to one extent of the datafile.
type DataUses = BTreeMap<DatafileId, (Epoch, Option<DataExtent>)>;

impl Salvage<'_> {
    /// Searches the stripes of the volume for its newest complete state. Blocks while it replays journals.
    pub async fn run(&self, found: &[&FoundStripe]) -> Result<Salvaged, MountError> {
        let mut found = found.to_vec();
        found.sort_by_key(|one| {
            (
                one.readable,
                one.complete == one.stripe.layout().geometry().total(),
                one.complete,
            )
        });
        let of = |stream| -> Stripes<'_> {
            let wanted = found.iter().filter(|one| one.stripe.ids().stream == stream);
            wanted
                .map(|one| ((one.stripe.ids().datafile, one.stripe.ids().epoch), *one))
                .collect()
        };
        let metas = of(Stream::Meta);
        let data = of(Stream::Data);
        let known = self.volume.head;
        let mut spans = Vec::new();
        for (_, one) in metas.range((known.recover_from, Epoch(0))..) {
            spans.extend(self.fetch_meta(one).await?);
        }
        // A writer commits nothing after the next writer has begun. So a journal after the known head cannot be the
        // head if its epoch is older than the known epoch.
        let may_be_head = |id, epoch| id <= known.datafile || epoch >= self.volume.epoch;
        let links = predecessors(&spans);
        let mut heads: Vec<_> = links
            .keys()
            .copied()
            .filter(|at| may_be_head(spans[*at].id, spans[*at].epoch))
            .collect();
        heads.sort_by_key(|at| Reverse((spans[*at].epoch, spans[*at].id)));
        let mut best = None;
        for at in heads.into_iter().take(LEFT_OUT_MAX + 1) {
            let state = self
                .state_at(&chain_to(at, &spans, &links), &metas, &data)
                .await?;
            let is_complete = state.problems.is_empty();
            if is_complete || best.is_none() {
                best = Some((state, spans[at].epoch));
            }
            if is_complete || spans[at].id <= known.datafile {
                break;
            }
        }

        let (mut state, epoch) = best.unwrap_or_default();
        let head = state.head.datafile;
        for (id, _) in metas
            .keys()
            .filter(|(id, other)| (*other, *id) > (epoch, head) && may_be_head(*id, *other))
        {
            state.problems.push(format!(
                "the newer journal {id} is left out, because it, its data or an earlier journal is incomplete"
            ));
        }
        if head < known.datafile {
            state.problems.push(format!(
                "journal {} was committed, but the newest one that can be reached is {head}",
                known.datafile
            ));
        }
        Ok(state)
    }

    fn meta_file(&self, id: DatafileId, epoch: Epoch) -> MetaDatafile {
        MetaDatafile {
            id,
            path: self.scratch.join(format!("{id}-{epoch}")),
        }
    }

    /// Fetches a meta datafile into the scratch directory, and returns its range of operations. Returns `None` if it
    /// cannot be read.
    async fn fetch_meta(&self, found: &FoundStripe) -> Result<Option<MetaSpan>, MountError> {
        let Some(record) = &found.record else {
            return Ok(None);
        };
        let Ok(object) = StoredObject::open(self.clients, record, self.key).await else {
            return Ok(None);
        };
        let id = record.datafile;
        let epoch = record.epoch;
        let file = self.meta_file(id, epoch);
        let failed = |source| io_error("write", &file.path, source);
        let mut out = std::fs::File::create(&file.path).map_err(failed)?;
        for chunk in 0..object.header.chunks() {
            let Ok(plain) = object.chunk(chunk).await else {
                return Ok(None);
            };
            out.write_all(&plain).map_err(failed)?;
        }
        let media: Arc<dyn Media> = Arc::new(DiskMedia);
        let mut span = checkpoint_in(&media, &file)?.map(|last| MetaSpan {
            id,
            epoch,
            first: None,
            last,
        });
        visit(&media, &file, |frame| {
            if frame.kind == KIND_RECORD {
                let last = Namespace::record_sequence(frame.payload)?;
                span.get_or_insert(MetaSpan {
                    id,
                    epoch,
                    first: Some(last),
                    last,
                })
                .last = last;
            }
            Ok(())
        })?;
        Ok(span)
    }

    fn replay(&self, chain: &[MetaSpan]) -> Result<(DataUses, i64), MountError> {
        let media: Arc<dyn Media> = Arc::new(DiskMedia);
        let dir = self.scratch.join("names");
        Namespace::reset(&dir)?;
        let namespace = Namespace::open(&dir)?;
        let mut named = DataUses::new();
        load_checkpoint(
            &media,
            &namespace,
            &[self.meta_file(chain[0].id, chain[0].epoch)],
        )?;
        for span in chain.iter().filter(|span| span.first.is_some()) {
            visit(&media, &self.meta_file(span.id, span.epoch), |frame| {
                named.extend(
                    Namespace::record_extents(frame.payload)?
                        .into_iter()
                        .map(|extent| (extent.datafile, (span.epoch, Some(extent)))),
                );
                namespace.replay(frame.payload).map(drop)
            })?;
        }
        let live = namespace
            .live_datafiles()?
            .into_iter()
            .filter(|(_, bytes)| *bytes > 0);
        Ok((
            live.map(|(id, _)| (id, named.remove(&id).unwrap_or((chain[0].epoch, None))))
                .collect(),
            namespace.clock().seconds,
        ))
    }

    async fn state_at(
        &self,
        chain: &[MetaSpan],
        metas: &Stripes<'_>,
        data: &Stripes<'_>,
    ) -> Result<Salvaged, MountError> {
        let (uses, time_s) = self.replay(chain)?;
        let head = Head {
            datafile: chain[chain.len() - 1].id,
            recover_from: chain[0].id,
        };
        let mut state = Salvaged {
            head,
            time_s,
            ..Salvaged::default()
        };
        state.records.extend(
            chain
                .iter()
                .filter_map(|span| metas[&(span.id, span.epoch)].record.clone()),
        );
        let mut ids: BTreeSet<_> = data
            .keys()
            .map(|(id, _)| id)
            .chain(uses.keys())
            .copied()
            .collect();
        for span in chain {
            ids.remove(&span.id);
        }
        for id in ids {
            let versions: Vec<_> = data
                .range((id, Epoch(0))..(id.next(), Epoch(0)))
                .rev()
                .map(|(_, one)| *one)
                .collect();
            let Some(&(epoch, extent)) = uses.get(&id) else {
                // An unused datafile gets a record, so that the next writer frees its space. But no record may take
                // the id of a datafile that the last writer has yet to push.
                let unused = versions.first().filter(|one| {
                    one.readable
                        && (id < head.datafile || one.stripe.ids().epoch >= self.volume.epoch)
                });
                state
                    .records
                    .extend(unused.and_then(|one| one.record.clone()));
                continue;
            };
            let chosen = self.choose(&versions, epoch, extent).await;
            if let (Some(one), 2..) = (chosen, versions.len()) {
                state.notes.push(format!(
                    "datafile {id} was stored in {} epochs; the version of epoch {} fits the journal and is used",
                    versions.len(),
                    one.stripe.ids().epoch
                ));
            }
            if !chosen.is_some_and(|one| one.readable) {
                state.problems.push(format!(
                    "datafile {id} has too few shards; `qsfs fsck` will list the affected files"
                ));
            }
            state
                .records
                .extend(chosen.and_then(|one| one.record.clone()));
        }
        Ok(state)
    }

    /// Chooses the version of a datafile that a meta datafile of this epoch refers to. `versions` is sorted from the
    /// newest to the oldest.
    async fn choose<'a>(
        &self,
        versions: &[&'a FoundStripe],
        epoch: Epoch,
        extent: Option<DataExtent>,
    ) -> Option<&'a FoundStripe> {
        let usual = versions
            .iter()
            .find(|one| one.stripe.ids().epoch <= epoch)
            .copied();
        let Some(extent) =
            extent.filter(|_| usual.is_none_or(|one| one.stripe.ids().epoch != epoch))
        else {
            return usual;
        };
        for one in usual.iter().chain(versions) {
            if let Some(record) = &one.record
                && checksum(self.clients, self.key, record, extent)
                    .await
                    .is_ok_and(|crc| crc == extent.crc)
            {
                return Some(one);
            }
        }
        None
    }
}

/// Reads an extent from its shards and returns its CRC-32. Bad shards are not reported to metad.
pub(crate) async fn checksum(
    clients: &ShardClients,
    key: &VolumeKey,
    record: &EncodingRecord,
    extent: DataExtent,
) -> Result<u32, ShardsError> {
    let object = StoredObject::open(clients, record, key).await?;
    let range = extent.offset..extent.offset + u64::from(extent.bytes);
    let mut crc = crc32fast::Hasher::new();
    for chunk in object.header.chunks_covering(range.clone()) {
        let plain = object.chunk(chunk).await?;
        let start = u64::from(chunk) * u64::from(record.chunk_bytes);
        let index = |offset: u64| {
            usize::try_from(offset.saturating_sub(start))
                .map_or(plain.len(), |at| at.min(plain.len()))
        };
        crc.update(&plain[index(range.start)..index(range.end)]);
    }
    Ok(crc.finalize())
}
