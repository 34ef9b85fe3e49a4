//! Tells whether the state has changed since the last stored backup. A needless backup would wake sleeping disks.

use crate::state::kv::KvError;
use crate::state::row::{Table, encode};
use crate::state_machine::StateMachine;

/// Number of rows that are read at once. Entries are applied between two pages.
const PAGE_ROWS: usize = 256;

/// Whether the renewal of a lease changes this row.
fn changes_when_idle(key: &[u8]) -> bool {
    let tables = [Table::Answer, Table::Session, Table::Volume].map(|table| table as u8);
    key.split_first().is_some_and(|(table, name)| {
        tables.contains(table) || (*table == Table::Single as u8 && name == b"time")
    })
}

/// Hashes the state, without what the renewals of leases change. Blocking.
///
/// Call it before the backup is copied: a change in between then causes one more backup, and is never missed.
pub(super) fn fingerprint(machine: &StateMachine) -> Result<blake3::Hash, KvError> {
    let mut volumes = machine.read(|state| state.volumes())?;
    for lease in volumes
        .iter_mut()
        .filter_map(|volume| volume.lease.as_mut())
    {
        lease.expires_ms = 0;
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(&encode(&volumes));
    // The keys of all tables begin with a letter. Raft's own row does not.
    let mut from = vec![b'A'];
    loop {
        let page = machine.read(|state| state.range(&from, &[b'z' + 1], PAGE_ROWS))?;
        let Some((last, _)) = page.last() else {
            return Ok(hasher.finalize());
        };
        from = [&last[..], &[0]].concat();
        for (key, value) in page.iter().filter(|(key, _)| !changes_when_idle(key)) {
            hasher.update(&encode(&(&key[..], value)));
        }
    }
}
