//! Corrects the dates of retained states when log time is set back.

use super::{VolumeRetention, key, state_key};
use crate::state::State;
use crate::state::kv::{Kv, KvError, RowKey};
use crate::state::row::last_number_where;
use crate::state::settings::single;
use crate::state::time_correction::Correction;
use qsfs_zstor::id::VolumeId;

/// The number of corrections that are remembered.
const PERIODS_MAX: usize = 16;

/// For each correction, the first date that it has given a state, and the time from which that state ages.
type Periods = Vec<(u64, u64)>;

fn periods_key() -> RowKey {
    single("redated")
}

/// Returns the function that gives the time from which a state ages. For a corrected date, that is the former time.
pub(super) fn age_start<K: Kv>(state: &State<K>) -> Result<impl Fn(u64) -> u64 + use<K>, KvError> {
    let periods: Periods = state.row(&periods_key())?.unwrap_or_default();
    Ok(move |time_ms| {
        // Later states wait too, because states expire in their order.
        let begun = periods.iter().filter(|(first_ms, _)| *first_ms <= time_ms);
        begun.map(|(_, from_ms)| *from_ms).fold(time_ms, u64::max)
    })
}

pub(in crate::state) fn correct<K: Kv>(
    state: &mut State<K>,
    correction: Correction,
) -> Result<(), KvError> {
    let to_ms = correction.to_ms;
    let mut first_dates = Vec::new();
    for (id, mut row) in state.retention_rows()? {
        first_dates.extend(redate_states(state, id, &row, correction)?);
        row.noted_ms = row.noted_ms.min(to_ms);
        row.changed_ms = row.changed_ms.map(|changed_ms| changed_ms.min(to_ms));
        if let Some(shortening) = &mut row.shortening {
            correction.limit(&mut shortening.effective_ms, row.retain_ms);
        }
        for at_ms in &mut row.rollbacks_ms {
            *at_ms = correction.shifted(*at_ms);
        }
        row.alarms.correct(correction);
        state.put_row(key(id), &row);
    }
    if let Some(first_ms) = first_dates.into_iter().min() {
        let mut periods: Periods = state.row(&periods_key())?.unwrap_or_default();
        periods.drain(..periods.len().saturating_sub(PERIODS_MAX - 1));
        periods.push((first_ms, correction.protected_from_ms()));
        state.put_row(periods_key(), &periods);
    }
    Ok(())
}

/// Corrects the states that are dated in the future, and returns the first new date.
fn redate_states<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    row: &VolumeRetention,
    correction: Correction,
) -> Result<Option<u64>, KvError> {
    if !row.has_states() {
        return Ok(None);
    }
    let last_right = last_number_where(row.oldest..=row.next - 1, |number| {
        let found = state.retained_state(id, number)?;
        Ok(found.is_some_and(|found| found.time_ms <= correction.to_ms))
    })?;
    let (mut before_ms, mut first_ms) = (0, None);
    for number in last_right..row.next {
        let Some(mut found) = state.retained_state(id, number)? else {
            continue;
        };
        if found.time_ms > correction.to_ms {
            found.time_ms = correction.shifted(found.time_ms).max(before_ms);
            found.rolled_back_to_ms = found
                .rolled_back_to_ms
                .map(|to_ms| correction.shifted(to_ms));
            first_ms.get_or_insert(found.time_ms);
            state.put_row(state_key(id, number), &found);
        }
        before_ms = found.time_ms;
    }
    Ok(first_ms)
}
