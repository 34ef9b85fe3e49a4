//! Finds all shards of a backend from its keys, and from the headers of the pieces that no known record describes. Each
//! page is saved, so that an interrupted scan continues.

use crate::known::{KnownPieces, KnownRecords, KnownShard, KnownShards};
use crate::progress::ProgressFile;
use crate::{PieceFault, ShardClients, ShardsError};
use bytes::Bytes;
use futures::future::join_all;
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{ShardHashes, Stripe};
use qsfs_zstor::id::{BackendId, ShardHash};
use qsfs_zstor::piece::{PieceHeader, PieceKey};
use std::collections::HashMap;
use std::path::Path;

/// The cursor after a page, the headers of its unknown pieces, and its known pieces. The header of a damaged piece is
/// empty.
type SavedPage = (Bytes, Vec<Bytes>, Vec<KnownPieces>);

/// Pieces of one shard on one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoundShard {
    /// The backend on which the pieces were found.
    pub backend: BackendId,
    /// Index of the shard in its stripe.
    pub shard: u32,
    /// The hash of the shard, or `None` if pieces are missing.
    pub hash: Option<ShardHash>,
}

/// What one backend has.
#[derive(Default)]
pub struct BackendContents {
    /// The shards on the backend, each with its stripe.
    pub shards: Vec<(Stripe, FoundShard)>,
    /// The shards that were recognized by their records. They are not in `shards`.
    pub known: Vec<KnownShard>,
    /// Number of pieces whose header is damaged.
    pub damaged: u64,
    incomplete: HashMap<(Stripe, u32), ShardHashes>,
}

impl BackendContents {
    /// Adds the shards of which only some pieces were found.
    fn add_incomplete(&mut self, backend: BackendId) {
        let found = |shard| FoundShard {
            backend,
            shard,
            hash: None,
        };
        let incomplete = self.incomplete.drain();
        self.shards
            .extend(incomplete.map(|((stripe, shard), _)| (stripe, found(shard))));
    }

    fn add(&mut self, backend: BackendId, headers: Vec<Bytes>) {
        for header in headers {
            let Ok(header) = PieceHeader::decode(&header) else {
                self.damaged += 1;
                continue;
            };
            let key @ (stripe, shard) = (*header.stripe(), header.shard());
            let hashes = self
                .incomplete
                .entry(key)
                .or_insert_with(|| ShardHashes::new(&stripe));
            hashes.add(&header);
            if let hash @ Some(_) = hashes.shard(shard as usize) {
                self.incomplete.remove(&key);
                self.shards.push((
                    stripe,
                    FoundShard {
                        backend,
                        shard,
                        hash,
                    },
                ));
            }
        }
    }
}

/// Scans a backend, and calls `progress` with numbers of pieces. A backend that fails counts as empty; see
/// [`ShardClients::failed`].
pub async fn scan(
    clients: &ShardClients,
    backend: BackendId,
    work_dir: &Path,
    progress: &dyn Fn(u64),
) -> Result<BackendContents, ShardsError> {
    scan_knowing(
        clients,
        backend,
        &KnownRecords::default(),
        work_dir,
        progress,
    )
    .await
}

/// Like [`scan`], but reads no header of a piece whose key and length fit one of the `records`.
#[doc(hidden)]
pub async fn scan_knowing(
    clients: &ShardClients,
    backend: BackendId,
    records: &KnownRecords<'_>,
    work_dir: &Path,
    progress: &dyn Fn(u64),
) -> Result<BackendContents, ShardsError> {
    let mut contents = BackendContents::default();
    let mut known = KnownShards::default();
    let mut add = |(cursor, headers, pieces): SavedPage| {
        let known_pieces: usize = pieces.iter().map(|shard| shard.pieces.len()).sum();
        progress((headers.len() + known_pieces) as u64);
        contents.add(backend, headers);
        pieces
            .into_iter()
            .for_each(|shard| known.add(backend, records, shard));
        Some(cursor)
    };
    let mut cursor = None;
    let mut name = format!("backend-{backend}-{:x}", records.fingerprint());
    if let Some(source) = clients.source(backend) {
        name += &format!("-{:x}", source.fingerprint());
    }
    let mut saved = ProgressFile::open(&work_dir.join(name), |page| cursor = add(page))?;
    loop {
        match next_page(clients, backend, records, cursor.as_deref()).await {
            Ok(Some(page)) => {
                saved.save(&page)?;
                cursor = add(page);
            }
            Ok(None) => break,
            Err(error) => {
                clients.note_failed(backend, error);
                return Ok(BackendContents::default());
            }
        }
    }
    contents.known = known.finish(backend);
    contents.add_incomplete(backend);
    Ok(contents)
}

/// Returns the stripe that a piece belongs to, or `None` if its header cannot be read.
#[doc(hidden)]
pub async fn stripe_of(
    clients: &ShardClients,
    backend: BackendId,
    key: PieceKey,
) -> Option<Stripe> {
    let (header, _) = clients.headers(backend, &[key]).await.pop()?.ok()?;
    Some(*header.stripe())
}

/// Finds the shards of one stripe on these backends, as far as they have their first pieces.
#[doc(hidden)]
pub async fn locate(
    clients: &ShardClients,
    stripe: &Stripe,
    backends: &[BackendId],
) -> Vec<FoundShard> {
    let shards = (0..).take(stripe.layout().geometry().total());
    let first: Vec<_> = shards.map(|shard| stripe.piece_key(shard, 0)).collect();
    let on = async |backend: BackendId| {
        let begun = clients.headers(backend, &first).await.into_iter().flatten();
        let keys: Vec<_> = begun
            .flat_map(|(header, _)| stripe.shard_keys(header.shard()))
            .collect();
        let headers = clients.headers(backend, &keys).await.into_iter().flatten();
        let mut contents = BackendContents::default();
        contents.add(backend, headers.map(|(_, bytes)| bytes).collect());
        contents.add_incomplete(backend);
        contents.shards
    };
    let found = join_all(backends.iter().copied().map(on))
        .await
        .into_iter()
        .flatten();
    found
        .filter(|(of, _)| of == stripe)
        .map(|(_, shard)| shard)
        .collect()
}

async fn next_page(
    clients: &ShardClients,
    backend: BackendId,
    records: &KnownRecords<'_>,
    cursor: Option<&[u8]>,
) -> Result<Option<SavedPage>, ClientError> {
    let page = match clients.source(backend) {
        Some(source) => source.scan(cursor)?,
        None => clients.client(backend)?.scan(cursor).await?,
    };
    let Some(page) = page else {
        return Ok(None);
    };
    let (known, keys) = records.split(&page.entries);
    let mut found = clients.headers(backend, &keys).await;
    // Fail if the backend has failed meanwhile, so that its unread pieces are not saved as damaged.
    clients.check(backend)?;
    found.retain(|header| *header != Err(PieceFault::Missing));
    Ok(Some((
        page.cursor,
        found
            .into_iter()
            .map(|header| header.map(|(_, bytes)| bytes).unwrap_or_default())
            .collect(),
        known,
    )))
}
