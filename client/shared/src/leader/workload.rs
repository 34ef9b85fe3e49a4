//! Hands the volume over to a mount that makes nearly all changes, which then saves the round trips to the leader.

use super::Leader;
use qsfs_zstor::id::ClientId;
use std::time::Duration;

/// The changes of the mounts are counted in periods of this length.
const PERIOD: Duration = Duration::from_secs(10);
/// A mount must be the busiest for this many periods in a row, because a handover pauses the changes of all mounts.
const PERIODS: u32 = 2;
/// The same for a mount that uploads. A handover interrupts a large write for some seconds, and may not speed it up.
const PERIODS_OF_UPLOADS: u32 = 6;
/// With fewer changes in a period, a handover would save too little.
const CHANGES_MIN: u64 = 20;
/// The other mounts together may make `1 / OTHERS_PART` of the changes.
const OTHERS_PART: u64 = 10;
/// The pause after a request, in case the handover fails.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

impl Leader {
    pub(super) async fn follow_workload(&self) {
        let mut busiest = None;
        let mut periods = 0;
        loop {
            tokio::time::sleep(PERIOD).await;
            let has_uploads = self
                .state
                .lock()
                .members
                .values()
                .any(|member| member.has_uploaded);
            let periods_min = if has_uploads {
                PERIODS_OF_UPLOADS
            } else {
                PERIODS
            };
            let before = std::mem::replace(&mut busiest, self.take_busiest());
            periods = if busiest == before { periods + 1 } else { 1 };
            if let Some(holder) = busiest.take_if(|_| periods >= periods_min) {
                tracing::info!(
                    "another shared mount makes nearly all changes, and is asked to lead"
                );
                self.host.hand_over(holder).await;
                tokio::time::sleep(RETRY_PAUSE).await;
                self.take_busiest();
            }
        }
    }

    /// Ends a period, and returns the holder id of another mount that has made nearly all changes in it.
    fn take_busiest(&self) -> Option<ClientId> {
        let members = &mut self.state.lock().members;
        let all: u64 = members.values().map(|member| member.work).sum();
        let mut busiest = None;
        for (mount, member) in members {
            let work = std::mem::take(&mut member.work);
            member.has_uploaded = false;
            if *mount != self.own && work >= CHANGES_MIN && (all - work) * OTHERS_PART <= all {
                busiest = member.holder;
            }
        }
        busiest
    }
}
