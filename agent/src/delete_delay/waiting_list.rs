//! The pieces that wait for their deletion, oldest first.
//!
//! The list is a namespace of the storage engine in the agent's data directory, because a backend is often full just
//! when something is deleted. It has at most one entry for each stored piece.
//!
//! ```text
//! key   = backend 8 | key of the piece 48
//! value = time of the order in ms 8 | bytes of the piece 8 | reason 1        (numbers are big-endian)
//! ```

use crate::backends::store::BackendStoreError;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_zdb::engine::{Engine, EngineError, EngineOptions, Namespace, NamespaceOptions};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::piece::PieceKey;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};

/// Number of locks that all entries share.
const LOCKS: u8 = 64;
/// Size of a datafile of the list, and of the space that it leaves free on its disk.
const DATAFILE_BYTES: u64 = 4 << 20;
/// Number of entries that are listed at once when the list is opened.
const PAGE_ENTRIES: usize = 4_096;

/// Why a piece waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitingReason {
    Delete = 0,
    /// A rebuild wants to store other bytes under its key.
    Replace = 1,
}

/// An entry of the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WaitingPiece {
    pub(super) backend: BackendId,
    pub(super) key: PieceKey,
    /// When the agent was told, by its own clock.
    pub(super) told_ms: u64,
    pub(super) bytes: u64,
    pub(super) reason: WaitingReason,
}

impl WaitingPiece {
    /// Decodes what was read under a key. A damaged entry gives `None`; a scrub then finds its piece as an orphan.
    fn decode(
        key: &[u8],
        read: Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Self>, EngineError> {
        let value = match read {
            Ok(None) | Err(EngineError::Corrupt(_)) => return Ok(None),
            Ok(Some(value)) => value,
            Err(error) => return Err(error),
        };
        let number =
            |bytes: &[u8], at: usize| Some(u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let decode = || {
            Some(Self {
                backend: BackendId(number(key, 0)?),
                key: PieceKey::from_bytes(key.get(8..)?)?,
                told_ms: number(&value, 0)?,
                bytes: number(&value, 8)?,
                reason: match value.get(16)? {
                    0 => WaitingReason::Delete,
                    1 => WaitingReason::Replace,
                    _ => return None,
                },
            })
        };
        Ok(decode())
    }
}

fn entry_key(backend: BackendId, key: PieceKey) -> Vec<u8> {
    [&backend.0.to_be_bytes()[..], &key.to_bytes()].concat()
}

fn failed(error: EngineError) -> BackendStoreError {
    BackendStoreError::Unavailable(format!("the list of delayed deletions failed: {error}"))
}

pub(super) struct WaitingList {
    engine: Engine,
    namespace: Arc<Namespace>,
    bytes: Mutex<BTreeMap<BackendId, u64>>,
    locks: Vec<AsyncMutex<()>>,
    hasher: RandomState,
}

impl WaitingList {
    /// Opens or creates the list. Blocks.
    pub(super) fn open(dir: &Path) -> Result<Self, EngineError> {
        let engine = Engine::open(EngineOptions {
            datafile_bytes: DATAFILE_BYTES,
            reserve_bytes: DATAFILE_BYTES,
            ..EngineOptions::default()
        })?;
        let namespace = engine.add_namespace(NamespaceOptions::new("deletions", dir))?;
        let mut bytes = BTreeMap::new();
        let mut page = namespace.keys_after(None, PAGE_ENTRIES)?;
        while page.next.is_some() {
            for stat in &page.keys {
                if let Some(piece) =
                    WaitingPiece::decode(&stat.key, namespace.get_blocking(&stat.key))?
                {
                    *bytes.entry(piece.backend).or_default() += piece.bytes;
                }
            }
            page = namespace.keys_after(page.next, PAGE_ENTRIES)?;
        }
        Ok(Self {
            engine,
            namespace,
            bytes: Mutex::new(bytes),
            locks: (0..LOCKS).map(|_| AsyncMutex::new(())).collect(),
            hasher: RandomState::new(),
        })
    }

    pub(super) fn close(&self) {
        self.engine.close();
    }

    pub(super) fn bytes_on(&self, backend: BackendId) -> u64 {
        self.bytes.lock().get(&backend).copied().unwrap_or(0)
    }

    pub(super) fn contains(&self, backend: BackendId, key: PieceKey) -> bool {
        self.namespace
            .exists(&entry_key(backend, key))
            .unwrap_or(false)
    }

    async fn read(&self, key: &[u8]) -> Result<Option<WaitingPiece>, BackendStoreError> {
        WaitingPiece::decode(key, self.namespace.get(key).await).map_err(failed)
    }

    /// Up to `max` of the oldest pieces whose order came no later than `told_by_ms`.
    pub(super) async fn oldest(
        &self,
        told_by_ms: u64,
        max: usize,
    ) -> Result<Vec<WaitingPiece>, BackendStoreError> {
        let mut due = Vec::new();
        for stat in self.namespace.keys_after(None, max).map_err(failed)?.keys {
            let _held = self.lock_of(&stat.key).lock().await;
            match self.read(&stat.key).await? {
                Some(piece) if piece.told_ms <= told_by_ms => due.push(piece),
                Some(_) => break,
                None => drop(self.namespace.delete(&stat.key).await.map_err(failed)?),
            }
        }
        Ok(due)
    }

    fn lock_of(&self, key: &[u8]) -> &AsyncMutex<()> {
        let [byte, ..] = self.hasher.hash_one(key).to_le_bytes();
        &self.locks[usize::from(byte % LOCKS)]
    }

    /// Waits for the exclusive use of the entry of a piece, which need not exist.
    pub(super) async fn lock(
        &self,
        backend: BackendId,
        key: PieceKey,
    ) -> Result<LockedEntry<'_>, BackendStoreError> {
        let entry_key = entry_key(backend, key);
        let held = self.lock_of(&entry_key).lock().await;
        Ok(LockedEntry {
            list: self,
            backend,
            key,
            piece: self.read(&entry_key).await?,
            _held: held,
        })
    }
}

/// The exclusive use of an entry. Changes are durable when they return.
pub(super) struct LockedEntry<'a> {
    list: &'a WaitingList,
    backend: BackendId,
    key: PieceKey,
    piece: Option<WaitingPiece>,
    _held: MutexGuard<'a, ()>,
}

impl LockedEntry<'_> {
    pub(super) const fn piece(&self) -> Option<WaitingPiece> {
        self.piece
    }

    pub(super) fn reason(&self) -> Option<WaitingReason> {
        self.piece.map(|piece| piece.reason)
    }

    /// Puts the piece at the end of the list.
    pub(super) async fn put(
        &mut self,
        reason: WaitingReason,
        bytes: u64,
        told_ms: u64,
    ) -> Result<(), BackendStoreError> {
        let value = [
            &told_ms.to_be_bytes()[..],
            &bytes.to_be_bytes(),
            &[reason as u8],
        ]
        .concat();
        let key = entry_key(self.backend, self.key);
        self.list
            .namespace
            .set(&key, value.into())
            .await
            .map_err(failed)?;
        self.replace(Some(WaitingPiece {
            backend: self.backend,
            key: self.key,
            told_ms,
            bytes,
            reason,
        }));
        Ok(())
    }

    pub(super) async fn remove(&mut self) -> Result<(), BackendStoreError> {
        if self.piece.is_some() {
            let key = entry_key(self.backend, self.key);
            self.list.namespace.delete(&key).await.map_err(failed)?;
            self.replace(None);
        }
        Ok(())
    }

    fn replace(&mut self, new: Option<WaitingPiece>) {
        let bytes = |piece: Option<WaitingPiece>| piece.map_or(0, |piece| piece.bytes);
        let old = std::mem::replace(&mut self.piece, new);
        let mut sums = self.list.bytes.lock();
        let sum = sums.entry(self.backend).or_default();
        *sum = (*sum + bytes(new)).saturating_sub(bytes(old));
    }
}
