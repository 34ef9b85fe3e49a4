//! Reads the intact chunks of rows that cannot be reconstructed, because one of their last pieces is damaged.
//!
//! The usual read fails for a whole group then, after it has waited for absent backends. The remains of the row are
//! read without that wait, so only a read of the damaged chunk itself waits and fails.

use super::{ChunkResult, Chunks, FetchError, Fetcher, HEDGE_AFTER, Object};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use qsfs_link::Class;
use qsfs_zstor::codec::PieceRef;
use qsfs_zstor::id::Salt;
use qsfs_zstor::internal::StripeRemains;
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, watch};

/// The most rows that are remembered as damaged.
const ROWS_MAX: usize = 1_024;
/// After this time, a damaged row is read in the usual way again, because it may have been repaired.
const DAMAGED_FOR: Duration = Duration::from_secs(60);

/// The rows with a corrupt piece, each with the time at which a read last found too few other pieces.
type CorruptRows = BTreeMap<(Salt, u32), Option<Instant>>;

/// What a fetcher knows about damage.
#[derive(Default)]
pub(super) struct DamagedRows {
    rows: watch::Sender<CorruptRows>,
    /// The remains of one stripe at a time, which limits their memory.
    remains: Mutex<Option<StripeRemains>>,
}

impl DamagedRows {
    pub(super) fn note_corrupt(&self, object: &Object, row: u32) {
        self.rows.send_if_modified(|rows| {
            if rows.len() >= ROWS_MAX {
                rows.clear();
            }
            rows.entry((object.record().salt, row)).or_default();
            false
        });
    }

    /// Notes that a row has too few good pieces. That has no effect if its backends are only away.
    pub(super) fn note_too_few(&self, object: &Object, row: u32) {
        self.rows.send_if_modified(|rows| {
            let failed_at = rows.get_mut(&(object.record().salt, row));
            failed_at.map(|at| at.replace(Instant::now())).is_some()
        });
    }

    /// Runs the `usual` read of a range of an object, and `from_remains` once damage is known to be in its way.
    pub(super) async fn read<'a, T>(
        &self,
        object: &Object,
        range: Range<u64>,
        usual: impl Future<Output = Result<T, FetchError>>,
        from_remains: impl FnOnce() -> BoxFuture<'a, Option<T>>,
    ) -> Result<T, FetchError> {
        let is_blocked = |rows: &CorruptRows| {
            !rows.is_empty()
                && object
                    .stripe()
                    .layout()
                    .locate(range.clone())
                    .iter()
                    .any(|slice| {
                        let failed_at = rows.get(&(object.record().salt, slice.piece));
                        matches!(failed_at, Some(Some(at)) if at.elapsed() < DAMAGED_FOR)
                    })
        };
        let mut rows = self.rows.subscribe();
        let mut usual = pin!(usual);
        let outcome = tokio::select! {
            // If the damage is known, the usual read does not begin, so the disk is spared its bad sector.
            biased;
            () = rows.wait_for(is_blocked).map(drop) => None,
            outcome = &mut usual => Some(outcome),
        };
        let has_met_damage = matches!(outcome, Some(Err(_))) && is_blocked(&rows.borrow());
        match outcome {
            Some(Err(error)) if has_met_damage => from_remains().await.ok_or(error),
            Some(outcome) => outcome,
            None => match from_remains().await {
                Some(found) => Ok(found),
                None => usual.await,
            },
        }
    }
}

/// Returns the bytes of the datafile in `wanted`, as far as they are in the plaintext of these chunks.
fn cut(object: &Object, chunks: &Chunks, plain: &Bytes, wanted: &Range<u64>) -> Bytes {
    let held = object.plain_range(chunks);
    let index = |at: u64| {
        usize::try_from(at.clamp(held.start, held.end) - held.start).unwrap_or(usize::MAX)
    };
    plain.slice(index(wanted.start)..index(wanted.end))
}

impl Fetcher {
    /// Reads the bytes in `wanted` that these chunks hold, even if others of the chunks are damaged.
    pub(super) async fn read_within(
        self: &Arc<Self>,
        class: Class,
        object: &Arc<Object>,
        chunks: Chunks,
        wanted: Range<u64>,
    ) -> ChunkResult {
        let usual = async {
            let plain = self.plaintext(class, object, chunks.clone()).await?;
            Ok(cut(object, &chunks, &plain, &wanted))
        };
        let from_remains = || {
            async {
                if self.is_cached(object, &chunks) {
                    return None;
                }
                let covering = object.header().chunks_covering(wanted.clone());
                let needed = covering.start.max(chunks.start)..covering.end.min(chunks.end);
                let range = object.cipher_range(&needed);
                let open = {
                    let object = Arc::clone(object);
                    let needed = needed.clone();
                    move |remains: &StripeRemains| object.open_remains(needed, remains)
                };
                let plain = self.read_remains(class, object, range, open).await?;
                Some(cut(object, &needed, &plain.into(), &wanted))
            }
            .boxed()
        };
        let range = object.cipher_range(&chunks);
        self.damaged_rows
            .read(object, range, usual, from_remains)
            .await
    }

    /// Returns the object with its header, even if the piece with the header is damaged elsewhere.
    pub(super) async fn with_header(
        self: &Arc<Self>,
        class: Class,
        object: Arc<Object>,
    ) -> Result<Object, FetchError> {
        let range = 0..object.stripe().object_header_bytes() as u64;
        let usual = self.read_header(class, Arc::clone(&object));
        let from_remains = || {
            async {
                let key = self.key().await;
                let bare = Arc::clone(&object);
                let open = move |remains: &StripeRemains| {
                    bare.open_header(&key, &remains.authentic_header(&key)?)
                        .ok()
                };
                self.read_remains(class, &object, range.clone(), open).await
            }
            .boxed()
        };
        self.damaged_rows
            .read(&object, range.clone(), usual, from_remains)
            .await
    }

    /// If an object has a corrupt piece, adds the intact chunks of a range to the read cache. Returns whether the range
    /// is complete.
    pub(super) async fn warm_remains(&self, object: &Arc<Object>, range: Range<u64>) -> bool {
        let salt = object.record().salt;
        if !self
            .damaged_rows
            .rows
            .borrow()
            .keys()
            .any(|(other, _)| *other == salt)
        {
            return false;
        }
        let mut is_complete = true;
        for chunk in object.header().chunks_covering(range) {
            let chunks = chunk..chunk + 1;
            let opened = Arc::clone(object);
            let open =
                move |remains: &StripeRemains| opened.open_remains(chunk..chunk + 1, remains);
            match self
                .read_remains(Class::ReadAhead, object, object.cipher_range(&chunks), open)
                .await
            {
                Some(plain) => self.keep_on_disk(object, &chunks, plain.into()).await,
                None => is_complete = false,
            }
        }
        is_complete
    }

    /// Fetches what is left of a range of the object, and passes it to `open`.
    async fn read_remains<T: Send + 'static>(
        &self,
        class: Class,
        object: &Object,
        range: Range<u64>,
        open: impl FnOnce(&StripeRemains) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let mut kept = self.damaged_rows.remains.lock().await;
        kept.take_if(|remains| remains.stripe() != object.stripe());
        let remains = kept.get_or_insert_with(|| StripeRemains::new(*object.stripe()));
        let read = |piece: PieceRef| self.fetch_unverified(class, object, piece);
        remains.fetch(range, read).await;
        let fetched = remains.clone();
        let opened = tokio::task::spawn_blocking(move || open(&fetched))
            .await
            .ok()?;
        if opened.is_none() {
            remains.forget_absent();
        }
        opened
    }

    async fn fetch_unverified(
        &self,
        class: Class,
        object: &Object,
        piece: PieceRef,
    ) -> Option<Bytes> {
        let backend = object.record().shards[piece.shard].backend;
        let client = self.backends.client(backend).await?;
        if self.backends.avoided(backend) {
            // The usual read has waited for this backend already.
            tokio::time::timeout(HEDGE_AFTER, client.ping())
                .await
                .ok()?
                .ok()?;
        }
        let shard = u32::try_from(piece.shard).ok()?;
        let key = object.stripe().piece_key(shard, piece.piece).to_bytes();
        let value = client.get_unverified(class, &key).await.ok()??;
        qsfs_metrics::transferred("shards", "read", value.len());
        Some(value)
    }
}
