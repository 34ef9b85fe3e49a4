//! The audit log. Events are only appended, and leave the log only by age, so that no flood of requests can push an
//! event out. A flood cannot fill the disk either: beyond a limit per kind and hour, events are only counted.

use super::State;
use super::kv::{Kv, KvError, RowKey, prefix_end};
use super::row::{Key, PAGE_ROWS, Table, decode};
use super::settings::single;
use super::time_correction::Correction;
use qsfs_types::api::{AuditAction, AuditEvent};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long an event stays in the log.
pub const KEPT_MS: u64 = 400 * 24 * HOUR_MS;

/// Maximum number of events of one kind that are stored in one hour.
pub const EVENTS_PER_HOUR_MAX: u32 = 500;

const HOUR_MS: u64 = 3_600_000;

/// Expired events wait for this long, so that an idle cluster removes them at most once a day.
const EXPIRY_SLACK_MS: u64 = 24 * HOUR_MS;

/// Longer texts of an event are truncated.
const TEXT_BYTES_MAX: usize = 512;

/// Maximum number of expired events that one new event removes. It is above one, so that the log can shrink.
const REMOVED_MAX: usize = 4;

#[derive(Debug, Default, Serialize, Deserialize)]
struct AuditCounters {
    last_number: u64,
    hour: u64,
    /// For each kind: how many events were stored in this hour, and the number of the last.
    stored: BTreeMap<AuditAction, (u32, u64)>,
}

fn key(number: u64) -> RowKey {
    Key::of(Table::Audit).number(number).done()
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

/// Whether events expire by a command. The id of a term or a push log proves that all members know that command.
fn leader_expires<K: Kv>(state: &State<K>) -> Result<bool, KvError> {
    Ok(state.has_term_ids()? || state.has_push_logs()?)
}

fn has_expired(event: &AuditEvent, reached_ms: u64) -> bool {
    event.time_ms.saturating_add(KEPT_MS) < reached_ms
}

/// Removes the expired events among the `max` oldest.
pub(super) fn expire<K: Kv>(
    state: &mut State<K>,
    reached_ms: u64,
    max: usize,
) -> Result<(), KvError> {
    for oldest in state.audit_events(0, max)? {
        if has_expired(&oldest, reached_ms) {
            state.delete(key(oldest.number));
        }
    }
    Ok(())
}

pub(super) fn append<K: Kv>(
    state: &mut State<K>,
    event: &AuditEvent,
    now_ms: u64,
) -> Result<(), KvError> {
    let mut counters: AuditCounters = state.row(&single("audit"))?.unwrap_or_default();
    if counters.hour != now_ms / HOUR_MS {
        counters.hour = now_ms / HOUR_MS;
        counters.stored.clear();
    }
    let (count, last) = counters.stored.entry(event.action).or_default();
    if *count >= EVENTS_PER_HOUR_MAX {
        if let Some(mut stored) = state.row::<AuditEvent>(&key(*last))? {
            stored.omitted += 1;
            state.put_row(key(*last), &stored);
        }
        return Ok(());
    }
    // Older versions expire events here, by one clock, and all members must have the same rows.
    if !leader_expires(state)? {
        expire(state, now_ms, REMOVED_MAX)?;
    }
    counters.last_number += 1;
    *count += 1;
    *last = counters.last_number;
    let stored = AuditEvent {
        number: counters.last_number,
        time_ms: now_ms,
        actor: truncated(&event.actor),
        action: event.action,
        subject: truncated(&event.subject),
        text: truncated(&event.text),
        omitted: 0,
    };
    state.put_row(key(stored.number), &stored);
    state.put_row(single("audit"), &counters);
    Ok(())
}

pub(super) fn correct<K: Kv>(state: &mut State<K>, correction: Correction) -> Result<(), KvError> {
    let mut after = state.last_audit_event_before(correction.to_ms + 1)?;
    let mut before_ms = state
        .row::<AuditEvent>(&key(after))?
        .map_or(0, |event| event.time_ms);
    loop {
        let page = state.audit_events(after, PAGE_ROWS)?;
        if page.is_empty() {
            return Ok(());
        }
        for mut event in page {
            event.time_ms = correction.shifted(event.time_ms).max(before_ms);
            (after, before_ms) = (event.number, event.time_ms);
            state.put_row(key(event.number), &event);
        }
    }
}

impl<K: Kv> State<K> {
    /// At most `max` events with numbers above `after`, oldest first.
    pub fn audit_events(&self, after: u64, max: usize) -> Result<Vec<AuditEvent>, KvError> {
        let until = prefix_end(&Key::of(Table::Audit).done());
        let page = self.range(&key(after.saturating_add(1)), &until, max)?;
        page.iter().map(|(key, value)| decode(key, value)).collect()
    }

    /// Whether the leader should remove the events that have expired by this time.
    #[doc(hidden)]
    pub fn is_audit_expiry_due(&self, reached_ms: u64) -> Result<bool, KvError> {
        let due_ms = reached_ms.saturating_sub(EXPIRY_SLACK_MS);
        let oldest = self.audit_events(0, 1)?.pop();
        Ok(oldest.is_some_and(|oldest| has_expired(&oldest, due_ms)) && leader_expires(self)?)
    }

    /// The number of the last event before `time_ms`. The events after it are those from that time on.
    pub fn last_audit_event_before(&self, time_ms: u64) -> Result<u64, KvError> {
        let counters: AuditCounters = self.row(&single("audit"))?.unwrap_or_default();
        super::row::last_number_where(0..=counters.last_number, |number| {
            let event: Option<AuditEvent> = self.row(&key(number))?;
            Ok(event.is_none_or(|event| event.time_ms < time_ms))
        })
    }
}
