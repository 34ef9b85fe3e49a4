//! Finds all shards of a backend from the headers of its pieces. Each page is saved, so that an interrupted scan
//! continues.

use crate::{PieceFault, ShardClients, ShardsError};
use bytes::Bytes;
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileHeader, Tail};
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{ShardHashes, Stripe};
use qsfs_zstor::id::{BackendId, ShardHash};
use qsfs_zstor::piece::{PieceHeader, PieceKey};
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

/// Frame kind in files of saved progress.
pub(crate) const KIND_PROGRESS: u8 = 1;

/// The cursor after a page, and the headers of the page's pieces. The header of a damaged piece is empty.
type SavedPage = (Bytes, Vec<Bytes>);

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
    /// Number of pieces whose header is damaged.
    pub damaged: u64,
    incomplete: HashMap<(Stripe, u32), ShardHashes>,
    cursor: Option<Bytes>,
}

impl BackendContents {
    fn add(&mut self, backend: BackendId, (cursor, headers): SavedPage, progress: &dyn Fn(u64)) {
        progress(headers.len() as u64);
        self.cursor = Some(cursor);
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

/// Opens or creates a file of saved progress, and passes its frames to `visit`. The file is never synced, so a torn
/// write at its end is cut off. A damaged file is replaced by an empty file.
pub(crate) fn open_progress(
    path: &Path,
    mut visit: impl FnMut(&[u8]),
) -> Result<Datafile, DatafileError> {
    let (media, header): (Arc<dyn Media>, _) = (
        Arc::new(DiskMedia),
        DatafileHeader {
            purpose: *b"QSRP",
            id: 1,
        },
    );
    if !Datafile::inspect(&media, path, header, &mut |_| {})
        .is_ok_and(|(_, found)| found.damaged.is_empty())
    {
        let _ = media.remove(path);
        return Datafile::create(&media, path, header);
    }
    Ok(
        Datafile::open_visiting(&media, path, header, Tail::Cut, &mut |frame| {
            visit(frame.payload)
        })?
        .0,
    )
}

/// Scans a backend, and calls `progress` with numbers of pieces. A backend that fails counts as empty; see
/// [`ShardClients::failed`].
pub async fn scan(
    clients: &ShardClients,
    backend: BackendId,
    work_dir: &Path,
    progress: &dyn Fn(u64),
) -> Result<BackendContents, ShardsError> {
    let mut contents = BackendContents::default();
    let mut saved = open_progress(&work_dir.join(format!("backend-{backend}")), |page| {
        if let Ok(page) = postcard::from_bytes(page) {
            contents.add(backend, page, progress);
        }
    })?;
    loop {
        match next_page(clients, backend, contents.cursor.as_deref()).await {
            Ok(Some(page)) => {
                saved.append(
                    KIND_PROGRESS,
                    &[&postcard::to_stdvec(&page).expect("plain data always encodes")],
                )?;
                contents.add(backend, page, progress);
            }
            Ok(None) => break,
            Err(error) => {
                clients.note_failed(backend, error);
                return Ok(BackendContents::default());
            }
        }
    }
    let incomplete = contents.incomplete.drain().map(|((stripe, shard), _)| {
        (
            stripe,
            FoundShard {
                backend,
                shard,
                hash: None,
            },
        )
    });
    contents.shards.extend(incomplete);
    Ok(contents)
}

async fn next_page(
    clients: &ShardClients,
    backend: BackendId,
    cursor: Option<&[u8]>,
) -> Result<Option<SavedPage>, ClientError> {
    let Some(page) = clients.client(backend)?.scan(cursor).await? else {
        return Ok(None);
    };
    let keys: Vec<_> = page
        .entries
        .iter()
        .filter_map(|entry| PieceKey::from_bytes(&entry.key))
        .collect();
    let mut found = clients.headers(backend, &keys).await;
    // Fail if the backend has failed meanwhile, so that its unread pieces are not saved as damaged.
    clients.client(backend)?;
    found.retain(|header| *header != Err(PieceFault::Missing));
    Ok(Some((
        page.cursor,
        found
            .into_iter()
            .map(|header| header.map(|(_, bytes)| bytes).unwrap_or_default())
            .collect(),
    )))
}
