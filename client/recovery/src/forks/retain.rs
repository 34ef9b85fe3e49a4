//! Tells metad which datafiles a stranded branch uses, so that it becomes a retained state.

use super::check::CheckFailure;
use super::{Branch, ForkReader, PAGE_DATAFILES, skips_operations};
use qsfs_fs::internal::LOST_DATAFILE;
use qsfs_proto::api::{Head, Intent, MetadError, Mutation};
use qsfs_proto::internal::{BranchPage, VolumeFork};
use qsfs_shards::ShardClients;
use qsfs_shards::scan::locate;
use qsfs_shards::stripes::assemble_one;
use qsfs_volume::internal::is_unique;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{BackendId, DatafileId, ShardHash};
use qsfs_zstor::record::EncodingRecord;
use std::cmp::Reverse;
use std::path::Path;
use tokio::task::block_in_place;

/// The search reads no hashes.
fn is_stranded(stripe: &EncodingRecord) -> bool {
    let none = ShardHash::from_bytes([0; 32]);
    stripe.shards.iter().all(|shard| shard.hash == none)
}

/// Returns a record for the first of these stripes that has existed whole, or fails if a backend does not answer.
async fn record_for(
    clients: &ShardClients,
    backends: &[BackendId],
    stripes: &[&EncodingRecord],
) -> Result<Option<EncodingRecord>, CheckFailure> {
    for stripe in stripes {
        let stripe = Stripe::of(stripe)?;
        let shards = locate(clients, &stripe, backends).await;
        let found = assemble_one(clients, stripe, shards, None, backends).await;
        if found.readable || found.is_damaged() {
            return Ok(found.record);
        }
    }
    match clients.failed().is_empty() {
        true => Ok(None),
        false => Err("a backend does not answer".into()),
    }
}

impl ForkReader {
    /// Makes a retained state of a stranded branch, unless no mount could read that state. The export then still reads
    /// the branch. `scratch` must be a private directory.
    pub(super) async fn retain(
        &self,
        fork: &VolumeFork,
        scratch: &Path,
    ) -> Result<(), CheckFailure> {
        let Branch {
            chain,
            epoch,
            state,
            is_tail_whole,
            ..
        } = self.replay(fork, scratch).await?;
        let spans = &chain.spans;
        let (Some(first), Some(last), Some(&journal)) =
            (spans.first(), spans.last(), fork.stranded.last())
        else {
            return Ok(());
        };
        if journal == fork.head && is_tail_whole && state.namespace.applied_sequence() == last.last
        {
            // The tail has only what both sides have pushed.
            return Ok(self.settle(journal).await?);
        }
        if state.has_failed()
            || spans
                .get(1)
                .is_some_and(|next| skips_operations(first, next))
        {
            return Ok(());
        }
        let mut used = block_in_place(|| state.namespace.live_datafiles())?;
        used.retain(|(id, bytes)| *bytes > 0 && *id != LOST_DATAFILE);
        drop(state);
        let ids = Vec::from_iter(
            spans
                .iter()
                .map(|span| span.id)
                .chain(used.into_iter().map(|(id, _)| id)),
        );
        let template = BranchPage {
            journal,
            head: Head {
                datafile: last.id,
                recover_from: first.id,
            },
            epoch,
            ..BranchPage::default()
        };
        let Some(mut pages) = self.pages(fork, &ids, &template).await? else {
            return Ok(());
        };
        pages.push(BranchPage {
            is_last: true,
            ..template
        });
        for page in pages {
            match self
                .client
                .mutate(Mutation::RetainBranch {
                    volume: self.volume,
                    page,
                })
                .await
            {
                Ok(_) => {}
                // Another attempt would be refused too.
                Err(
                    error
                    @ (MetadError::Invalid(_) | MetadError::Denied(_) | MetadError::Exists(_)),
                ) => {
                    tracing::warn!(%error, "the stranded data on the backends stays without repairs");
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
        tracing::info!("the stranded data on the backends is a retained state now");
        Ok(())
    }

    /// Returns `None` if a writer of a former version has used an id of the branch for other contents, or for a part.
    async fn pages(
        &self,
        fork: &VolumeFork,
        ids: &[DatafileId],
        template: &BranchPage,
    ) -> Result<Option<Vec<BranchPage>>, CheckFailure> {
        let clients = self.shard_clients().await?;
        let mut backends = self.client.backends().await?;
        backends.retain(|backend| backend.intent != Intent::Retire);
        let backends = Vec::from_iter(backends.iter().map(|backend| backend.id));
        let mut pages = Vec::new();
        for ids in ids.chunks(PAGE_DATAFILES) {
            let mut page = template.clone();
            let mut stripes = self.client.stored_stripes(self.volume, ids).await?;
            stripes.retain(|stripe| !is_stranded(stripe) || stripe.epoch < fork.epoch);
            for &id in ids {
                let of_id = stripes.iter().filter(|stripe| stripe.datafile == id);
                let (mut found, known): (Vec<_>, Vec<_>) = of_id.partition(|one| is_stranded(one));
                found.sort_by_key(|stripe| Reverse(stripe.plain_bytes));
                match (known.first(), found.first()) {
                    (_, Some(_)) if !is_unique(id) => return Ok(None),
                    (Some(known), Some(found)) if known.plain_bytes < found.plain_bytes => {
                        return Ok(None);
                    }
                    (Some(_), _) => page.datafiles.push(id),
                    (None, _) => page
                        .records
                        .extend(record_for(&clients, &backends, &found).await?),
                }
            }
            pages.push(page);
        }
        Ok(Some(pages))
    }
}
