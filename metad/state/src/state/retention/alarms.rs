//! Unusual changes of a volume, each with the last retained state before it.
//!
//! There are two signals. The writer reports what programs have overwritten or removed, which metad cannot see. A
//! modified writer reports nothing, so metad also counts the datafiles that are released.

use super::lifetime::Lifetime;
use super::{VolumeRetention, key};
use crate::state::kv::{Kv, KvError};
use crate::state::row::last_number_where;
use crate::state::time_correction::Correction;
use crate::state::{ApplyCommandError, State};
use qsfs_types::api::{Applied, REWRITE_WINDOW_MS, RetainedState, Rewrite};
use qsfs_zstor::id::{Epoch, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};

/// How long an unusual change is reported: longer than a weekend.
const ALARM_LIFE_MS: u64 = 3 * 24 * 3_600_000;

/// Maximum number of unusual changes of a volume that are reported at once. The oldest ones stay, because they name the
/// earliest states.
const ALARMS_MAX: usize = 8;

/// How an unusual change was noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeSignal {
    /// The writer has reported that programs overwrote or removed data.
    Rewritten,
    /// The writer has released datafiles.
    Released,
}

/// An unusual change of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// How the change was noticed.
    pub signal: ChangeSignal,
    /// When the change was noticed.
    pub raised_ms: u64,
    /// The bytes that have changed.
    pub bytes: u64,
    /// All bytes that there were before the change.
    pub of_bytes: u64,
    /// Time of the last retained state before the change.
    pub state_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Alarms {
    raised: Vec<Alarm>,
    releases: Option<Releases>,
}

/// What was released of one state within a window of time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Releases {
    began_ms: u64,
    /// Number of the last state before the releases.
    state: u64,
    bytes: u64,
}

impl Alarms {
    /// Ends the alarms about the changes that a rollback to this state undoes. Users name states by their second.
    pub(super) fn end_undone(&mut self, target: &RetainedState) {
        self.raised
            .retain(|alarm| alarm.state_ms / 1_000 < target.time_ms / 1_000);
        self.releases = None;
    }

    pub(super) fn correct(&mut self, correction: Correction) {
        for alarm in &mut self.raised {
            alarm.raised_ms = correction.shifted(alarm.raised_ms);
            alarm.state_ms = correction.shifted(alarm.state_ms);
        }
        self.releases = None;
    }

    /// Raises an alarm if the change is unusual.
    fn raise(
        &mut self,
        signal: ChangeSignal,
        rewrite: &Rewrite,
        before: &RetainedState,
        now_ms: u64,
    ) {
        if !rewrite.is_unusual() {
            return;
        }
        let new = Alarm {
            signal,
            raised_ms: now_ms,
            bytes: rewrite.bytes,
            of_bytes: rewrite.of_bytes,
            state_ms: before.time_ms,
        };
        self.raised
            .retain(|alarm| alarm.raised_ms + ALARM_LIFE_MS > now_ms);
        let has_room = self.raised.len() < ALARMS_MAX;
        match self.raised.last_mut() {
            // The same change goes on, or the other signal has noticed it too.
            Some(last) if last.raised_ms + REWRITE_WINDOW_MS > now_ms => {
                last.state_ms = last.state_ms.min(new.state_ms);
                if last.signal == new.signal && last.bytes < new.bytes {
                    last.bytes = new.bytes;
                    last.of_bytes = new.of_bytes;
                }
            }
            _ if has_room => self.raised.push(new),
            _ => {}
        }
    }
}

/// Raises the alarm that a writer reports.
pub(in crate::state) fn report<K: Kv>(
    state: &mut State<K>,
    (id, epoch): (VolumeId, Epoch),
    rewrite: &Rewrite,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    state.volume_for_writer(id, epoch)?;
    let row = state.retention_row(id)?;
    let Some(mut row) = row.filter(VolumeRetention::has_states) else {
        return Ok(Applied::Done);
    };
    let began_ms = now_ms.saturating_sub(rewrite.age_ms);
    let number = last_number_where(row.oldest..=row.next - 1, |number| {
        let found = state.retained_state(id, number)?;
        Ok(found.is_some_and(|found| found.time_ms <= began_ms))
    })?;
    if let Some(before) = state.retained_state(id, number)? {
        row.alarms
            .raise(ChangeSignal::Rewritten, rewrite, &before, now_ms);
        state.put_row(key(id), &row);
    }
    Ok(Applied::Done)
}

/// Counts a released record that a retained state holds. Journals do not count, because checkpoints replace them all
/// the time, and neither does a record that came within the window.
pub(super) fn count_release<K: Kv>(
    state: &State<K>,
    row: &mut VolumeRetention,
    record: &EncodingRecord,
    now_ms: u64,
) -> Result<(), KvError> {
    let newest = state.retained_state(record.volume, row.next - 1)?;
    let Some(newest) = newest.filter(|_| record.stream == Stream::Data) else {
        return Ok(());
    };
    let open = row.alarms.releases;
    let mut window = open
        .filter(|open| open.began_ms + REWRITE_WINDOW_MS > now_ms)
        .unwrap_or(Releases {
            began_ms: now_ms,
            state: newest.number,
            bytes: 0,
        });
    // Less than a percent is the routine of compaction, and not yet the beginning of an unusual change.
    if window.bytes < newest.bytes / 100 {
        window.state = newest.number;
    }
    window.state = window.state.max(row.oldest);
    let before = state
        .retained_state(record.volume, window.state)?
        .unwrap_or(newest);
    if Lifetime::of(state, record)?.includes(before.number) {
        window.bytes += record.plain_bytes;
        let rewrite = Rewrite {
            bytes: window.bytes,
            of_bytes: before.bytes,
            age_ms: now_ms - window.began_ms,
        };
        row.alarms
            .raise(ChangeSignal::Released, &rewrite, &before, now_ms);
    }
    row.alarms.releases = Some(window);
    Ok(())
}

impl<K: Kv> State<K> {
    /// The unusual changes of a volume that are still reported, oldest first.
    pub fn alarms(&self, id: VolumeId, now_ms: u64) -> Result<Vec<Alarm>, KvError> {
        let row = self.retention_row(id)?.filter(|row| row.retain_ms > 0);
        let mut raised = row.map(|row| row.alarms.raised).unwrap_or_default();
        raised.retain(|alarm| alarm.raised_ms + ALARM_LIFE_MS > now_ms);
        Ok(raised)
    }
}
