//! Decides which segments a backend keeps although metad lists them no more.
//!
//! While the push that has replaced a segment would not survive the loss of another location, the segment may be all
//! that `qsfs extract` finds of its changes. The oldest segments continue the safe state, so they come first.
//!
//! After a takeover or a restore, an older segment may have changes that the new writer has never seen. It stays for 30
//! days, like the pieces that the restored metadata does not know.

use super::sweep::restored_epoch;
use qsfs_proto::api::{MetadError, SegmentId};
use qsfs_proto::client::MetadClient;
use qsfs_proto::status::FindingKind;
use qsfs_zstor::id::{BackendId, Epoch, VolumeId};

/// Limits for each volume and backend. They leave room for the present tail.
const SEGMENTS_MAX: usize = 256;
const BYTES_MAX: u64 = 256 << 20;

/// The room that one sweep has left for the unlisted segments of a volume on a backend.
#[derive(Debug, Default)]
pub(crate) struct KeptSegments {
    /// Only segments of earlier epochs are kept.
    until: Epoch,
    segments_left: usize,
    bytes_left: u64,
}

impl KeptSegments {
    const ANY_EPOCH: Self = Self {
        until: Epoch(u64::MAX),
        segments_left: SEGMENTS_MAX,
        bytes_left: BYTES_MAX,
    };

    /// `own` has the backends of this agent.
    pub(crate) async fn ask(
        client: &MetadClient,
        own: &[BackendId],
        id: VolumeId,
    ) -> Result<Self, MetadError> {
        let name = match client.volume_by_id(id).await {
            // A removed volume may be brought back, and the status says nothing about it.
            Err(MetadError::NoSuchVolume(_)) => {
                let mut removed = client.removed_volumes().await?.volumes.into_iter();
                return Ok(match removed.any(|removed| removed.volume.id == id) {
                    true => Self::ANY_EPOCH,
                    false => Self::default(),
                });
            }
            found => found?.name,
        };
        let status = client.status().await?;
        let here = status
            .backends
            .iter()
            .find(|backend| own.contains(&BackendId(backend.id)));
        let Some(volume) = status
            .volumes
            .iter()
            .find(|volume| volume.name == name.as_str())
        else {
            // It has just been renamed.
            return Ok(Self::ANY_EPOCH);
        };
        let mut states = volume.safe_state.iter().flat_map(|safe| &safe.after_loss);
        let is_exposed =
            states.any(|state| here.is_some_and(|here| here.location != state.location));
        // metad knows no state while it goes through its records, as after a restart.
        let is_unknown = status
            .findings
            .iter()
            .any(|finding| finding.is(FindingKind::StillCounting))
            || volume
                .safe_state
                .as_ref()
                .is_some_and(|safe| safe.time_ms.is_none());
        let set_aside = volume.set_aside.map_or(0, |aside| aside.epoch);
        let until = match set_aside.max(restored_epoch(client)) {
            _ if is_exposed || is_unknown => Epoch(u64::MAX),
            0 => return Ok(Self::default()),
            epoch => Epoch(epoch),
        };
        // The kept segments of all backends take at most half of what a storage limit leaves to tails.
        let limits = client.storage_limits(Some(id)).await?;
        let shares = limits.iter().map(|limit| {
            limit.limit_bytes.saturating_sub(limit.piece_bytes_max)
                / 2
                / status.backends.len().max(1) as u64
        });
        Ok(Self {
            until,
            segments_left: SEGMENTS_MAX,
            bytes_left: shares.fold(BYTES_MAX, u64::min),
        })
    }

    /// Whether the next segment is kept. The last one that is may exceed the bytes.
    pub(crate) fn admit(&mut self, id: SegmentId, bytes: u64) -> bool {
        let is_kept = id.epoch < self.until && self.segments_left > 0 && self.bytes_left > 0;
        if is_kept {
            self.segments_left -= 1;
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
        }
        is_kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two empty segments took all room, and the next one was deleted with the only copy of a file at that home.
    #[test]
    fn the_oldest_segments_are_kept_until_their_bytes_reach_the_limit() {
        let mut kept = KeptSegments {
            until: Epoch(2),
            segments_left: SEGMENTS_MAX,
            bytes_left: 100,
        };
        let mut admit = |epoch, bytes| {
            kept.admit(
                SegmentId {
                    epoch: Epoch(epoch),
                    number: 1,
                },
                bytes,
            )
        };
        assert!(!admit(2, 1));
        assert_eq!(
            [0, 0, 60, 60, 1].map(|bytes| admit(1, bytes)),
            [true, true, true, true, false]
        );
    }
}
