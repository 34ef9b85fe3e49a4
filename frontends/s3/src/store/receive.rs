//! Receives the body of an upload, and verifies its length and its checksums.

use super::contents::{NewContents, ObjectFile};
use super::{COLLECTED_BYTES_MAX, ObjectPlace, ObjectStore};
use crate::checksum::{ChecksumKind, ObjectChecksum, RunningChecksum};
use crate::error::{changed_meanwhile, custom};
use crate::metadata::{ObjectMetadata, header};
use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use futures::TryStreamExt;
use http::{HeaderMap, StatusCode};
use qsfs_shared::WRITE_BYTES_MAX;
use qsfs_shared::internal::VolumeCalls;
use s3s::crypto::{Checksum, Md5};
use s3s::dto::StreamingBlob;
use s3s::{Body, S3Error, S3Request, S3Result, StdError, TrailingHeaders, s3_error};
use std::sync::Arc;

/// The chunks of a large upload are joined to writes of up to this size.
const JOINED_BYTES: u32 = 1 << 20;

/// The body of an upload, with what is known of the bytes so far.
struct UploadBody {
    chunks: StreamingBlob,
    announced_bytes: Option<u64>,
    bytes: u64,
    announced_md5: Option<Vec<u8>>,
    md5: Md5,
    checksum: Option<(ChecksumKind, Box<dyn RunningChecksum>)>,
}

/// s3s does not export the types of these errors, so only their texts tell them apart.
fn body_error(error: StdError) -> S3Error {
    match error.to_string() {
        text if text.ends_with("Sha256Mismatch") => custom(
            StatusCode::BAD_REQUEST,
            "XAmzContentSHA256Mismatch",
            "The body does not have the signed SHA-256.",
        ),
        text if text.ends_with("SignatureMismatch") => {
            s3_error!(SignatureDoesNotMatch, "A chunk has a wrong signature.")
        }
        text => s3_error!(
            IncompleteBody,
            "The body of the request cannot be read: {}",
            text
        ),
    }
}

impl UploadBody {
    fn new(
        body: Option<StreamingBlob>,
        headers: &HeaderMap,
        kind: Option<ChecksumKind>,
    ) -> S3Result<Self> {
        let length =
            header(headers, "x-amz-decoded-content-length").or(header(headers, "content-length"));
        let announced_md5 = headers.get("content-md5").map(|value| {
            let md5 = BASE64
                .decode(value.as_bytes())
                .ok()
                .filter(|md5| md5.len() == 16);
            md5.ok_or_else(|| s3_error!(InvalidDigest, "Content-MD5 must be 16 bytes in base64."))
        });
        Ok(Self {
            chunks: body.unwrap_or_else(|| Body::empty().into()),
            announced_bytes: length.and_then(|length| length.parse().ok()),
            bytes: 0,
            announced_md5: announced_md5.transpose()?,
            md5: Md5::new(),
            checksum: kind.map(|kind| (kind, kind.begin())),
        })
    }

    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        let chunk = self.chunks.try_next().await.map_err(body_error)?;
        let data = chunk.as_deref().unwrap_or_default();
        self.bytes += data.len() as u64;
        if self
            .announced_bytes
            .is_some_and(|bytes| self.bytes > bytes || (chunk.is_none() && self.bytes < bytes))
        {
            return Err(s3_error!(
                IncompleteBody,
                "The body does not have the announced length."
            ));
        }
        qsfs_metrics::transferred("s3", "write", data.len());
        self.md5.update(data);
        if let Some((_, running)) = &mut self.checksum {
            running.add(data);
        }
        Ok(chunk)
    }

    fn verify(self, headers: &HeaderMap, trailers: &HeaderMap) -> S3Result<ObjectMetadata> {
        let md5 = self.md5.finalize();
        if self.announced_md5.is_some_and(|announced| announced != md5) {
            return Err(s3_error!(
                BadDigest,
                "The Content-MD5 of the request does not match the data."
            ));
        }
        let checksum = self.checksum.map(|(kind, running)| ObjectChecksum {
            kind,
            value: running.into_base64(),
        });
        if let Some(checksum) = &checksum {
            checksum.verify(headers)?;
            if !checksum.verify(trailers)? && headers.contains_key("x-amz-trailer") {
                return Err(s3_error!(
                    IncompleteBody,
                    "The announced trailer with the checksum is missing."
                ));
            }
        }
        Ok(ObjectMetadata {
            size: self.bytes,
            etag: HEXLOWER.encode(&md5),
            checksum,
            ..ObjectMetadata::default()
        })
    }
}

impl<V: VolumeCalls> ObjectStore<V> {
    /// Writes a body to a file. Each write costs a journal record, so chunks are joined while there is memory for that.
    async fn write_body(&self, body: &mut UploadBody, file: &ObjectFile<V>) -> S3Result {
        // Half of the room is left to small objects, which gain more from it.
        let is_plenty = self.room.available_permits() > COLLECTED_BYTES_MAX / 2;
        let room = is_plenty
            .then(|| self.room.try_acquire_many(JOINED_BYTES).ok())
            .flatten();
        let limit = room.as_ref().map_or(0, |room| room.num_permits());
        let mut joined = Vec::with_capacity(limit);
        while let Some(chunk) = body.next().await? {
            let offset = body.bytes - chunk.len() as u64;
            if joined.len() + chunk.len() > limit {
                file.write(offset - joined.len() as u64, &joined).await?;
                joined.clear();
            }
            match chunk.len() > limit {
                true => file.write(offset, &chunk).await?,
                false => joined.extend_from_slice(&chunk),
            }
        }
        file.write(body.bytes - joined.len() as u64, &joined).await
    }

    /// Receives the body of a request for a place. Returns the bytes with their size, ETag and checksum of this kind.
    pub(crate) async fn receive<T: Sync>(
        &self,
        place: &ObjectPlace,
        body: Option<StreamingBlob>,
        request: &S3Request<T>,
        kind: Option<ChecksumKind>,
    ) -> S3Result<(NewContents<V>, ObjectMetadata)> {
        let mut body = UploadBody::new(body, &request.headers, kind)?;
        let small = body
            .announced_bytes
            .filter(|bytes| *bytes <= WRITE_BYTES_MAX as u64);
        let room = small.and_then(|bytes| {
            Arc::clone(&self.room)
                .try_acquire_many_owned(bytes.try_into().ok()?)
                .ok()
        });
        let contents = if let Some(room) = room {
            let mut data = Vec::with_capacity(room.num_permits());
            while let Some(chunk) = body.next().await? {
                data.extend_from_slice(&chunk);
            }
            NewContents::Collected {
                data: data.into(),
                _room: room,
            }
        } else {
            let file = self.create_unnamed(place).await?;
            self.write_body(&mut body, &file).await?;
            // The leader begins to free the file if this gateway is cut off for long.
            if file.flush().await?.allocated != body.bytes {
                return Err(changed_meanwhile());
            }
            NewContents::Unnamed(file)
        };
        let trailers = request
            .trailing_headers
            .as_ref()
            .and_then(TrailingHeaders::take);
        Ok((
            contents,
            body.verify(&request.headers, &trailers.unwrap_or_default())?,
        ))
    }
}
