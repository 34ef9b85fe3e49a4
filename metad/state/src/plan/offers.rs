//! Lets a client give back shards of a datafile that the cluster cannot read any more.
//!
//! The client stores the pieces, and *offers* the shard. That only orders an ordinary rebuild, which finds these pieces
//! on its target. The agent records the shard only if it has the hash of the record, so an offer cannot change
//! contents, and is safe under retention.

use super::assess::{ShardHealth, shard_health};
use super::facts::{Facts, RecordName};
use super::index::Index;
use super::{Decision, Limits, rebuild};
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_types::api::{MetadError, RebuildJob};
use qsfs_zstor::id::{BackendId, DatafileId, ShardHash, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;

/// A page is small, because a client skips the datafiles of which it has no copy.
const LOST_PAGE: usize = 32;

/// Returns the next records from `first` on that do not decrypt, or that cannot be read and have a shard to rebuild.
pub fn lost_records<K: Kv>(
    state: &State<K>,
    index: &Index,
    volume: VolumeId,
    first: DatafileId,
) -> Result<Vec<EncodingRecord>, KvError> {
    let mut ids = BTreeSet::from_iter(index.lost(volume, first).take(LOST_PAGE));
    ids.extend(index.undecryptable(volume, first).take(LOST_PAGE));
    ids.into_iter()
        .take(LOST_PAGE)
        .filter_map(|id| state.record(volume, id).transpose())
        .collect()
}

/// Returns the rebuild that verifies an offered shard, or the reason why the offer is refused.
pub fn rebuild_for_offer<K: Kv>(
    state: &State<K>,
    index: &Index,
    facts: &Facts,
    name: RecordName,
    (shard, to): (u32, BackendId),
) -> Result<Result<Decision, MetadError>, KvError> {
    let (volume, datafile) = name;
    let sites = index.sites();
    let (Some(record), Some(backend)) = (state.record(volume, datafile)?, sites.backend(to)) else {
        return Ok(Err(MetadError::NotFound(format!(
            "datafile {datafile} or backend {to}"
        ))));
    };
    let health: Vec<_> = record
        .shards
        .iter()
        .map(|shard| shard_health(shard, sites.backend(shard.backend)))
        .collect();
    // A client must not be able to move shards of a datafile that the cluster can repair by itself.
    if health.iter().filter(|health| health.readable()).count() >= record.geometry.data()
        || !matches!(
            health.get(shard as usize),
            Some(ShardHealth::Bad | ShardHealth::Gone)
        )
    {
        let text = format!("the cluster does not need shard {shard} of datafile {datafile}");
        return Ok(Err(MetadError::Invalid(text)));
    }
    if record.shards[shard as usize].hash == ShardHash::UNKNOWN {
        let text = format!(
            "shard {shard} of datafile {datafile} cannot be verified, because its hash is unknown"
        );
        return Ok(Err(MetadError::Invalid(text)));
    }
    let job = Box::new(RebuildJob { record, shard, to });
    if !rebuild::is_target(state, index, facts, &job)? {
        return Ok(Err(MetadError::Invalid(format!(
            "backend {to} cannot take shard {shard} now"
        ))));
    }
    // An offer may exceed the usual limit by one job, because other repairs would otherwise keep it waiting for days.
    if facts.running.contains_key(&name)
        || facts.running.len() > Limits::default().rebuilds_max
        || state.repair_controls()?.heal_paused_ms.is_some()
    {
        return Ok(Err(MetadError::Busy(
            "other repairs are running, or repairs are paused".into(),
        )));
    }
    Ok(Ok(Decision::Rebuild {
        agent: backend.agent,
        job,
    }))
}
