//! Uploads datafiles, within a limit of memory.

use super::Copier;
use super::gaps::LostDatafiles;
use super::source::contents;
use crate::error::MirrorError;
use crate::format::object::MirroredDatafile;
use crate::target::PART_BYTES;
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};
use qsfs_proto::clock::millis;
use qsfs_zstor::id::Stream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// The number of small datafiles that are copied at the same time.
const TRANSFERS_MAX: usize = 8;
/// The memory of all transfers in KiB: one large datafile is read while another one is sent.
const MEMORY_KIB: usize = 2 * (PART_BYTES >> 10) as usize;
/// With more datafiles, their names take the memory of the second large transfer.
const MANY_DATAFILES: usize = 500_000;
/// A pass ends when so many datafiles in a row cannot be read, because the backends are probably out of reach.
const UNREADABLE_IN_A_ROW_MAX: u64 = 64;

/// How often a datafile is uploaded if it keeps changing in memory.
const ATTEMPTS_MAX: usize = 4;
/// How often the progress is noted while no datafile ends.
const PROGRESS_EVERY: Duration = Duration::from_millis(500);

/// What has become of the datafiles of one pass.
#[derive(Debug, Default)]
struct TransferOutcome {
    copied: Vec<MirroredDatafile>,
    /// The number of datafiles that the cluster no longer has.
    gone: u64,
    lost: LostDatafiles,
    /// Set if datafiles of the present cannot be read.
    unreadable: Option<MirrorError>,
}

impl TransferOutcome {
    fn note_unreadable(&mut self, error: MirrorError) {
        match &mut self.unreadable {
            Some(MirrorError::Unreadable { count, .. }) => *count += 1,
            first => *first = Some(error),
        }
    }
}

impl Copier {
    /// Uploads what the inventory has and the mirror lacks. Returns false if a datafile was deleted meanwhile.
    pub(super) async fn copy_missing(&mut self) -> Result<bool, MirrorError> {
        let all = &self.inventory.datafiles;
        let missing = all
            .iter()
            .copied()
            .flat_map(MirroredDatafile::copies)
            .filter(|datafile| !self.holdings.has(datafile));
        self.reporter.change(|report| {
            report.state_bytes = all
                .iter()
                .copied()
                .flat_map(MirroredDatafile::copies)
                .map(MirroredDatafile::bytes)
                .sum();
            report.left_bytes = missing.clone().map(MirroredDatafile::bytes).sum();
        });
        let mut outcome = TransferOutcome::default();
        // The newest datafiles come first, because they are the ones that a writer replaces soon.
        let ended = self.copy_all(&mut missing.rev(), &mut outcome).await;
        self.note_copied(outcome.copied);
        ended?;
        if let Some(error) = outcome.unreadable {
            return Err(error);
        }
        self.leave_out(outcome.lost).await?;
        Ok(outcome.gone == 0)
    }

    /// Uploads those of these objects that can be had.
    pub(super) async fn copy_available(
        &mut self,
        objects: Vec<MirroredDatafile>,
    ) -> Result<(), MirrorError> {
        let mut outcome = TransferOutcome::default();
        let ended = self.copy_all(&mut objects.into_iter(), &mut outcome).await;
        self.note_copied(outcome.copied);
        ended
    }

    fn note_copied(&mut self, copied: Vec<MirroredDatafile>) {
        for object in &copied {
            if object.is_spare() {
                self.summary.spare_bytes += object.bytes();
            } else {
                self.summary.copied_objects += 1;
                self.summary.copied_bytes += object.bytes();
            }
        }
        self.holdings.add(copied);
    }

    /// Fails only if the target or the metadata service does.
    async fn copy_all(
        &self,
        datafiles: &mut (dyn Iterator<Item = MirroredDatafile> + Send),
        outcome: &mut TransferOutcome,
    ) -> Result<(), MirrorError> {
        let memory = &Semaphore::new(match self.inventory.datafiles.len() > MANY_DATAFILES {
            true => MEMORY_KIB / 2,
            false => MEMORY_KIB,
        });
        let begun_bytes = &AtomicU64::new(0);
        let copy = |datafile: MirroredDatafile| {
            async move {
                let kib = u32::try_from(datafile.bytes().min(PART_BYTES) >> 10).unwrap_or(u32::MAX);
                let _reserved = memory.acquire_many(kib).await;
                begun_bytes.fetch_add(datafile.bytes(), Ordering::Relaxed);
                (datafile, self.copy(datafile).await)
            }
            .boxed()
        };
        let mut transfers = stream::iter(datafiles)
            .map(copy)
            .buffer_unordered(TRANSFERS_MAX)
            .boxed();
        let began = Instant::now();
        let left_before = self.reporter.current().left_bytes;
        let sent_before = self.mirror.uplink.sent_bytes();
        let mut copied_bytes = 0;
        // The bytes of the datafiles whose transfers have ended, and of those among them that need no further attempt.
        let mut ended_bytes = 0;
        let mut done_bytes = 0;
        let mut unreadable_in_a_row = 0;
        loop {
            // Repeated requests count as sent too, so the open transfers get no more than nearly all of their size.
            let open_bytes = begun_bytes.load(Ordering::Relaxed) - ended_bytes;
            let sent_bytes = self.mirror.uplink.sent_bytes() - sent_before;
            let partial_bytes = sent_bytes
                .saturating_sub(copied_bytes)
                .min(open_bytes.saturating_sub(1));
            self.reporter.change(|report| {
                report.left_bytes = left_before.saturating_sub(done_bytes + partial_bytes);
                report.bytes_per_s = (copied_bytes + partial_bytes).saturating_mul(1_000)
                    / millis(began.elapsed()).max(1);
            });
            let Ok(next) = timeout(PROGRESS_EVERY, transfers.next()).await else {
                continue;
            };
            let Some((datafile, copied)) = next else {
                break;
            };
            ended_bytes += datafile.bytes();
            let mut stored_bytes = 0;
            match copied {
                Ok(true) => {
                    outcome.copied.push(datafile);
                    stored_bytes = datafile.bytes();
                    unreadable_in_a_row = 0;
                }
                Ok(false) => outcome.gone += 1,
                Err(MirrorError::Lost { offset, .. }) if datafile.stream() == Stream::Data => {
                    outcome.lost.insert(datafile, offset);
                    continue;
                }
                Err(error @ (MirrorError::Unreadable { .. } | MirrorError::Lost { .. })) => {
                    outcome.note_unreadable(error);
                    unreadable_in_a_row += 1;
                    if unreadable_in_a_row >= UNREADABLE_IN_A_ROW_MAX {
                        break;
                    }
                    continue;
                }
                Err(error) => return Err(error),
            }
            copied_bytes += stored_bytes;
            done_bytes += datafile.bytes();
            self.reporter.change(|report| {
                report.stored_bytes += stored_bytes;
                if self.left_out.is_empty() {
                    report.problem.clear();
                }
            });
        }
        self.source.disconnect().await;
        Ok(())
    }

    /// Uploads one datafile. Returns false if the cluster no longer has it.
    async fn copy(&self, datafile: MirroredDatafile) -> Result<bool, MirrorError> {
        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            match self.copy_from_any(datafile).await {
                Err(error @ MirrorError::ChangedInMemory(_)) => {
                    tracing::error!("{error}");
                    if attempts.next().is_none() {
                        // The next run would take the file for a good one.
                        self.mark_damaged(datafile).await?;
                        return Err(error);
                    }
                }
                copied => return copied,
            }
        }
    }

    async fn copy_from_any(&self, datafile: MirroredDatafile) -> Result<bool, MirrorError> {
        let copied = self.copy_from_cluster(datafile).await;
        let is_unavailable = matches!(
            copied,
            Ok(false) | Err(MirrorError::Unreadable { .. } | MirrorError::Lost { .. })
        );
        if is_unavailable && self.copy_from_twin(datafile).await? {
            return Ok(true);
        }
        copied
    }

    pub(super) async fn copy_from_cluster(
        &self,
        datafile: MirroredDatafile,
    ) -> Result<bool, MirrorError> {
        let lost = || MirrorError::Lost {
            datafile: datafile.id,
            offset: 0,
        };
        let mut avoided = Vec::new();
        // The shards that have differed from their record once. The memory of this machine may be the cause.
        let mut doubted = Vec::new();
        let mut failed = None;
        loop {
            let Some((record, is_released)) = self.source.record(datafile).await? else {
                return Ok(false);
            };
            let clients = self.source.clients(failed.as_ref()).await?;
            if clients.lacks_backends(datafile, &record) {
                return if is_released { Ok(false) } else { Err(lost()) };
            }
            // Every round tries a lost datafile again, which should cost one piece as long as that piece is lost.
            if let Some(&offset) = self.left_out.get(&datafile).filter(|_| !is_released)
                && let Err(error @ MirrorError::Lost { .. }) =
                    clients.read(&record, offset..offset + 1, &avoided).await
            {
                return Err(error);
            }
            let former =
                (datafile.is_partial() && self.holdings.has(&datafile)).then_some(&self.mirror);
            let file = contents(&clients, (datafile, former), &record, &avoided)?;
            let error = match self.mirror.put_object(datafile, file).await {
                Ok(()) => {
                    if doubted.iter().any(|shard| !avoided.contains(shard)) {
                        tracing::error!("{}", MirrorError::ChangedInMemory(datafile.path()));
                    }
                    return Ok(true);
                }
                Err(MirrorError::WrongShard(shard)) if !doubted.contains(&shard) => {
                    doubted.push(shard);
                    continue;
                }
                Err(MirrorError::WrongShard(shard)) if !avoided.contains(&shard) => {
                    tracing::warn!(%datafile, shard, "a backend has returned a shard that differs from its record");
                    avoided.push(shard);
                    continue;
                }
                Err(MirrorError::WrongShard(_)) => lost(),
                Err(error @ (MirrorError::Unreadable { .. } | MirrorError::Lost { .. })) => error,
                Err(error) => return Err(error),
            };
            if is_released {
                return Ok(false);
            }
            // The shards may have moved, or a backend may have returned since it failed.
            if failed.replace(clients).is_some() {
                return Err(error);
            }
        }
    }
}
