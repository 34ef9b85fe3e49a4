//! Plans the scrub of one backend: which shard is verified next, and when. Pure: [`ScrubPlanner::step`] takes an event
//! and returns what to do.
//!
//! ```text
//! idle ──due or ordered──▶ page of records ──▶ each shard ──▶ next page … ──empty page──▶ sweep for orphans ──▶ idle
//!                                 │ metad or the backend does not answer
//!                                 └──▶ wait, then continue at the cursor
//! ```
//!
//! Invariants:
//!
//! - At most one action that has an answer is pending.
//! - The read rate stays below its limit.
//! - All shards up to the cursor were verified. The cursor is saved, so that a scrub continues after a restart.
//! - When metad or the backend does not answer, the scrub pauses. It does not end, and no damage is reported.
//! - An order during a scrub restarts it, so that everything is read after the order.
//! - Only a second sweep deletes an orphan. If a scrub has found any, that sweep does not wait for the next scrub.

use qsfs_proto::api::{ClusterSettings, ShardReport};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::clock;
use qsfs_zstor::id::{BackendId, DatafileId, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// Pause in ms after the first time that metad or the backend did not answer. Doubles with every further failure.
pub const RETRY_MS_MIN: u64 = 500;
/// Longest such pause in ms.
pub const RETRY_MS_MAX: u64 = 60_000;
/// The second sweep is due after this part of the interval: a week by default.
const SECOND_SWEEP_PART: u64 = 4;

/// Progress of a scrub, as saved in a file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScrubCursor {
    /// Whether a scrub is running.
    pub touring: bool,
    /// Volume of the last shard verified.
    pub volume: Option<VolumeId>,
    /// Datafile of the last shard verified.
    pub datafile: DatafileId,
    /// Bytes read by the running scrub.
    pub bytes: u64,
    /// Start of the running scrub in ms since the epoch; 0 when none is running.
    pub started_ms: u64,
    /// End of the last complete scrub in ms since the epoch; 0 is never.
    pub last_scrub_ms: u64,
    /// When the backend was first scheduled, in ms since the epoch. The first scrub is due one interval later.
    pub since_ms: u64,
    /// Bytes of shards that belong to no record, as the last complete scrub found. Left out if 0, because older
    /// versions do not know it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub orphaned_bytes: u64,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

impl ScrubCursor {
    /// The record after which the next page starts.
    pub fn after(&self) -> (VolumeId, DatafileId) {
        let volume = self.volume.unwrap_or(VolumeId::from_bytes([0; 16]));
        (volume, self.datafile)
    }
}

/// Input of [`ScrubPlanner::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScrubEvent {
    /// First event of all, or the time of [`ScrubAction::Wait`] was reached.
    Tick,
    /// Settings of the cluster: sent at the start and when they change.
    Settings {
        /// Time in ms from the end of one scrub to the start of the next; 0 disables periodic scrubs.
        interval_ms: u64,
        /// Maximum read rate in bytes per second; 0 is unlimited.
        bytes_per_s: u64,
    },
    /// A scrub was ordered.
    Ordered,
    /// The next shards of the backend after the cursor, in order. An empty page means that there are no more.
    Page(Vec<(EncodingRecord, u32)>),
    /// A shard was checked.
    Checked {
        /// Number of bytes read.
        bytes: u64,
        /// State to report; `None` when the shard is intact.
        finding: Option<ShardState>,
    },
    /// The sweep for orphans is complete.
    Swept {
        /// Bytes of the shards that belong to no record and were not deleted.
        orphaned_bytes: u64,
    },
    /// metad or the backend did not answer.
    Unavailable,
}

/// Output of [`ScrubPlanner::step`]. Unless stated otherwise, the next event is the answer to the action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScrubAction {
    /// Fetch the next page of the backend's shards from metad.
    FetchPage {
        /// Record after which the page starts.
        after: (VolumeId, DatafileId),
    },
    /// Read and verify a shard.
    Check {
        /// Record of the shard.
        record: EncodingRecord,
        /// Index of the shard.
        shard: u32,
    },
    /// Look for stored shards that belong to no record.
    Sweep,
    /// Do nothing until this time, then send [`ScrubEvent::Tick`].
    Wait {
        /// Time in ms since the epoch; `None`: only an order or new settings can start a scrub.
        until_ms: Option<u64>,
    },
    /// Report a damaged shard to metad. Has no answer.
    Report(ShardReport),
    /// Save the cursor. Has no answer.
    Save(ScrubCursor),
}

/// The action whose answer is pending.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Activity {
    Nothing,
    Paging,
    Checking,
    Sweeping,
}

/// State of the scrubs of one backend.
#[derive(Debug)]
pub struct ScrubPlanner {
    backend: BackendId,
    cursor: ScrubCursor,
    page: VecDeque<(EncodingRecord, u32)>,
    doing: Activity,
    restart: bool,
    at_end: bool,
    interval_ms: u64,
    bytes_per_s: u64,
    not_before_ms: u64,
    /// The time of the last step.
    stepped_ms: u64,
    retry: Backoff,
    found: u64,
    /// Whether the last scrub has had its second sweep. After a restart, that is repeated while orphans are left.
    has_swept_again: bool,
    /// By how much routine jobs are put off now. The interval includes that.
    put_off_ms: u64,
}

impl ScrubPlanner {
    /// Continues at a saved cursor. Until the settings of the cluster arrive, the read rate has its default limit and
    /// no periodic scrub starts.
    pub fn new(backend: BackendId, cursor: ScrubCursor) -> Self {
        Self {
            backend,
            cursor,
            page: VecDeque::new(),
            doing: Activity::Nothing,
            restart: false,
            at_end: false,
            interval_ms: 0,
            bytes_per_s: ClusterSettings::default().scrub_bytes_per_s,
            not_before_ms: 0,
            stepped_ms: 0,
            retry: Backoff::new(
                Duration::from_millis(RETRY_MS_MIN),
                Duration::from_millis(RETRY_MS_MAX),
            ),
            found: 0,
            has_swept_again: false,
            put_off_ms: 0,
        }
    }

    /// Notes by how much routine jobs are put off now.
    pub(crate) const fn put_off_by(&mut self, put_off_ms: u64) {
        self.put_off_ms = put_off_ms;
    }

    /// Progress of the scrub, to be saved or shown.
    pub fn cursor(&self) -> &ScrubCursor {
        &self.cursor
    }

    /// Number of damaged shards found since the planner was created.
    pub fn found(&self) -> u64 {
        self.found
    }

    /// Progress of the running scrub in percent, if the backend stores `used_bytes`; `None` when no scrub is running.
    pub fn percent(&self, used_bytes: u64) -> Option<u8> {
        let share = self.cursor.bytes.saturating_mul(100) / used_bytes.max(1);
        self.cursor
            .touring
            .then(|| u8::try_from(share.min(99)).expect("at most 99"))
    }

    /// Handles an event and returns the resulting actions.
    pub fn step(&mut self, now_ms: u64, event: ScrubEvent) -> Vec<ScrubAction> {
        // A clock that is set back must delay neither the next shard nor the next scrub.
        let back_ms = std::mem::replace(&mut self.stepped_ms, now_ms).saturating_sub(now_ms);
        self.not_before_ms = self.not_before_ms.saturating_sub(back_ms);
        self.cursor.last_scrub_ms = self.cursor.last_scrub_ms.min(now_ms);
        self.cursor.since_ms = self.cursor.since_ms.min(now_ms);
        let mut actions = Vec::new();
        match event {
            ScrubEvent::Tick => {}
            ScrubEvent::Settings {
                interval_ms,
                bytes_per_s,
            } => {
                self.interval_ms = interval_ms;
                self.bytes_per_s = bytes_per_s;
            }
            ScrubEvent::Ordered => self.restart = true,
            ScrubEvent::Page(shards) => self.paged(shards),
            ScrubEvent::Checked { bytes, finding } => {
                self.checked(now_ms, bytes, finding, &mut actions)
            }
            ScrubEvent::Swept { orphaned_bytes } => {
                self.swept(now_ms, orphaned_bytes, &mut actions)
            }
            ScrubEvent::Unavailable => {
                self.doing = Activity::Nothing;
                self.not_before_ms = now_ms + clock::millis(self.retry.next_pause());
            }
        }
        if self.doing == Activity::Nothing {
            self.next_action(now_ms, &mut actions);
        }
        actions
    }

    fn paged(&mut self, shards: Vec<(EncodingRecord, u32)>) {
        self.doing = Activity::Nothing;
        self.retry.reset();
        self.at_end = shards.is_empty();
        self.page = shards.into();
    }

    fn checked(
        &mut self,
        now_ms: u64,
        bytes: u64,
        finding: Option<ShardState>,
        actions: &mut Vec<ScrubAction>,
    ) {
        self.doing = Activity::Nothing;
        self.retry.reset();
        let (record, shard) = self
            .page
            .pop_front()
            .expect("the front of the page was being checked");
        if let Some(state) = finding {
            self.found += 1;
            actions.push(ScrubAction::Report(ShardReport {
                volume: record.volume,
                datafile: record.datafile,
                shard,
                backend: self.backend,
                state,
                by_scrub: true,
            }));
        }
        self.cursor.bytes += bytes;
        // A backend may store several shards of one record. The cursor passes the record only after the last of them.
        let more_of_record = self.page.front().is_some_and(|(next, _)| {
            (next.volume, next.datafile) == (record.volume, record.datafile)
        });
        if !more_of_record {
            self.cursor.volume = Some(record.volume);
            self.cursor.datafile = record.datafile;
        }
        // There is no pause when the rate is unlimited.
        let pause_ms = bytes.saturating_mul(1_000).checked_div(self.bytes_per_s);
        self.not_before_ms = self.not_before_ms.max(now_ms) + pause_ms.unwrap_or(0);
        if self.page.is_empty() {
            actions.push(ScrubAction::Save(self.cursor.clone()));
        }
    }

    fn swept(&mut self, now_ms: u64, orphaned_bytes: u64, actions: &mut Vec<ScrubAction>) {
        self.doing = Activity::Nothing;
        self.retry.reset();
        self.at_end = false;
        self.has_swept_again = !self.cursor.touring;
        self.cursor = ScrubCursor {
            last_scrub_ms: match self.cursor.touring {
                true => now_ms,
                false => self.cursor.last_scrub_ms,
            },
            since_ms: self.cursor.since_ms,
            orphaned_bytes,
            ..ScrubCursor::default()
        };
        actions.push(ScrubAction::Save(self.cursor.clone()));
    }

    fn next_action(&mut self, now_ms: u64, actions: &mut Vec<ScrubAction>) {
        if self.cursor.since_ms == 0 {
            self.cursor.since_ms = now_ms;
            actions.push(ScrubAction::Save(self.cursor.clone()));
        }
        let due_ms = self.cursor.last_scrub_ms.max(self.cursor.since_ms) + self.interval_ms;
        let due = self.interval_ms > 0 && now_ms >= due_ms;
        if self.restart || (!self.cursor.touring && due) {
            self.start(now_ms, actions);
        }
        if !self.cursor.touring {
            let sweep_ms = self.second_sweep_ms();
            if sweep_ms.is_some_and(|sweep_ms| now_ms >= sweep_ms) {
                self.doing = Activity::Sweeping;
                actions.push(ScrubAction::Sweep);
                return;
            }
            let until_ms = (self.interval_ms > 0).then(|| sweep_ms.unwrap_or(due_ms).min(due_ms));
            actions.push(ScrubAction::Wait { until_ms });
            return;
        }
        if now_ms < self.not_before_ms {
            actions.push(ScrubAction::Wait {
                until_ms: Some(self.not_before_ms),
            });
            return;
        }
        if let Some((record, shard)) = self.page.front() {
            self.doing = Activity::Checking;
            actions.push(ScrubAction::Check {
                record: record.clone(),
                shard: *shard,
            });
        } else if self.at_end {
            self.doing = Activity::Sweeping;
            actions.push(ScrubAction::Sweep);
        } else {
            self.doing = Activity::Paging;
            actions.push(ScrubAction::FetchPage {
                after: self.cursor.after(),
            });
        }
    }

    /// When the second sweep after the last scrub is due, if one is needed.
    fn second_sweep_ms(&self) -> Option<u64> {
        let is_needed =
            self.interval_ms > 0 && self.cursor.orphaned_bytes > 0 && !self.has_swept_again;
        let pause_ms = self.interval_ms / SECOND_SWEEP_PART + self.put_off_ms;
        is_needed.then(|| (self.cursor.last_scrub_ms + pause_ms).max(self.not_before_ms))
    }

    fn start(&mut self, now_ms: u64, actions: &mut Vec<ScrubAction>) {
        self.restart = false;
        self.at_end = false;
        self.page.clear();
        self.not_before_ms = now_ms;
        self.cursor = ScrubCursor {
            touring: true,
            started_ms: now_ms,
            last_scrub_ms: self.cursor.last_scrub_ms,
            since_ms: self.cursor.since_ms,
            orphaned_bytes: self.cursor.orphaned_bytes,
            ..ScrubCursor::default()
        };
        actions.push(ScrubAction::Save(self.cursor.clone()));
    }
}

#[cfg(test)]
mod tests;
