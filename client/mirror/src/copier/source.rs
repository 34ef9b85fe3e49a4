//! Reads encrypted objects from the cluster. The copier has no key, so it compares each shard with its record instead.

use crate::error::MirrorError;
use crate::format::object::MirroredDatafile;
use crate::mirror::Mirror;
use crate::target::Contents;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use qsfs_link::Class;
use qsfs_proto::api::{Backend, Intent, MetadError, Verdict};
use qsfs_proto::client::MetadClient;
use qsfs_proto::identity::LiveIdentity;
use qsfs_shards::{ShardClients, ShardsError};
use qsfs_zstor::codec::{Layout, ObjectHeader};
use qsfs_zstor::id::{BackendId, ClusterId, ShardHash, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The pieces of one object that are fetched at the same time.
const PIECES_AHEAD: usize = 8;
/// After this time, the backends are listed again, and those that have failed get another chance.
const CLIENTS_AGE_MAX: Duration = Duration::from_secs(600);
/// States wait this long for a backend that counts as lost, and that the owner has not given up.
const ABSENCE_MAX_MS: u64 = 24 * 3_600_000;

/// Whether a new state should wait for a backend that does not answer.
const fn is_awaited(intent: Intent, verdict: Verdict, verdict_age_ms: u64) -> bool {
    match (intent, verdict) {
        (Intent::Retire, _) | (Intent::Drain, Verdict::Down | Verdict::Lost) => false,
        (Intent::Serve, Verdict::Lost) => verdict_age_ms < ABSENCE_MAX_MS,
        _ => true,
    }
}

/// Reads ranges of objects, and tells a loss from backends that are only away.
pub(super) struct CiphertextReader {
    clients: ShardClients,
    /// The backends that answer, or that are expected back.
    awaited: BTreeMap<BackendId, Verdict>,
    /// The other backends. One that has joined since the listing is in neither collection.
    gone: BTreeSet<BackendId>,
}

impl CiphertextReader {
    /// Whether so many backends of a datafile are gone that no read needs to be tried.
    pub(super) fn lacks_backends(&self, object: MirroredDatafile, record: &EncodingRecord) -> bool {
        // The first shard has the header, and is enough for a part of the datafile.
        if object.is_partial()
            && record
                .shards
                .first()
                .is_some_and(|shard| !self.gone.contains(&shard.backend))
        {
            return false;
        }
        let left = record
            .shards
            .iter()
            .filter(|shard| !self.gone.contains(&shard.backend));
        left.count() < record.geometry.data()
    }

    /// Whether a shard that has failed may be readable when its backend answers again.
    fn is_away(&self, record: &EncodingRecord, index: usize) -> bool {
        let shard = &record.shards[index];
        self.awaited.get(&shard.backend).is_some_and(|verdict| {
            // A bad sector can make a backend fail a request, although the backend is there.
            let is_bad = *verdict == Verdict::Up && shard.state != ShardState::Stored;
            !is_bad && self.clients.client(shard.backend).is_err()
        })
    }

    pub(super) async fn read(
        &self,
        record: &EncodingRecord,
        range: Range<u64>,
        avoided: &[usize],
    ) -> Result<Bytes, MirrorError> {
        let offset = range.start;
        let read = self.clients.read_ciphertext(record, range, avoided).await;
        read.map_err(|error| {
            if let ShardsError::TooFewShards(row) = &error {
                let away = row
                    .failed
                    .iter()
                    .filter(|index| self.is_away(record, **index));
                if row.usable + away.count() < row.needed {
                    return MirrorError::Lost {
                        datafile: record.datafile,
                        offset,
                    };
                }
            }
            unreadable(record, &error)
        })
    }
}

pub(super) struct ClusterSource {
    pub(super) metad: MetadClient,
    identity: LiveIdentity,
    volume: VolumeId,
    clients: tokio::sync::Mutex<Option<(Instant, Arc<CiphertextReader>)>>,
}

/// Hashes an object as it passes, for the records of its data shards and for the end of its file.
struct ObjectHashes {
    layout: Layout,
    /// `None` for a partial object, whose shards differ from their records.
    expected: Option<Vec<ShardHash>>,
    shard: blake3::Hasher,
    whole: blake3::Hasher,
}

impl ObjectHashes {
    /// Adds the next piece without its padding.
    fn add(&mut self, (shard, piece): (usize, u32), bytes: &[u8]) -> Result<(), MirrorError> {
        self.whole.update(bytes);
        let padding = vec![0; self.layout.piece_len(piece).saturating_sub(bytes.len())];
        self.shard.update(
            blake3::Hasher::new()
                .update(bytes)
                .update(&padding)
                .finalize()
                .as_bytes(),
        );
        if piece + 1 < self.layout.pieces_per_shard() {
            return Ok(());
        }
        let hash = ShardHash::from_bytes(*std::mem::take(&mut self.shard).finalize().as_bytes());
        match self
            .expected
            .as_ref()
            .is_none_or(|expected| expected.get(shard).is_some_and(|one| one.admits(hash)))
        {
            true => Ok(()),
            false => Err(MirrorError::WrongShard(shard)),
        }
    }
}

/// Replaces the long runs of zeros in `kept`, which stand for bytes that a disk has not delivered.
fn fill_zeros(kept: Bytes, new: &[u8]) -> Bytes {
    const RUN_BYTES_MIN: usize = 16;
    let mut filled = Vec::with_capacity(kept.len());
    for run in kept.chunk_by(|one, next| (*one == 0) == (*next == 0)) {
        filled.extend_from_slice(match run[0] == 0 && run.len() >= RUN_BYTES_MIN {
            true => &new[filled.len()..][..run.len()],
            false => run,
        });
    }
    filled.into()
}

fn unreadable(record: &EncodingRecord, reason: &impl ToString) -> MirrorError {
    MirrorError::Unreadable {
        count: 1,
        datafile: record.datafile,
        reason: reason.to_string(),
    }
}

/// Returns the file of a datafile: its object, and the hash of that. The shards in `avoided` are not used.
///
/// A partial object has damaged pieces as they are, and zeros in place of missing ones. A reader accepts only the
/// chunks that authenticate. Without its header, the object is of no use. If `former` has an earlier partial
/// object, only its zeros are replaced by unverified bytes.
pub(super) fn contents<'a>(
    reader: &'a CiphertextReader,
    (object, former): (MirroredDatafile, Option<&'a Mirror>),
    record: &'a EncodingRecord,
    avoided: &'a [usize],
) -> Result<Contents<'a>, MirrorError> {
    let layout = Layout::of(record).map_err(|error| unreadable(record, &error))?;
    let rows = layout.pieces_per_shard();
    let pieces = (0..layout.geometry().data())
        .flat_map(move |shard| (0..rows).map(move |piece| (shard, piece)));
    let read = move |(shard, piece): (usize, u32)| async move {
        let start = layout.piece_offset(shard, piece);
        let bytes = usize::try_from(layout.object_bytes().saturating_sub(start))
            .unwrap_or(usize::MAX)
            .min(layout.piece_len(piece));
        let read = match bytes {
            0 => Ok(Bytes::new()),
            _ => {
                reader
                    .read(record, start..start + bytes as u64, avoided)
                    .await
            }
        };
        let read = match read {
            Err(lost @ MirrorError::Lost { .. }) if object.is_partial() => {
                let left = reader
                    .clients
                    .read_damaged_ciphertext(record, start..start + bytes as u64)
                    .await;
                let mut left = left.unwrap_or_else(|_| vec![0; bytes].into());
                if let Some(mirror) = former {
                    let range = start..start + bytes as u64;
                    match mirror.read_object(object, range, Some).await {
                        Ok(kept) => left = fill_zeros(kept, &left),
                        Err(error) => return Some(((shard, piece), Err(error))),
                    }
                }
                let has_header =
                    start > 0 || ObjectHeader::names(&object.ids(record.volume), &left);
                has_header.then_some(left).ok_or(lost)
            }
            other => other,
        };
        Some(((shard, piece), read))
    };
    let mut hashes = ObjectHashes {
        layout,
        expected: (!object.is_partial())
            .then(|| record.shards.iter().map(|shard| shard.hash).collect()),
        shard: blake3::Hasher::new(),
        whole: blake3::Hasher::new(),
    };
    let pieces = stream::iter(pieces)
        .map(read)
        .buffered(PIECES_AHEAD)
        .boxed();
    let verified = pieces
        .chain(stream::iter([None]))
        .map(move |next| match next {
            Some((place, Ok(bytes))) => hashes.add(place, &bytes).map(|()| bytes),
            Some((_, Err(error))) => Err(error),
            None => Ok(Bytes::copy_from_slice(hashes.whole.finalize().as_bytes())),
        });
    Ok(verified.boxed())
}

impl ClusterSource {
    pub(super) fn new(metad: MetadClient, identity: LiveIdentity, volume: VolumeId) -> Self {
        Self {
            metad,
            identity,
            volume,
            clients: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.identity.current().cluster()
    }

    /// Returns the record of a datafile, and whether the volume has released it. Returns `None` if its shards are gone.
    pub(super) async fn record(
        &self,
        object: MirroredDatafile,
    ) -> Result<Option<(EncodingRecord, bool)>, MetadError> {
        let found = match self.metad.records(self.volume, &[object.id]).await?.pop() {
            Some(present) => Some((present, false)),
            None => self
                .metad
                .released_record(self.volume, object.id)
                .await?
                .map(|released| (released, true)),
        };
        Ok(found.filter(|(record, _)| MirroredDatafile::of(record) == object.original()))
    }

    /// Returns clients of the backends. They are new if the present ones are the `failed` ones.
    pub(super) async fn clients(
        &self,
        failed: Option<&Arc<CiphertextReader>>,
    ) -> Result<Arc<CiphertextReader>, MetadError> {
        let mut known = self.clients.lock().await;
        if let Some((since, clients)) = &*known
            && since.elapsed() < CLIENTS_AGE_MAX
            && !failed.is_some_and(|failed| Arc::ptr_eq(failed, clients))
        {
            return Ok(Arc::clone(clients));
        }
        let backends = self.metad.backends().await?;
        let clients = ShardClients::new(&backends, &self.identity.current());
        let clients = clients.map_err(|error| MetadError::Unreachable(error.to_string()))?;
        let now_ms = self.metad.clock().now_ms();
        let awaited = |backend: &Backend| {
            let age_ms = now_ms.saturating_sub(backend.verdict_since_ms);
            is_awaited(backend.intent, backend.verdict, age_ms)
                .then_some((backend.id, backend.verdict))
        };
        let clients = Arc::new(CiphertextReader {
            clients: clients.in_class(Class::Background),
            awaited: backends.iter().filter_map(awaited).collect(),
            gone: backends
                .iter()
                .filter(|backend| awaited(backend).is_none())
                .map(|backend| backend.id)
                .collect(),
        });
        *known = Some((Instant::now(), Arc::clone(&clients)));
        Ok(clients)
    }

    /// Closes the connections to the backends.
    pub(super) async fn disconnect(&self) {
        *self.clients.lock().await = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_backend_is_awaited_until_it_is_given_up_or_lost_for_a_day() {
        assert!(is_awaited(Intent::Serve, Verdict::Down, u64::MAX));
        assert!(is_awaited(Intent::Serve, Verdict::Lost, ABSENCE_MAX_MS - 1));
        assert!(is_awaited(Intent::Drain, Verdict::Up, u64::MAX));
        assert!(!is_awaited(Intent::Serve, Verdict::Lost, ABSENCE_MAX_MS));
        assert!(!is_awaited(Intent::Drain, Verdict::Down, 0));
        assert!(!is_awaited(Intent::Retire, Verdict::Up, 0));
    }
}
