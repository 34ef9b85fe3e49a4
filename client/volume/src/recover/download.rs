//! Fetches a journal or a checkpoint into the state directory.
//!
//! A checkpoint can have gigabytes. So the bytes go to a `.part` file, with which a later attempt continues. That file
//! needs no sync, because every frame in it has a checksum.

use super::replay::number;
use super::{CopyCheck, state_file, verify_pushed};
use crate::error::MountError;
use crate::fetch::{FetchError, Fetcher};
use crate::store::append::{KIND_CHECKPOINT_BEGIN, meta_header};
use crate::store::layout::{DatafileName, PART_SUFFIX, Stage, StateDir};
use qsfs_disk::datafile::Datafile;
use qsfs_disk::media::{Media, MediaFile, OpenMode};
use qsfs_link::Class;
use qsfs_proto::api::Volume;
use qsfs_proto::units;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};

/// Bytes that are fetched at once.
const FETCH_BYTES: u32 = 4 << 20;
/// The header of a datafile and the first frame of a checkpoint are within this many bytes.
const BEGINNING_BYTES: u64 = 4_096;
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// The name of a committed meta datafile.
pub(crate) const fn pushed_meta(id: DatafileId) -> DatafileName {
    DatafileName {
        id,
        stream: Stream::Meta,
        stage: Stage::Pushed,
    }
}

/// Removes the parts of meta datafiles that a checkpoint has replaced. A failure only wastes space until the next call.
pub(crate) fn remove_parts_before(media: &Arc<dyn Media>, dir: &StateDir, checkpoint: DatafileId) {
    let names = media.list(&dir.datafiles()).unwrap_or_default();
    let parts = names
        .iter()
        .filter_map(|name| DatafileName::parse(name.strip_suffix(PART_SUFFIX)?));
    for part in parts.filter(|part| part.id < checkpoint) {
        let _ = media.remove(&dir.part(part.id));
    }
}

/// Does long work on the disk. Unlike a separate thread, it cannot go on after its caller was cancelled.
fn on_disk<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// A meta datafile of which the first `fetched_bytes` are in the state directory.
pub(crate) struct MetaDownload<'a> {
    dir: &'a StateDir,
    media: &'a Arc<dyn Media>,
    fetcher: &'a Arc<Fetcher>,
    id: DatafileId,
    part: Box<dyn MediaFile>,
    fetched_bytes: u64,
    all_bytes: u64,
}

impl<'a> MetaDownload<'a> {
    pub(crate) async fn begin(
        dir: &'a StateDir,
        media: &'a Arc<dyn Media>,
        fetcher: &'a Arc<Fetcher>,
        volume: &Volume,
        record: EncodingRecord,
    ) -> Result<Self, MountError> {
        let id = record.datafile;
        let all_bytes = record.plain_bytes;
        fetcher
            .load_object_of(record)
            .await
            .map_err(|error| match error {
                FetchError::Header(reason) => MountError::WrongKey {
                    volume: volume.name.to_string(),
                    reason: reason.to_string(),
                },
                reason => MountError::Fetch {
                    datafile: id.0,
                    reason,
                },
            })?;
        let path = dir.part(id);
        let open = || -> std::io::Result<_> {
            if !media.exists(&path) {
                return Ok((media.open(&path, OpenMode::CreateNew)?, 0));
            }
            let scan = on_disk(|| Datafile::inspect(media, &path, meta_header(id), &mut |_| {}));
            let intact_bytes = scan.map_or(0, |(_, scan)| {
                scan.damaged
                    .first()
                    .map_or(scan.length, |damage| damage.offset)
            });
            let part = media.open(&path, OpenMode::ReadWrite)?;
            let fetched_bytes = intact_bytes.min(all_bytes);
            part.truncate(fetched_bytes)?;
            Ok((part, fetched_bytes))
        };
        let (part, fetched_bytes) = open().map_err(|source| state_file("open", &path, &source))?;
        Ok(Self {
            dir,
            media,
            fetcher,
            id,
            part,
            fetched_bytes,
            all_bytes,
        })
    }

    fn failed(&self, step: &'static str) -> impl Fn(std::io::Error) -> MountError + use<> {
        let path = self.dir.part(self.id);
        move |source| state_file(step, &path, &source)
    }

    /// Fetches just enough to return the sequence number of a checkpoint, or `None` for a journal. The part is durable
    /// afterwards, and shows that this state directory has seen the datafile.
    pub(crate) async fn checkpoint_sequence(&mut self) -> Result<Option<u64>, MountError> {
        self.fetch_until(BEGINNING_BYTES.min(self.all_bytes), Class::Read)
            .await?;
        let mut sequence = None;
        on_disk(|| {
            self.media
                .sync_dir(&self.dir.datafiles())
                .map_err(self.failed("sync the directory of"))?;
            // Damage shows again when the whole datafile is verified.
            let _ = Datafile::inspect(
                self.media,
                &self.dir.part(self.id),
                meta_header(self.id),
                &mut |frame| {
                    if frame.kind == KIND_CHECKPOINT_BEGIN {
                        sequence = number(frame.payload).ok();
                    }
                },
            );
            Ok(sequence)
        })
    }

    async fn fetch_until(&mut self, end: u64, class: Class) -> Result<(), MountError> {
        let mut reported = Instant::now();
        while self.fetched_bytes < end {
            let at = self.fetched_bytes;
            // Whole multiples keep the reads of a resumed download aligned with the chunks.
            let bytes = (end - at).min(u64::from(FETCH_BYTES) - at % u64::from(FETCH_BYTES));
            let bytes = u32::try_from(bytes).unwrap_or(FETCH_BYTES);
            let data = self.fetcher.read_as(class, self.id, at, bytes).await?;
            self.part
                .write_all_at(&data, at)
                .map_err(self.failed("write"))?;
            self.fetched_bytes += data.len() as u64;
            if reported.elapsed() >= PROGRESS_EVERY {
                reported = Instant::now();
                tracing::info!(
                    datafile = %self.id,
                    "fetching the names and attributes of the files: {} of {}",
                    units::bytes(self.fetched_bytes),
                    units::bytes(self.all_bytes)
                );
                qsfs_proto::process::notify_progress();
            }
        }
        Ok(())
    }

    /// Fetches the rest, verifies the datafile, and gives it its name.
    pub(crate) async fn finish(mut self, class: Class) -> Result<(), MountError> {
        self.fetch_until(self.all_bytes, class).await?;
        let path = self.dir.part(self.id);
        on_disk(|| {
            self.part.sync_data().map_err(self.failed("sync"))?;
            let pushed = (self.id, self.all_bytes);
            if let Err(reason) = verify_pushed(self.media, &path, pushed, CopyCheck::Frames) {
                // If the local disk is the cause, the next attempt succeeds.
                let _ = self.media.remove(&path);
                return Err(MountError::Meta {
                    datafile: self.id.0,
                    reason: format!("it was already damaged when it was pushed: {reason}"),
                });
            }
            let renamed = self
                .media
                .rename(&path, &self.dir.datafile(pushed_meta(self.id)));
            renamed.map_err(self.failed("rename"))
        })
    }
}
