//! Brings written data to the leader: with its call if it is small, and otherwise as an upload that is pushed first.

use super::calls::failure;
use super::link::Link;
use super::space_waits::Waiter;
use super::write_buffer::LEADER_BATCH_BYTES;
use super::{Result, SharedMount};
use crate::protocol::{Answer, Request, ToLeader, WriteData};
use bytes::Bytes;
use std::sync::Arc;
use tokio::time::Instant;

/// The size of the messages of an upload.
const UPLOAD_PART_BYTES: usize = 64 << 10;

/// Data that the leader has staged. Dropping this tells the leader that no call needs the data any more.
struct Upload {
    link: Arc<Link>,
    number: u64,
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.link.send(ToLeader::Cancel(self.number));
    }
}

/// The data of some writes, one part after the other.
pub(super) struct Payload {
    data: Bytes,
    lengths: Vec<u32>,
    inline_bytes_max: usize,
    upload: Option<Upload>,
}

impl Payload {
    pub(super) const fn new(data: Bytes, lengths: Vec<u32>, inline_bytes_max: usize) -> Self {
        Self {
            data,
            lengths,
            inline_bytes_max,
            upload: None,
        }
    }

    /// Uploads large data on this link, unless that was done before. Returns `None` if the link has ended. This must
    /// not be cancelled while the link lasts, because the leader would add the parts so far to the next upload.
    pub(super) async fn on(
        &mut self,
        mount: &SharedMount,
        link: &Arc<Link>,
        waiter: Option<Waiter>,
    ) -> Result<Option<WriteData>> {
        let data = &self.data;
        // A mount that answers early is as quick as one that is not shared, so it does not wait for a push.
        if data.len() <= self.inline_bytes_max || link.answers_early {
            return Ok(Some(WriteData::Inline(data.clone())));
        }
        self.upload
            .take_if(|upload| !Arc::ptr_eq(&upload.link, link));
        let begun = Instant::now();
        while self.upload.is_none() {
            // The leader's large batches count twice, to keep the backlog short in front of other mounts' uploads.
            let counts_twice = link.stages_here() && data.len() >= LEADER_BATCH_BYTES;
            let _staging = link.staging.acquire_many(1 + u32::from(counts_twice)).await;
            let uploading = link.uploading.lock().await;
            for start in (0..data.len()).step_by(UPLOAD_PART_BYTES) {
                let part = data.slice(start..data.len().min(start + UPLOAD_PART_BYTES));
                mount.admit_upload(link, part.len()).await;
                if link.bulk.send(ToLeader::Upload(part)).await.is_err() {
                    return Ok(None);
                }
            }
            let mut request = link.begin(Request::Stage(self.lengths.clone())).await;
            drop(uploading);
            match request.reply().await.map(|reply| reply.answer) {
                None => return Ok(None),
                Some(Answer::Done(number)) => {
                    self.upload = Some(Upload {
                        link: Arc::clone(link),
                        number,
                    })
                }
                Some(answer) if mount.is_repeated(&answer, begun, waiter).await => {}
                Some(answer) => return Err(failure(&answer)),
            }
        }
        Ok(self
            .upload
            .as_ref()
            .map(|upload| WriteData::Staged(upload.number)))
    }
}

impl SharedMount {
    /// Keeps the upload limit. The leader's own data counts only when it is pushed.
    pub(super) async fn admit_upload(&self, link: &Link, bytes: usize) {
        if link.local.is_none() {
            self.host.admit_upload(bytes).await;
        }
    }
}
