//! Applies every request once: a retry gets the first answer.
//!
//! A client may have several requests in progress, and they may arrive in any order. So answers are kept by sequence
//! number until the client no longer waits for any below (`oldest_pending`). An older request cannot be told from a new
//! one. It is refused as unknown and never applied. Sessions expire by log time.

use super::kv::{Kv, KvError, RowKey, after, prefix_end};
use super::row::{Key, PAGE_ROWS, Table, decode};
use super::time_correction::Correction;
use super::{Outcome, State, tokens};
use qsfs_types::api::{MetadError, RequestId};
use serde::{Deserialize, Serialize};

/// A session without requests for this long is dropped.
pub const SESSION_TTL_MS: u64 = 24 * 3_600_000;

/// Log time between two sweeps of expired sessions and tokens.
pub const SWEEP_INTERVAL_MS: u64 = 10 * 60_000;

/// Maximum number of sessions that one sweep removes. The next sweep removes the rest.
pub const SWEEP_MAX: usize = 256;

/// If the oldest pending request advances by at most this many numbers, the old answers are deleted by key, without a
/// scan.
const STEP_MAX: u64 = 32;

/// The state of a client's session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SessionRow {
    /// Answers below this sequence number were dropped.
    floor: u64,
    /// Log time of the last request.
    last_ms: u64,
}

fn session_key(id: &RequestId) -> RowKey {
    Key::of(Table::Session)
        .bytes(id.client.as_bytes())
        .number(id.session)
        .done()
}

fn answer_key(id: &RequestId, sequence: u64) -> RowKey {
    Key::of(Table::Answer)
        .bytes(id.client.as_bytes())
        .number(id.session)
        .number(sequence)
        .done()
}

/// The session of a request and, if the request was applied before, its first answer.
pub(super) fn answered<K: Kv>(
    state: &State<K>,
    id: &RequestId,
) -> Result<(SessionRow, Option<Outcome>), KvError> {
    let session: SessionRow = state.row(&session_key(id))?.unwrap_or_default();
    if id.sequence < session.floor {
        let text = format!("request {} is older than what is remembered", id.sequence);
        return Ok((session, Some(Err(MetadError::Unknown(text)))));
    }
    Ok((session, state.row(&answer_key(id, id.sequence))?))
}

impl<K: Kv> State<K> {
    /// Whether this request was applied before and would only be answered again.
    pub fn has_answered(&self, id: &RequestId) -> Result<bool, KvError> {
        Ok(answered(self, id)?.1.is_some())
    }
}

pub(super) fn remember<K: Kv>(
    state: &mut State<K>,
    id: &RequestId,
    session: SessionRow,
    outcome: &Outcome,
    now_ms: u64,
) -> Result<(), KvError> {
    let floor = session.floor.max(id.oldest_pending.min(id.sequence));
    if floor - session.floor <= STEP_MAX {
        // This is the common case. Deleting every key is cheaper than checking which keys exist.
        for sequence in session.floor..floor {
            state.delete(answer_key(id, sequence));
        }
    } else {
        let from = answer_key(id, session.floor);
        delete_range(state, &from, &answer_key(id, floor))?;
    }
    let session = SessionRow {
        floor,
        last_ms: now_ms,
    };
    state.put_row(session_key(id), &session);
    state.put_row(answer_key(id, id.sequence), outcome);
    Ok(())
}

fn delete_range<K: Kv>(state: &mut State<K>, from: &[u8], until: &[u8]) -> Result<(), KvError> {
    loop {
        let page = state.range(from, until, PAGE_ROWS)?;
        let full = page.len() == PAGE_ROWS;
        for (key, _) in page {
            state.delete(key);
        }
        if !full {
            return Ok(());
        }
    }
}

/// Drops expired sessions and tokens, a limited number at a time.
pub(super) fn sweep<K: Kv>(state: &mut State<K>, now_ms: u64) -> Result<(), KvError> {
    if now_ms < state.last_sweep_ms()?.saturating_add(SWEEP_INTERVAL_MS) {
        return Ok(());
    }
    state.put_last_sweep_ms(now_ms);
    tokens::sweep(state, now_ms)?;
    let prefix = Key::of(Table::Session).done();
    let mut from = prefix.clone();
    let until = prefix_end(&prefix);
    let mut removed = 0;
    while removed < SWEEP_MAX {
        let page = state.range(&from, &until, PAGE_ROWS)?;
        for (key, value) in &page {
            let session: SessionRow = decode(key, value)?;
            if session.last_ms.saturating_add(SESSION_TTL_MS) < now_ms && removed < SWEEP_MAX {
                removed += 1;
                forget(state, key.clone())?;
            }
        }
        match page.last() {
            Some((last, _)) if page.len() == PAGE_ROWS => from = after(last),
            _ => break,
        }
    }
    Ok(())
}

pub(super) fn correct<K: Kv>(state: &mut State<K>, correction: Correction) -> Result<(), KvError> {
    state.put_last_sweep_ms(correction.to_ms);
    let prefix = Key::of(Table::Session).done();
    for (key, value) in state.range(&prefix, &prefix_end(&prefix), usize::MAX)? {
        let mut session: SessionRow = decode(&key, &value)?;
        session.last_ms = correction.shifted(session.last_ms);
        state.put_row(key, &session);
    }
    Ok(())
}

fn forget<K: Kv>(state: &mut State<K>, session_key: RowKey) -> Result<(), KvError> {
    let answers = Key::of(Table::Answer).bytes(&session_key[1..]).done();
    delete_range(state, &answers, &prefix_end(&answers))?;
    state.delete(session_key);
    Ok(())
}
