//! Opens the stored checkpoint and its journals now and then, and replaces them if another machine could not use them.
//!
//! A writer goes on from its own namespace, and scrubs compare shards only with their hashes. So damage that has got
//! its hashes would otherwise show only when the writer is lost.

use super::maintenance::RestingBackends;
use super::mount::Mount;
use crate::cluster::records_after;
use crate::fetch::{FetchError, Fetcher};
use crate::push::transfer::TransferContext;
use crate::recover::download::pushed_meta;
use crate::store::LocalStore;
use crate::store::append::{KIND_CHECKPOINT_ROWS, meta_header};
use crate::store::layout::Stage;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::datafile::{Datafile, DatafileError, FrameView};
use qsfs_disk::media::OpenMode;
use qsfs_fs::namespace::LoadCheck;
use qsfs_proto::clock::now_ms;
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{Instant, sleep};

/// A mount that is used only for a moment does not check.
const FIRST_AFTER: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_secs(64);
const RETRY_AFTER: Duration = Duration::from_secs(6 * 3_600);
const PAUSE_MIN: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The most that the checks download on average. That is 1.2 GB in a week.
const BYTES_PER_S: u64 = 2_000;
const READ_BYTES: usize = 1 << 20;

/// Whether a check of so many bytes is due. A time in the future is that of a wrong clock, and delays nothing for long.
fn is_due(checked_s: u64, now_s: u64, bytes: u64) -> bool {
    now_s.abs_diff(checked_s) >= PAUSE_MIN.as_secs().max(bytes / BYTES_PER_S)
}

/// Runs until the future is dropped.
pub(super) async fn run(context: TransferContext, mount: Arc<Mount>, fetcher: Arc<Fetcher>) {
    sleep(FIRST_AFTER).await;
    let path = mount.store.dir().root().join("names-checked");
    let noted = block_in_place(|| std::fs::read_to_string(&path)).unwrap_or_default();
    let mut checked_s = noted.trim().parse().unwrap_or(0);
    let mut resting = RestingBackends::new(Instant::now());
    loop {
        next_tick(LOOK_EVERY).await;
        let resting_count = *context.backends.resting.lock();
        let may_wake_disks = resting
            .step(resting_count, false, Instant::now())
            .may_compact;
        let now_s = now_ms() / 1_000;
        if !may_wake_disks || !is_due(checked_s, now_s, 0) {
            continue;
        }
        let journals = mount.store.catalog().at(Stream::Meta, Stage::Pushed);
        if !is_due(
            checked_s,
            now_s,
            journals.iter().map(|file| file.bytes).sum(),
        ) {
            continue;
        }
        // The beginning is noted, so that a machine that runs only for short times does not download all at each start.
        let line = format!("{now_s}\n");
        if let Err(error) =
            block_in_place(|| atomic_file::replace(&path, line.as_bytes(), FileMode::Umask))
        {
            tracing::debug!(%error, "cannot note the check of the stored names");
        }
        match check(&context, &mount, &fetcher).await {
            Ok(()) => checked_s = now_s,
            Err(error) => {
                tracing::info!(%error, "cannot check the stored names now; this is tried again");
                sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// Checks the meta datafiles that a new mount needs, and has a checkpoint taken if one of them is of no use.
pub(super) async fn check(
    context: &TransferContext,
    mount: &Arc<Mount>,
    fetcher: &Arc<Fetcher>,
) -> Result<(), FetchError> {
    let Some(pusher) = mount.pusher() else {
        return Ok(());
    };
    let after = DatafileId(pusher.status().head.recover_from.0.saturating_sub(1));
    let cluster = context.cluster.as_ref();
    for record in records_after(cluster, context.volume, Some(Stream::Meta), after).await? {
        let datafile = record.datafile;
        if !is_usable(&mount.store, fetcher, record).await? {
            tracing::error!(
                %datafile,
                "a journal or checkpoint was already damaged when it was pushed, or its local copy is, and a new \
                 checkpoint replaces it; check this disk, and test the memory of the machines that have written this \
                 volume"
            );
            mount.replace_by_checkpoint(datafile);
            break;
        }
    }
    Ok(())
}

async fn is_usable(
    store: &Arc<LocalStore>,
    fetcher: &Arc<Fetcher>,
    record: EncodingRecord,
) -> Result<bool, FetchError> {
    let datafile = record.datafile;
    let stored = match fetcher.checksum_of_stored(record).await {
        Err(FetchError::Header(_) | FetchError::Chunk(_)) => return Ok(false),
        stored => stored?,
    };
    let store = Arc::clone(store);
    let local = spawn_blocking(move || checksum_if_it_loads(&store, datafile)).await;
    // Without a local copy, for example because a checkpoint has replaced it meanwhile, the decryption must do.
    Ok(match local {
        Ok(Ok(local)) => local == Some(stored),
        Ok(Err(_)) | Err(_) => true,
    })
}

/// Returns the checksum of the local copy of a meta datafile, or `None` if a mount would refuse that copy. Blocking.
fn checksum_if_it_loads(store: &LocalStore, id: DatafileId) -> Result<Option<u32>, DatafileError> {
    let path = store.dir().datafile(pushed_meta(id));
    let mut load = LoadCheck::default();
    let mut visit = |frame: FrameView<'_>| {
        if frame.kind == KIND_CHECKPOINT_ROWS {
            load.rows(frame.payload);
        }
    };
    let (_, scan) = Datafile::inspect(store.media(), &path, meta_header(id), &mut visit)?;
    let checksum = || {
        let file = store.media().open(&path, OpenMode::Read)?;
        let (mut sum, mut offset) = (crc32fast::Hasher::new(), 0);
        let mut buffer = vec![0; READ_BYTES];
        while let bytes @ 1.. = file.read_at(&mut buffer, offset)? {
            sum.update(&buffer[..bytes]);
            offset += bytes as u64;
        }
        Ok::<_, std::io::Error>(sum.finalize())
    };
    let loads = load.has_passed() && scan.damaged.is_empty() && scan.torn_bytes_cut == 0;
    Ok(checksum().ok().filter(|_| loads))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_due_weekly_unless_the_names_are_large() {
        let day_s = 24 * 3_600;
        let due_after_days =
            |bytes| (0..100).find(|days| is_due(day_s, day_s + days * day_s, bytes));
        assert_eq!([1 << 20, 3 << 30].map(due_after_days), [Some(7), Some(19)]);
        assert!(is_due(400 * day_s, day_s, 0));
    }
}
