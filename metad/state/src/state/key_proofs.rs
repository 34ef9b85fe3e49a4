//! What metad needs in order to check that a client has the key of a volume.

use super::kv::{Kv, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError, Mutation};
use qsfs_zstor::id::VolumeId;

pub(super) fn key(id: VolumeId) -> RowKey {
    Key::of(Table::KeyProof).bytes(id.as_bytes()).done()
}

pub(super) fn change<K: Kv>(
    _state: &mut State<K>,
    _id: VolumeId,
    _mutation: &Mutation,
) -> Result<Applied, ApplyCommandError> {
    Err(MetadError::Invalid("proofs of keys are not supported".into()).into())
}
