//! Brings a whole volume back from a state of its mirror.
//!
//! Each object is gathered and authenticated as for a repair, and is then stored as it is. So the names of the objects
//! stay, and the copier finds that the mirror has them all. The journals come first, because no file can be had
//! without them. They are not replayed, so the memory depends only on the number of datafiles.

use super::object::{WantedObject, gather};
use super::{OutsideCopies, RestoreError};
use crate::disks::mirror::listed::ListedState;
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};
use qsfs_mirror::internal::{MirrorError, MirroredDatafile};
use qsfs_proto::api::Head;
use qsfs_volume::cluster::Cluster;
use qsfs_volume::internal::{VolumeImport, is_unique};
use qsfs_volume::push::spool::MEMORY_BYTES_MAX;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The number of small datafiles that are copied at the same time.
const TRANSFERS_MAX: usize = 32;
/// The memory of all transfers in KiB: one large datafile is downloaded while another one is stored.
const MEMORY_KIB: usize = 2 * (MEMORY_BYTES_MAX >> 10) as usize;
/// Stored datafiles are committed when they reach one of these limits. An interruption repeats no more than that.
const COMMIT_RECORDS: usize = 256;
const COMMIT_BYTES: u64 = 4 << 20;
const COMMIT_EVERY: Duration = Duration::from_secs(2);

/// How often an object is read from the mirror if it keeps changing in memory.
const ATTEMPTS_MAX: usize = 4;

/// What one run has done.
#[derive(Debug, Default)]
pub struct RecoveredDatafiles {
    /// The number of datafiles that this run has stored.
    pub count: u64,
    /// The size of their objects.
    pub bytes: u64,
    /// The number of datafiles with file contents that no mirror has whole.
    pub lost: u64,
}

/// The datafiles of a state that the cluster still lacks.
pub struct MissingDatafiles {
    /// The journals, and then the datafiles with file contents.
    names: Vec<MirroredDatafile>,
    /// Those that an earlier run has stored for another state.
    unwanted: Vec<DatafileId>,
    /// The head of the state.
    pub head: Head,
}

impl MissingDatafiles {
    /// Compares a state with the records that an earlier run has committed. `cluster` is `None` if there was none.
    pub async fn of(
        state: ListedState,
        cluster: Option<&dyn Cluster>,
    ) -> Result<Self, RestoreError> {
        let mut names = state.datafiles;
        let mut is_stored = vec![false; names.len()];
        let mut unwanted = Vec::new();
        let mut after = DatafileId(0);
        while let Some(cluster) = cluster {
            let page = cluster
                .list_records(state.volume, None, after, super::RECORDS_PER_PAGE)
                .await?;
            let Some(last) = page.last() else { break };
            after = last.datafile;
            for record in &page {
                let found = names
                    .binary_search_by_key(&record.datafile, |name| name.id)
                    .ok();
                match found.filter(|at| is_same(names[*at], record)) {
                    Some(at) => is_stored[at] = true,
                    // A lost list may have named it, and the mirror may have lost it since. The first writer releases
                    // it if no file uses it.
                    None if state.is_doubtful
                        && found.is_none()
                        && record.stream == Stream::Data => {}
                    None => unwanted.push(record.datafile),
                }
            }
        }
        let mut is_stored = is_stored.into_iter();
        names.retain(|_| is_stored.next() == Some(false));
        names.sort_unstable_by_key(|name| (name.stream() == Stream::Data, name.id));
        Ok(Self {
            names,
            unwanted,
            head: state.head,
        })
    }

    /// Returns the size of their objects.
    pub fn bytes(&self) -> u64 {
        self.names.iter().map(|name| name.bytes()).sum()
    }

    /// Whether an earlier run has stored datafiles that this state lacks.
    pub const fn has_unwanted(&self) -> bool {
        !self.unwanted.is_empty()
    }

    /// Releases those datafiles. This must come before [`Self::store`].
    pub async fn release_unwanted(&self, import: &VolumeImport) -> Result<(), RestoreError> {
        for datafiles in self.unwanted.chunks(COMMIT_RECORDS) {
            import.release(datafiles.to_vec()).await?;
        }
        Ok(())
    }

    /// Stores all that the mirrors have whole. `progress` gets the size of each datafile that is done.
    pub async fn store(
        &self,
        import: &VolumeImport,
        copies: &OutsideCopies<'_>,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<RecoveredDatafiles, RestoreError> {
        let memory = &Semaphore::new(MEMORY_KIB);
        let copy = |name: MirroredDatafile| {
            async move {
                let kib =
                    u32::try_from(name.bytes().min(MEMORY_BYTES_MAX) >> 10).unwrap_or(u32::MAX);
                let _reserved = memory.acquire_many(kib).await;
                (name, copy(name, import, copies).await)
            }
            .boxed_local()
        };
        let mut transfers = stream::iter(self.names.iter().copied())
            .map(copy)
            .buffer_unordered(TRANSFERS_MAX);
        let mut done = RecoveredDatafiles::default();
        let mut waiting: Vec<EncodingRecord> = Vec::new();
        let mut committed_at = Instant::now();
        let mut outcome = Ok(());
        while outcome.is_ok()
            && let Some((name, copied)) = transfers.next().await
        {
            match copied {
                Ok(record) => {
                    done.count += 1;
                    done.bytes += name.bytes();
                    waiting.push(record);
                }
                Err(error) if !is_loss(&error) => outcome = Err(error),
                Err(_) if name.stream() == Stream::Meta => {
                    outcome = Err(RestoreError::NoJournal(name.id))
                }
                Err(error) => {
                    tracing::debug!(%name, %error, "no mirror has this datafile whole");
                    done.lost += 1;
                }
            }
            progress(name.bytes());
            if waiting.len() >= COMMIT_RECORDS
                || waiting
                    .iter()
                    .map(|record| record.object_bytes)
                    .sum::<u64>()
                    >= COMMIT_BYTES
                || (committed_at.elapsed() >= COMMIT_EVERY && !waiting.is_empty())
            {
                import.commit(std::mem::take(&mut waiting), None).await?;
                committed_at = Instant::now();
            }
        }
        let committed = import.commit(waiting, None).await;
        outcome.and(committed.map_err(Into::into)).map(|()| done)
    }
}

/// Whether a record has the contents of this datafile. A later writer may have stored these again.
fn is_same(name: MirroredDatafile, record: &EncodingRecord) -> bool {
    record.stream == name.stream()
        && (record.epoch == name.epoch || (record.stream == Stream::Data && is_unique(name.id)))
}

/// Whether the error concerns one datafile, while the mirrors and the cluster work.
const fn is_loss(error: &RestoreError) -> bool {
    matches!(
        error,
        RestoreError::NoCopy
            | RestoreError::NoChunk
            | RestoreError::Mirror(MirrorError::Withheld(_))
    )
}

async fn copy(
    name: MirroredDatafile,
    import: &VolumeImport,
    copies: &OutsideCopies<'_>,
) -> Result<EncodingRecord, RestoreError> {
    let mut attempts = 1..ATTEMPTS_MAX;
    loop {
        let object = gather(copies, WantedObject::Named(name))
            .await?
            .swap_remove(0);
        let (header, spool) = object.into_whole()?;
        match import.store(&header, spool).await {
            Err(error) if error.is_memory_error() && attempts.next().is_some() => {}
            stored => return Ok(stored?),
        }
    }
}
