//! `qsfs gc`: what the data of the volume on each backend is used for.

use crate::cluster::all_records;
use crate::compaction::audit::audit;
use crate::control::{BackendSpace, SpaceReport};
use crate::error::MountError;
use crate::session::Session;
use crate::space_check::scale;
use qsfs_zstor::id::{BackendId, Stream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Session {
    /// Scans all files and snapshots, and returns how the space on each backend is used. Also checks the counters of
    /// live bytes.
    pub async fn space_report(&self) -> Result<SpaceReport, MountError> {
        let cluster = self.context.cluster.as_ref();
        let records = all_records(cluster, self.context.volume, None).await;
        let records = records.map_err(MountError::metad("list the volume's records"))?;
        let namespace = Arc::clone(self.filesystem.namespace());
        let audited = tokio::task::spawn_blocking(move || audit(&namespace)).await;
        let audited = audited.map_err(|error| MountError::Task(error.to_string()))??;
        let mut backends = BTreeMap::<BackendId, BackendSpace>::new();
        for record in &records {
            let used = audited
                .used
                .get(&record.datafile)
                .copied()
                .unwrap_or_default();
            for shard in &record.shards {
                let backend = backends.entry(shard.backend).or_default();
                if record.stream == Stream::Meta {
                    backend.metadata_bytes += record.shard_bytes;
                    continue;
                }
                let part = |bytes| scale(record.shard_bytes, bytes, record.plain_bytes);
                backend.live_bytes += part(used.files);
                backend.snapshot_bytes += part(used.all - used.files);
                backend.dead_bytes += part(record.plain_bytes.saturating_sub(used.all));
            }
        }
        // If metad does not answer, these numbers stay 0.
        for facts in cluster.backend_facts().await.unwrap_or_default() {
            let backend = backends.entry(facts.backend).or_default();
            backend.deleting_bytes = facts.deleting_bytes;
            backend.orphaned_bytes = facts.orphaned_bytes;
        }
        let retention = cluster.retention(self.context.volume).await;
        let retention = retention.map_err(MountError::metad("read the volume's retention"))?;
        let written_bytes = &self.local().counters().written_bytes;
        Ok(SpaceReport {
            backends: backends
                .into_iter()
                .map(|(id, space)| BackendSpace {
                    backend: id.0,
                    ..space
                })
                .collect(),
            miscounted: audited.miscounted.iter().map(|id| id.0).collect(),
            written_bytes: written_bytes.load(Ordering::Relaxed),
            copied_bytes: self.mount.compaction.copied_bytes(),
            retention: (retention.is_on() || retention.held_datafiles > 0).then_some(retention),
        })
    }
}
