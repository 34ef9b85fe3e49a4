//! Reads ranges of objects from the pieces of their shards.
//!
//! The first attempt is hedged: it leaves out shards and backends with known problems and does not wait for slow pieces,
//! but reconstructs them from others. If too few shards are left, the record is requested again and all shards are tried
//! with the full deadline.

use super::{
    FetchError, Fetcher, HEDGE_AFTER, Object, PIECE_DEADLINE, PieceFailure, PieceId, PieceResult,
    TRY_AGAIN_FOR, search,
};
use futures::stream::{FuturesUnordered, StreamExt};
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{PieceRef, ReadPlan};
use qsfs_zstor::piece::verify_piece;
use qsfs_zstor::record::ShardState;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tracing::Instrument;

impl Fetcher {
    /// Reads a range of the object. While too few shards can be read, tries again with a new record.
    #[tracing::instrument(
        name = "fetch",
        level = "info",
        skip_all,
        fields(volume = %self.volume, datafile = %object.record().datafile)
    )]
    pub(super) async fn read_object(
        self: &Arc<Self>,
        mut object: Arc<Object>,
        range: Range<u64>,
    ) -> Result<(Arc<Object>, Vec<u8>), FetchError> {
        let deadline = Instant::now() + TRY_AGAIN_FOR;
        let mut wait = Duration::from_millis(200);
        let mut hedged = true;
        // Shards are searched for only if metad was restored from a backup, because its records may be older than their
        // last move.
        let mut searched = self.cluster.began_anew() == 0;
        loop {
            let error = match self.try_range(&object, range.clone(), hedged, &[]).await {
                Ok(bytes) => return Ok((object, bytes)),
                Err(error) => error,
            };
            if !hedged {
                if !std::mem::replace(&mut searched, true)
                    && let Some(record) =
                        search::find_relocated_shards(&self.backends, object.record()).await
                {
                    tracing::warn!(datafile = %record.datafile, "shards are on other backends than metad says; reading them there");
                    object = Arc::new(object.with_record(record)?);
                    if object.has_header() {
                        self.keep(object.record().datafile, &object);
                    }
                    continue;
                }
                if Instant::now() + wait > deadline {
                    return Err(error);
                }
                tokio::time::sleep(wait).await;
                wait *= 2;
            }
            hedged = false;
            // Shards may have moved, and backends may be reachable again.
            let _ = self.backends.refresh(Duration::from_millis(500)).await;
            match self.record(object.record().datafile).await {
                Ok(record) if record.version != object.record().version => {
                    object = Arc::new(object.with_record(record)?);
                    if object.has_header() {
                        self.keep(object.record().datafile, &object);
                    }
                    hedged = true;
                }
                Err(FetchError::NoRecord(id)) => return Err(FetchError::NoRecord(id)),
                _ => {}
            }
        }
    }

    /// Reconstructs a range without the shards that contain it.
    #[tracing::instrument(
        name = "fetch",
        level = "info",
        skip_all,
        fields(volume = %self.volume, datafile = %object.record().datafile)
    )]
    pub(super) async fn read_from_other_shards(
        self: &Arc<Self>,
        object: &Arc<Object>,
        range: Range<u64>,
    ) -> Result<Vec<u8>, FetchError> {
        let direct = object.stripe().layout().locate(range.clone());
        let shards: Vec<usize> = direct.iter().map(|slice| slice.shard).collect();
        self.try_range(object, range, false, &shards).await
    }

    async fn try_range(
        self: &Arc<Self>,
        object: &Arc<Object>,
        range: Range<u64>,
        hedged: bool,
        without: &[usize],
    ) -> Result<Vec<u8>, FetchError> {
        let mut plan = ReadPlan::new(object.stripe().layout(), range);
        let backend = |shard: usize| object.record().shards[shard].backend;
        plan.prefer(|shard| self.backends.cost(backend(shard)));
        for shard in 0..object.record().shards.len() {
            let known_bad = object.record().shards[shard].state != ShardState::Stored;
            if without.contains(&shard)
                || hedged && (known_bad || self.backends.avoided(backend(shard)))
            {
                plan.fail_shard(shard);
            }
        }
        let mut failures = Vec::new();
        loop {
            let needed = plan
                .needed()
                .map_err(|few| FetchError::TooFewShards(few, failures.join("; ")))?;
            if needed.is_empty() {
                break;
            }
            let mut asked: FuturesUnordered<_> = needed
                .into_iter()
                .map(|piece| {
                    let fetch = self.piece(object, piece);
                    let patience = if hedged { HEDGE_AFTER } else { PIECE_DEADLINE };
                    async move { (piece, tokio::time::timeout(patience, fetch).await) }
                })
                .collect();
            while let Some((piece, outcome)) = asked.next().await {
                match outcome {
                    Ok(Ok(payload)) => plan.supply(piece, payload),
                    Ok(Err(failure)) => {
                        failures.push(self.note_failure(object, piece, &failure));
                        match failure {
                            PieceFailure::Unreachable(_) => plan.fail_shard(piece.shard),
                            PieceFailure::Missing | PieceFailure::Corrupt(_) => plan.fail(piece),
                        }
                    }
                    Err(_) => {
                        failures.push(format!("shard {} is slow", piece.shard));
                        tracing::debug!(
                            shard = piece.shard,
                            backend = %backend(piece.shard),
                            piece = piece.piece,
                            "no answer in time: reading other shards instead"
                        );
                        plan.fail(piece);
                        if !hedged {
                            self.backends.note_failed(backend(piece.shard));
                        }
                    }
                }
            }
        }
        if !failures.is_empty() {
            self.counters.reconstructed.fetch_add(1, Ordering::Relaxed);
        }
        tokio::task::spawn_blocking(move || plan.assemble())
            .await
            .map_err(|_| FetchError::Lost)
    }

    /// Reports a shard that is missing or corrupt, and describes the failure.
    fn note_failure(
        self: &Arc<Self>,
        object: &Arc<Object>,
        piece: PieceRef,
        failure: &PieceFailure,
    ) -> String {
        let shard = &object.record().shards[piece.shard];
        let text = match failure {
            PieceFailure::Unreachable(why) => {
                return format!("shard {} on backend {}: {why}", piece.shard, shard.backend);
            }
            PieceFailure::Missing => {
                let check = Arc::clone(self).check_missing_shard(Arc::clone(object), piece.shard);
                tokio::spawn(check.in_current_span());
                "is missing".to_owned()
            }
            PieceFailure::Corrupt(why) => {
                self.report(object, piece.shard, ShardState::Corrupt);
                format!("is corrupt: {why}")
            }
        };
        format!("shard {} on backend {} {text}", piece.shard, shard.backend)
    }

    fn piece(
        self: &Arc<Self>,
        object: &Arc<Object>,
        piece: PieceRef,
    ) -> impl Future<Output = PieceResult> + Send + use<> {
        let (this, object) = (Arc::clone(self), Arc::clone(object));
        async move {
            let id = PieceId {
                datafile: object.record().datafile,
                salt: object.record().salt,
                piece,
            };
            if let Some(cached) = this.pieces.lock().get(&id) {
                return Ok(cached);
            }
            let fetcher = Arc::clone(&this);
            let lost = Err(PieceFailure::Unreachable(
                "the fetch was interrupted".to_owned(),
            ));
            let start = move || async move {
                let payload = fetcher.fetch_piece(&object, piece).await?;
                fetcher.pieces.lock().put(id, payload.clone());
                Ok(payload)
            };
            let flight = this.piece_flights.join(&id, lost, start);
            flight.await
        }
    }

    /// Reads one piece from its backend. This span is within that of the datafile.
    #[tracing::instrument(
        name = "fetch",
        level = "info",
        skip_all,
        fields(shard = piece.shard, backend = %object.record().shards[piece.shard].backend)
    )]
    async fn fetch_piece(&self, object: &Object, piece: PieceRef) -> PieceResult {
        let backend = object.record().shards[piece.shard].backend;
        let unreachable = |why: String| Err(PieceFailure::Unreachable(why));
        let Some(client) = self.backends.client(backend).await else {
            return unreachable("metad does not list this backend".to_owned());
        };
        let shard = u32::try_from(piece.shard).unwrap_or(u32::MAX);
        let key = object.stripe().piece_key(shard, piece.piece).to_bytes();
        self.counters.pieces.fetch_add(1, Ordering::Relaxed);
        let begun = Instant::now();
        let value = match client.get(&key).await {
            Ok(Some(value)) => {
                qsfs_metrics::transferred("shards", "read", value.len());
                tracing::debug!(piece = piece.piece, elapsed = ?begun.elapsed(), "piece read");
                value
            }
            Ok(None) => {
                self.backends.note_ok(backend);
                return Err(PieceFailure::Missing);
            }
            Err(ClientError::Corrupt { text, .. }) => return Err(PieceFailure::Corrupt(text)),
            Err(error) => {
                tracing::debug!(piece = piece.piece, elapsed = ?begun.elapsed(), %error, "piece cannot be read");
                self.backends.note_failed(backend);
                return unreachable(error.to_string());
            }
        };
        self.backends.note_ok(backend);
        let (header, payload) =
            verify_piece(&value).map_err(|error| PieceFailure::Corrupt(error.to_string()))?;
        let expected = header.expect(object.stripe(), shard, piece.piece);
        expected.map_err(|error| PieceFailure::Corrupt(error.to_string()))?;
        let from = value.len() - payload.len();
        Ok(value.slice(from..))
    }
}
