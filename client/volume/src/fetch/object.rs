//! A stored object: its encoding record and, once it was read, its header.

use super::ahead::Streak;
use parking_lot::Mutex;
use qsfs_zstor::codec::{ChunkError, ChunkOpener, ObjectError, ObjectHeader, Stripe, StripeError};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;

struct OpenedHeader {
    header: ObjectHeader,
    opener: ChunkOpener,
    /// The generation of the volume's key that decrypts this object.
    key: VolumeKey,
    streak: Mutex<Streak>,
}

/// The record and the header of a stored datafile. It is cheap to clone, because all parts are shared.
#[derive(Clone)]
pub struct Object {
    record: Arc<EncodingRecord>,
    stripe: Stripe,
    opened: Option<Arc<OpenedHeader>>,
}

impl std::fmt::Debug for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Object")
            .field("datafile", &self.record.datafile)
            .finish_non_exhaustive()
    }
}

impl Object {
    /// Checks the record. The header is not read yet.
    pub(super) fn without_header(record: EncodingRecord) -> Result<Self, StripeError> {
        Ok(Self {
            stripe: Stripe::of(&record)?,
            record: Arc::new(record),
            opened: None,
        })
    }

    /// Returns the object with the header decoded from these bytes.
    pub(super) fn open_header(&self, key: &VolumeKey, bytes: &[u8]) -> Result<Self, ObjectError> {
        let (header, key) = self.stripe.open_header(key, bytes)?;
        let ids = *header.ids();
        let opened = OpenedHeader {
            header,
            opener: ChunkOpener::new(&key, &ids),
            key,
            streak: Mutex::default(),
        };
        Ok(Self {
            opened: Some(Arc::new(opened)),
            ..self.clone()
        })
    }

    /// Returns the same object with a newer record. The header is dropped if a writer has encrypted the datafile again,
    /// and kept if agents have re-encoded the object.
    pub(super) fn with_record(&self, record: EncodingRecord) -> Result<Self, StripeError> {
        let stripe = Stripe::of(&record)?;
        let reencoded = record.version.max(self.record.version) > 0
            && self.stripe.reencoded(record.geometry, record.salt) == Ok(stripe);
        let opened = self
            .opened
            .clone()
            .filter(|_| stripe == self.stripe || reencoded);
        Ok(Self {
            record: Arc::new(record),
            stripe,
            opened,
        })
    }

    /// Returns the encoding record from which the object was opened.
    pub fn record(&self) -> &EncodingRecord {
        &self.record
    }

    /// Returns the layout of the object's shards and pieces.
    pub const fn stripe(&self) -> &Stripe {
        &self.stripe
    }

    /// Whether the header was read.
    pub const fn has_header(&self) -> bool {
        self.opened.is_some()
    }

    fn opened(&self) -> &OpenedHeader {
        self.opened
            .as_ref()
            .expect("objects are handed out with their header")
    }

    /// Returns the decoded header. Panics if the header was not read.
    pub fn header(&self) -> &ObjectHeader {
        &self.opened().header
    }

    /// Returns whether the object is encrypted with the current secret of this key.
    pub(crate) fn has_key(&self, key: &VolumeKey) -> bool {
        self.opened().key.expose() == key.expose()
    }

    /// Decrypts and decompresses a chunk.
    pub(super) fn open_chunk(&self, chunk: u32, cipher: Vec<u8>) -> Result<Vec<u8>, ChunkError> {
        let OpenedHeader { header, opener, .. } = self.opened();
        opener.open(
            chunk,
            header.entry(chunk),
            header.plain_bytes_of(chunk),
            cipher,
        )
    }

    /// Returns the state that recognises sequential reads of the object.
    pub(super) fn streak(&self) -> &Mutex<Streak> {
        &self.opened().streak
    }
}
