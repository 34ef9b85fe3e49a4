//! Releases datafiles that the newest head does not need any more: first their records in metad, then the local copies.

use super::COMMIT_DEADLINE;
use super::committed_data::CommitListener;
use super::transfer::TransferContext;
use qsfs_proto::api::{MetadError, Mutation};
use qsfs_proto::client::RECORDS_MAX;
use qsfs_zstor::id::{DatafileId, Stream};
use std::ops::Range;
use std::time::Duration;

/// Number of meta datafiles that are listed in one request to metad.
const PAGE: u32 = 64;

/// Releases dead data datafiles, and the meta datafiles in a range that ends at a checkpoint. Returns whether it
/// succeeded.
pub(super) async fn release(
    context: &TransferContext,
    dead: Vec<DatafileId>,
    metas: Range<DatafileId>,
    listener: &dyn CommitListener,
) -> bool {
    let released = release_metas(context, metas).await;
    let released = match released {
        Ok(()) => release_all(context, &dead).await,
        Err(error) => Err(error),
    };
    match &released {
        Ok(()) => {
            listener.released(&dead);
            // Refresh the backends' free space, so that writers learn that this space will become free. A failure does
            // no harm, because the event loop refreshes too.
            let _ = context.backends.refresh(Duration::ZERO).await;
        }
        // The datafiles only waste space until the next seal lists them again.
        Err(error) => {
            tracing::warn!(
                datafiles = ?dead, %error,
                "dead datafiles cannot be released now; this is retried after the next seal"
            )
        }
    }
    released.is_ok()
}

/// Releases the meta datafiles that metad lists in the range. After a restore from a backup, that list may differ from
/// the local datafiles. Listing is not free: metad skips over the records of all data datafiles from the start of the
/// range.
async fn release_metas(
    context: &TransferContext,
    metas: Range<DatafileId>,
) -> Result<(), MetadError> {
    if metas.is_empty() {
        return Ok(());
    }
    let after = DatafileId(metas.start.0.saturating_sub(1));
    loop {
        let page = context
            .cluster
            .list_records(context.volume, Some(Stream::Meta), after, PAGE)
            .await?;
        let ids = page.iter().map(|record| record.datafile);
        let old: Vec<DatafileId> = ids.filter(|id| metas.contains(id)).collect();
        if old.is_empty() {
            return Ok(());
        }
        release_all(context, &old).await?;
    }
}

async fn release_all(
    context: &TransferContext,
    datafiles: &[DatafileId],
) -> Result<(), MetadError> {
    for part in datafiles.chunks(RECORDS_MAX) {
        let mutation = Mutation::ReleaseDatafiles {
            volume: context.volume,
            epoch: context.epoch.get(),
            datafiles: part.to_vec(),
        };
        context.cluster.mutate(mutation, COMMIT_DEADLINE).await?;
        for id in part {
            context.store.drop_local(*id);
        }
    }
    Ok(())
}
