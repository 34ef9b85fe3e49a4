//! Receives the body of an upload.

use super::contents::{NewContents, ObjectFile};
use super::{ObjectPlace, ObjectStore};
use crate::checksum::ChecksumKind;
use crate::error::changed_meanwhile;
use crate::metadata::ObjectMetadata;
use crate::request::VerifiedRequest;
use crate::request_body::BodyReader;
use qsfs_shared::WRITE_BYTES_MAX;
use qsfs_shared::internal::VolumeCalls;
use s3s::S3Result;
use std::sync::Arc;

/// The chunks of a large upload are joined to writes of up to this size.
const JOINED_BYTES: u32 = 1 << 20;

impl<V: VolumeCalls> ObjectStore<V> {
    /// Writes a body to a file. Each write costs a journal record, so chunks are joined while there is memory for that.
    async fn write_body(&self, body: &mut BodyReader, file: &ObjectFile<V>) -> S3Result {
        let room = self.spare_room(JOINED_BYTES);
        let limit = room.as_ref().map_or(0, |room| room.num_permits());
        let mut joined = Vec::with_capacity(limit);
        while let Some(chunk) = body.next().await? {
            qsfs_metrics::transferred("s3", "write", chunk.len());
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

    /// Receives the body of a request for a place in a bucket. Returns the bytes with their size, ETag and checksum of
    /// this kind.
    pub(crate) async fn receive(
        &self,
        place: &ObjectPlace,
        request: &VerifiedRequest,
        kind: Option<ChecksumKind>,
    ) -> S3Result<(NewContents<V>, ObjectMetadata)> {
        let body = request.take_body();
        let small = u32::try_from(*body.lengths.end())
            .ok()
            .filter(|bytes| *bytes as usize <= WRITE_BYTES_MAX);
        let room =
            small.and_then(|bytes| Arc::clone(&self.room).try_acquire_many_owned(bytes).ok());
        let mut body = body.reader(kind);
        let contents = if let Some(room) = room {
            let data = body.collect(room.num_permits()).await?;
            qsfs_metrics::transferred("s3", "write", data.len());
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
        let metadata = body.verify(&request.headers)?;
        self.check_quota(place.root.ino, &contents).await?;
        Ok((contents, metadata))
    }
}
