//! Decides which segments of tails metad still needs.
//!
//! A metad that was restored from an older state does not know the newest segments, so its silence about a segment
//! proves nothing. `qsfs extract` can still read such a segment.

use super::SegmentKey;
use qsfs_proto::api::{MetadError, RESTORED_GRACE_MS, SegmentId, TailLog, VolumeTail};
use qsfs_proto::client::MetadClient;
use qsfs_proto::internal::ClusterClock;
use qsfs_zstor::id::{BackendId, VolumeId};

/// Returns the first epoch after the last restore of metad, or 0 if there was none within the grace. Call it after an
/// answer of metad, which may be the first sign of a restore.
pub(crate) fn restored_epoch(client: &MetadClient) -> u64 {
    epoch_in_grace(client.began_anew(), client.clock())
}

fn epoch_in_grace(restored_s: u64, clock: ClusterClock) -> u64 {
    let age_ms = clock.witnessed().age_ms(restored_s.saturating_mul(1_000));
    match age_ms < RESTORED_GRACE_MS {
        true => restored_s,
        false => 0,
    }
}

/// Reads the tail of a volume, and adds the segments that takeovers have set aside. In this order, a takeover between
/// the two requests hides no segment.
pub(crate) async fn listed_tail(
    client: &MetadClient,
    volume: VolumeId,
) -> Result<Option<VolumeTail>, MetadError> {
    let mut tail = client.tail(volume).await?;
    if let Some(tail) = &mut tail {
        tail.log
            .segments
            .extend(client.set_aside_tail(volume, None).await?.log.segments);
    }
    Ok(tail)
}

/// Whether a segment is listed, or may be missing from the list only because of a restore. That doubt ends when a
/// writer of the restored cluster changes the list.
pub(crate) fn is_needed(id: SegmentId, log: &TailLog, restored_epoch: u64) -> bool {
    log.segments.iter().any(|segment| segment.id == id)
        || (log.epoch.0..restored_epoch).contains(&id.epoch.0)
}

/// Returns all segments that metad expects of a backend, or `None` if metad may not know them all.
pub(crate) async fn expected_of(
    client: &MetadClient,
    backend: BackendId,
) -> Result<Option<Vec<SegmentKey>>, MetadError> {
    // A removed volume can be brought back with its tail.
    let removed = client.removed_volumes().await?.volumes;
    let mut volumes = client.volumes().await?;
    volumes.extend(removed.into_iter().map(|removed| removed.volume));
    let mut expected = Vec::new();
    for volume in volumes {
        let tail = listed_tail(client, volume.id).await?;
        let Some(tail) = tail.filter(|tail| tail.log.epoch.0 >= restored_epoch(client)) else {
            return Ok(None);
        };
        let own = tail
            .log
            .segments
            .iter()
            .filter(|segment| segment.members.contains(&backend));
        expected.extend(own.map(|segment| (volume.id, segment.id)));
    }
    Ok(Some(expected))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::jumped_clock;

    /// One clock that jumped ahead after a restore ended the grace, and the kept segments were deleted.
    #[test]
    fn only_witnessed_time_ends_the_grace_after_a_restore() {
        const DAY_MS: u64 = 86_400_000;
        for (ran_ms, is_in_grace) in [(0, true), (RESTORED_GRACE_MS, false)] {
            let restored_s = (qsfs_proto::clock::now_ms() - ran_ms - 61 * DAY_MS) / 1_000;
            let epoch = epoch_in_grace(restored_s, jumped_clock(ran_ms));
            assert_eq!(epoch, if is_in_grace { restored_s } else { 0 });
        }
    }
}
