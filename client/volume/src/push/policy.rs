//! Checks whether committed datafiles meet the volume's policy, and whether new datafiles could meet it.

use super::transfer::TransferContext;
use qsfs_proto::api::MetadError;
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::internal::place;
use qsfs_zstor::placement::{Site, survival};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::BTreeSet;
use std::time::Duration;

/// Number of records that are requested from metad at once.
const POLICY_PAGE: usize = 512;

/// Returns the datafiles in `suspects` whose committed placement does not meet the policy. Shards on backends that are
/// down count as stored, because they return with the backend or are rebuilt.
pub async fn below_policy(
    context: &TransferContext,
    suspects: &BTreeSet<DatafileId>,
) -> Result<BTreeSet<DatafileId>, MetadError> {
    if suspects.is_empty() {
        return Ok(BTreeSet::new());
    }
    context.backends.refresh(Duration::from_secs(1)).await?;
    let suspects: Vec<DatafileId> = suspects.iter().copied().collect();
    let mut below = BTreeSet::new();
    for page in suspects.chunks(POLICY_PAGE) {
        let records = context.cluster.records(context.volume, page).await?;
        below.extend(
            records
                .iter()
                .filter(|record| !meets_policy(context, record))
                .map(|record| record.datafile),
        );
    }
    Ok(below)
}

/// Whether the placement of a record meets the policy.
pub fn meets_policy(context: &TransferContext, record: &EncodingRecord) -> bool {
    let site = |shard: &qsfs_zstor::record::Shard| {
        (shard.state == ShardState::Stored)
            .then(|| context.backends.site(shard.backend))
            .flatten()
            .map(|site| Site {
                backend: context.backends.disk_of(site.backend),
                ..site
            })
    };
    let policy = context.backends.with_disks(&context.policy());
    let sites: Vec<_> = record.shards.iter().map(site).collect();
    // Even a policy that names no location and no node must survive the loss of a disk.
    let disks = Vec::from_iter(
        record
            .shards
            .iter()
            .map(|shard| context.backends.disk_of(shard.backend)),
    );
    let is_spread = disks.iter().all(|disk| {
        disks.iter().filter(|other| *other == disk).count() <= record.geometry.parity()
    });
    is_spread
        && survival(record.geometry, &sites).is_some_and(|survival| policy.is_met_by(&survival))
}

/// Whether a datafile of full size could be placed at full policy on the backends that are up, as far as this client
/// knows. If so, datafiles below policy are being re-silvered.
pub fn can_meet_policy(context: &TransferContext) -> bool {
    let policy = context.backends.with_disks(&context.policy());
    let geometry = policy.geometry;
    let shard_bytes = context.store.settings().datafile_bytes / geometry.data() as u64;
    let candidates = context.backends.candidates_anywhere(&BTreeSet::new());
    let nothing_kept = vec![None; geometry.total()];
    place(policy, geometry, shard_bytes, &candidates, &nothing_kept)
        .is_ok_and(|placement| placement.full_policy)
}
