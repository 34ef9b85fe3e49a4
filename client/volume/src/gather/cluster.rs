//! The pieces that the backends of a mount still have.
//!
//! Unlike a read, this waits for no backend, and tells pieces that are lost from those whose backend has not answered.

use super::stripe::{PieceHolders, StripeSource};
use super::{Gatherer, is_object_of};
use crate::backends::Backends;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_link::Class;
use qsfs_proto::api::{Intent, Verdict};
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{Stripe, StripeError};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::PieceKey;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;

pub(crate) struct ClusterPieces<'a> {
    backends: &'a Backends,
    record: &'a EncodingRecord,
    /// The backends that have not answered, and may have more.
    pub(crate) silent: Mutex<BTreeSet<BackendId>>,
}

impl<'a> ClusterPieces<'a> {
    pub(crate) fn source(
        backends: &'a Backends,
        record: &'a EncodingRecord,
    ) -> Result<StripeSource<Self>, StripeError> {
        let pieces = Self {
            backends,
            record,
            silent: Mutex::default(),
        };
        Ok(StripeSource::new(Stripe::of(record)?, pieces))
    }

    /// Returns `None` if the backend does not say what it has.
    async fn ask(&self, id: BackendId, key: PieceKey) -> Option<Option<Bytes>> {
        let backend = self.backends.describe(id)?;
        if backend.verdict >= Verdict::Down
            || backend.intent == Intent::Retire
            || self.silent.lock().contains(&id)
        {
            return None;
        }
        let client = self.backends.client(id).await?;
        match client
            .get_unverified(Class::Background, &key.to_bytes())
            .await
        {
            Err(ClientError::Corrupt { .. }) => Some(None),
            answer => answer.ok(),
        }
    }
}

#[async_trait]
impl PieceHolders for ClusterPieces<'_> {
    async fn piece(&self, key: PieceKey) -> Option<Bytes> {
        let id = self.record.shards[key.shard as usize].backend;
        let answer = self.ask(id, key).await;
        self.silent.lock().extend(answer.is_none().then_some(id));
        answer?
    }
}

/// Whether the shards give all chunks of a record without any doubt about their pieces.
pub(crate) async fn decrypts(
    backends: &Backends,
    record: &EncodingRecord,
    key: &VolumeKey,
) -> Result<bool, StripeError> {
    let mut source = ClusterPieces::source(backends, record)?;
    let mut gatherer = Gatherer::new(vec![&mut source]);
    let versions = gatherer.find_versions(key, |header| is_object_of(header, record));
    let Some(version) = versions.await.pop() else {
        return Ok(false);
    };
    for chunk in 0..version.header.chunks() {
        if gatherer.chunk(&version, chunk).await.is_none() {
            return Ok(false);
        }
    }
    drop(gatherer);
    Ok(!source.remains.has_doubted())
}
