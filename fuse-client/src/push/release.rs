//! Releases datafiles that the newest head does not need any more: first their records in metad, then the local copies.

use super::COMMIT_DEADLINE;
use super::committed_data::CommittedData;
use super::transfer::TransferContext;
use qsfs_proto::api::{MetadError, Mutation};
use qsfs_proto::client::RECORDS_MAX;
use qsfs_zstor::id::{DatafileId, Stream};
use std::time::Duration;

/// Meta datafiles listed at once.
const PAGE: u32 = 64;

/// Releases dead data datafiles, and meta datafiles older than the checkpoint `meta_before`.
pub(super) async fn release(
    context: &TransferContext,
    dead: Vec<DatafileId>,
    meta_before: DatafileId,
    committed: &CommittedData,
) {
    let released = release_metas(context, meta_before).await;
    let released = match released {
        Ok(()) => release_all(context, &dead).await,
        Err(error) => Err(error),
    };
    match released {
        Ok(()) => {
            committed.release(&dead);
            // So that this space is known to return. A failure does no harm: the event loop refreshes it as well.
            let _ = context.backends.refresh(Duration::ZERO).await;
        }
        // They only take space until then: the next seal lists them again.
        Err(error) => {
            tracing::warn!(datafiles = ?dead, %error, "dead datafiles cannot be released now; this is retried after the next seal")
        }
    }
}

/// Releases those that metad lists, not those that are local: after it was restored from a backup it may list others.
async fn release_metas(
    context: &TransferContext,
    meta_before: DatafileId,
) -> Result<(), MetadError> {
    loop {
        let page = context
            .cluster
            .list_records(context.volume, Some(Stream::Meta), DatafileId(0), PAGE)
            .await?;
        let ids = page.iter().map(|record| record.datafile);
        let old: Vec<DatafileId> = ids.filter(|id| *id < meta_before).collect();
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
