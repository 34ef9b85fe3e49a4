//! Transfer: encodes one datafile, places its `k + m` shards and stores them on the backends.
//!
//! A transfer succeeds only if every piece was acknowledged as durable. If it fails half way, the next transfer of the
//! datafile continues where it ended.

use super::encode::{EncodeError, encode_paced};
use super::interrupted::InterruptedUploads;
use super::upload::{Conditions, Upload, UploadRoute};
use super::{staged_checkpoint, unfinished};
use crate::backends::Backends;
use crate::cluster::Cluster;
use crate::lease::HeldEpoch;
use crate::space_check::VolumeSpace;
use crate::store::LocalStore;
use crate::store::catalog::LocalFile;
use crate::store::saved_headers;
use crate::store::saved_records::SavedRecords;
use parking_lot::Mutex;
use qsfs_disk::memory_errors;
use qsfs_proto::api::MetadError;
use qsfs_zstor::codec::{MemoryError, ObjectIds, PIECE_BYTES, Stripe, StripeError};
use qsfs_zstor::id::{BackendId, Salt, Stream, VolumeId};
use qsfs_zstor::internal::{ObjectSum, names_geometry, place_names};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::placement::narrowed_geometry;
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::random::os_rng;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tracing::Span;

/// Limit on the bytes of pieces that one transfer has in memory.
pub const ROW_BYTES_MAX: usize = 24 << 20;
/// Limit on the placements that one transfer tries.
pub const PLACEMENTS_MAX: usize = 4;
/// After this many memory errors in a row, a transfer fails, and the push counts as blocked until a later one succeeds.
const MEMORY_ERRORS_MAX: usize = 4;
/// Time between two checks whether a transfer still gives way to a program that writes.
const GIVE_WAY_LOOK_EVERY: Duration = Duration::from_millis(10);

/// Why a transfer failed. The transfer is retried later.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The datafile cannot be encoded.
    #[error("encode: {0}")]
    Encode(#[from] EncodeError),
    /// The stripe cannot be laid out.
    #[error("lay out the stripe: {0}")]
    Stripe(#[from] StripeError),
    /// No placement exists.
    #[error("no placement: {0}")]
    Placement(String),
    /// metad refused or did not answer.
    #[error(transparent)]
    Metad(#[from] MetadError),
    /// Backends failed in every placement that was tried.
    #[error("store shards: {0}")]
    Backends(String),
    /// The spool cannot be read back.
    #[error("read the spool: {0}")]
    Spool(#[source] std::io::Error),
    /// A worker thread panicked.
    #[error("encoding thread failed: {0}")]
    Thread(#[from] tokio::task::JoinError),
}

impl From<MemoryError> for TransferError {
    fn from(error: MemoryError) -> Self {
        Self::Encode(error.into())
    }
}

impl TransferError {
    /// Whether bytes have changed in memory, so that another attempt may succeed.
    #[doc(hidden)]
    pub const fn is_memory_error(&self) -> bool {
        matches!(self, Self::Encode(EncodeError::Memory(_)))
    }

    /// Whether the local disk is the cause.
    pub(super) const fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Encode(EncodeError::Local(_) | EncodeError::Spool(_)) | Self::Spool(_)
        )
    }

    /// Reports the error if bytes have changed in memory, and returns whether they have.
    pub(super) fn note_memory_error(&self) -> bool {
        let Self::Encode(EncodeError::Memory(error)) = self else {
            return false;
        };
        memory_errors::note(error);
        true
    }
}

/// A stripe whose shards are all durable.
#[derive(Debug, Clone)]
pub struct StoredStripe {
    /// The record to commit.
    pub record: EncodingRecord,
    /// Whether the placement meets the policy.
    pub full_policy: bool,
    /// Why the placement does not meet the policy; empty if it does.
    pub missing: String,
}

/// What all transfers of a mount share.
#[derive(Clone)]
pub struct TransferContext {
    /// The store that holds the sealed datafiles.
    pub store: Arc<LocalStore>,
    /// The connection to metad, which places and commits stripes.
    pub cluster: Arc<dyn Cluster>,
    /// The backends that get the shards.
    pub backends: Arc<Backends>,
    /// The volume whose datafiles are pushed.
    pub volume: VolumeId,
    /// The volume's policy, which may change during the mount.
    pub policy: Arc<Mutex<Policy>>,
    /// The volume's key, which may be rotated during the mount.
    pub key: Arc<Mutex<VolumeKey>>,
    /// The epoch of this writer's lease.
    pub epoch: HeldEpoch,
    /// Saved records of committed datafiles.
    pub saved_records: Arc<SavedRecords>,
    /// Plaintext bytes whose shards were stored since the mount began. Used to show and detect progress.
    pub stored_bytes: Arc<AtomicU64>,
}

impl TransferContext {
    /// Returns the current policy of the volume.
    pub fn policy(&self) -> Policy {
        *self.policy.lock()
    }

    /// Returns whether the push of this datafile should pause in favour of programs. It should if the datafile has
    /// nothing new and programs are using the mount, unless other datafiles wait to be pushed or space is low.
    pub(super) fn may_pause(&self, file: &LocalFile) -> bool {
        let space = || {
            self.backends
                .volume_space(&self.store, self.policy().geometry)
        };
        file.has_nothing_new()
            && self.store.is_in_use()
            && self.store.queued_bytes() == 0
            && !space().is_some_and(VolumeSpace::is_low)
    }
}

/// Encodes a datafile and stores its shards durably. Calls `encoded` when the object is encoded.
pub async fn transfer(
    context: &TransferContext,
    file: &Arc<LocalFile>,
    encoded: impl FnOnce() + Send,
) -> Result<StoredStripe, TransferError> {
    transfer_or_continue(context, file, &InterruptedUploads::default(), encoded).await
}

/// Like [`transfer`], but continues an interrupted upload of the datafile, and keeps the upload in `interrupted` if it
/// fails.
pub(super) async fn transfer_or_continue(
    context: &TransferContext,
    file: &Arc<LocalFile>,
    interrupted: &InterruptedUploads,
    encoded: impl FnOnce() + Send,
) -> Result<StoredStripe, TransferError> {
    let mut encoded = Some(encoded);
    let mut memory_errors = 0;
    loop {
        let report = || encoded.take().map_or((), |encoded| encoded());
        let stored = transfer_once(context, file, interrupted, report).await;
        memory_errors += 1;
        let may_repeat = stored.as_ref().is_err_and(TransferError::note_memory_error);
        if !may_repeat || memory_errors == MEMORY_ERRORS_MAX {
            return stored;
        }
    }
}

async fn transfer_once(
    context: &TransferContext,
    file: &Arc<LocalFile>,
    interrupted: &InterruptedUploads,
    encoded: impl FnOnce() + Send,
) -> Result<StoredStripe, TransferError> {
    while context.store.push_gives_way(file) {
        tokio::time::sleep(GIVE_WAY_LOOK_EVERY).await;
    }
    let id = file.name.id;
    let mut upload = match interrupted
        .take(id)
        .filter(|upload| upload.may_continue(context))
    {
        Some(upload) => upload,
        None => {
            let at_home = context.geometry_at_home(file).await;
            let geometry = match at_home.or_else(|| geometry_with_margin(context, file)) {
                Some(geometry) => geometry,
                None => fitting_geometry(context, &BTreeSet::new(), &BTreeSet::new()).await,
            };
            let mut upload = begin(context, file, geometry).await?;
            upload.stays_at_home = at_home.is_some();
            upload
        }
    };
    encoded();
    loop {
        let stored = upload.run(UploadRoute::of(context, file)).await;
        if !upload.has_stored_pieces() {
            // Clear the note of tried placements, because no shard needs deleting. Otherwise every attempt during an
            // outage would leave tombstones.
            unfinished::note(&context.store, id, &[]).await;
        }
        if matches!(stored, Ok(_) | Err(TransferError::Encode(_))) {
            return stored;
        }
        // Later journals wait for this datafile, also those of the deletions that would make room.
        let full = match stored {
            Err(
                TransferError::Placement(_)
                | TransferError::Backends(_)
                | TransferError::Metad(MetadError::PolicyUnmet(_)),
            ) => context.backends.full_for(upload.object_bytes()),
            _ => BTreeSet::new(),
        };
        let geometry = fitting_geometry(context, &upload.silent_backends(), &full).await;
        let is_easier = match upload.has_names_geometry() {
            true => !is_outage(context, &upload, &stored),
            false => geometry.total() < upload.geometry().total(),
        };
        if !is_easier {
            if upload.has_stored_pieces() && upload.is_worth_continuing() {
                interrupted.keep(id, upload);
            }
            return stored;
        }
        // Free the spool of this upload before the next upload needs one.
        drop(upload);
        upload = begin(context, file, geometry).await?;
    }
}

/// Returns the geometry that lets a journal or checkpoint survive more than the policy, if the backends for it are up
/// and no acknowledged write needs the space. Otherwise metad re-encodes the datafile later.
fn geometry_with_margin(context: &TransferContext, file: &LocalFile) -> Option<Geometry> {
    let policy = context.policy();
    let geometry = names_geometry(&policy).filter(|_| file.name.stream == Stream::Meta)?;
    let backends = &context.backends;
    // The margin at most doubles the size, and the datafile itself already counts as used.
    let space = backends.volume_space(&context.store, policy.geometry)?;
    let shard_bytes = file.bytes.div_ceil(geometry.data() as u64);
    let candidates = backends.sized_candidates(&backends.unfit());
    (space.left_bytes >= file.bytes
        && place_names(&policy, shard_bytes, &candidates, &[]).is_some())
    .then_some(geometry)
}

/// Whether an upload has failed only because the cluster is out of reach, so that another geometry would fail too.
fn is_outage(
    context: &TransferContext,
    upload: &Upload,
    stored: &Result<StoredStripe, TransferError>,
) -> bool {
    let answering = context.backends.candidates(&upload.silent_backends()).len();
    matches!(
        stored,
        Err(TransferError::Metad(
            MetadError::NoQuorum(_) | MetadError::Unreachable(_)
        ))
    ) || (answering < 2
        && upload.is_worth_continuing()
        && context.backends.only_one_left(&BTreeSet::new()).is_none())
}

/// Returns the geometry of the policy, or a narrower geometry if too few backends are up and have room. Those in
/// `silent` and `full` do not count. metad re-encodes a narrower datafile when the backends are back.
async fn fitting_geometry(
    context: &TransferContext,
    silent: &BTreeSet<BackendId>,
    full: &BTreeSet<BackendId>,
) -> Geometry {
    let wanted = context.policy().geometry;
    let backends = &context.backends;
    let fitting = || match backends.candidates(&(silent | full)).len() {
        // A single backend gets a whole stripe only if metad, too, counts the silent ones as down or lost.
        1 if backends.only_one_left(full).is_none() => wanted,
        // If the others are full, the last backend takes two copies under any policy.
        1 if !full.is_empty() => Geometry::new(1, 1).unwrap_or(wanted),
        up => narrowed_geometry(wanted, up),
    };
    if fitting() != wanted {
        // The backends may be back. If metad does not answer, placing the shards fails too.
        let _ = backends.refresh(Duration::from_secs(1)).await;
    }
    fitting()
}

/// Returns false for a geometry that was narrowed because of backends that are back.
pub(super) async fn is_still_fitting(context: &TransferContext, geometry: Geometry) -> bool {
    let policy = context.policy();
    geometry == policy.geometry
        || names_geometry(&policy) == Some(geometry)
        || geometry == fitting_geometry(context, &BTreeSet::new(), &BTreeSet::new()).await
}

/// Abandons the shards of an earlier upload of the datafile, and encodes the datafile for a new upload.
async fn begin(
    context: &TransferContext,
    file: &Arc<LocalFile>,
    geometry: Geometry,
) -> Result<Upload, TransferError> {
    unfinished::abandon_earlier(context, file.name.id).await?;
    let salt = Salt::random(&mut os_rng());
    let (upload, sum) = encode(context, file, geometry, salt).await?;
    if file.staged_in.is_some() {
        staged_checkpoint::note_upload(context, geometry, salt, sum);
    }
    Ok(upload)
}

/// Returns the upload of a datafile, and the sum of its object. No piece may be sent unless the salt is new, or the
/// object is the same as before.
pub(super) async fn encode(
    context: &TransferContext,
    file: &Arc<LocalFile>,
    geometry: Geometry,
    salt: Salt,
) -> Result<(Upload, ObjectSum), TransferError> {
    let conditions = Conditions::of(context);
    let ids = ObjectIds {
        volume: context.volume,
        stream: file.name.stream,
        datafile: file.name.id,
        epoch: file.staged_in.unwrap_or(conditions.epoch),
        salt,
    };
    if context.key.lock().repair() {
        memory_errors::note(&"a copy of a key changed");
    }
    let (object, stripe) = {
        let context = context.clone();
        let file = Arc::clone(file);
        let span = Span::current();
        let encode = move || {
            let key = context.key.lock().clone();
            let may_pause = || context.may_pause(&file);
            let object =
                span.in_scope(|| encode_paced(&context.store, &file, &key, &ids, &may_pause))?;
            let stripe = Stripe::of_object(&object.header, geometry, PIECE_BYTES)?;
            if saved_headers::is_worth_saving(&stripe) {
                saved_headers::save(&context.store, &stripe, &object.header.encode(&key));
            }
            Ok::<_, TransferError>((object, stripe))
        };
        tokio::task::spawn_blocking(encode).await??
    };
    let upload = Upload::new(stripe, object.spool, object.sum, conditions);
    Ok((upload, object.sum))
}
