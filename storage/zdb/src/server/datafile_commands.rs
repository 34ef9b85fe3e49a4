//! The commands INDEX and DATA, which deal with datafiles.

use super::namespace_commands::{blocking, leading_number};
use super::resp::{INTERNAL, RespValue};
use super::session::ClientSession;
use crate::crc32c::crc32c;
use crate::engine::{EngineError, Namespace, RawEntry};
use bytes::Bytes;
use std::sync::Arc;

/// Offset of the first entry in a datafile of the original 0-db, and the size of an entry without
/// key and value. Clients of DATA RAW compute offsets with these numbers, so offsets are reported
/// in that format regardless of our own.
const FIRST_OFFSET: u64 = 28;
const ENTRY_BYTES: u64 = 18;
const SUBCOMMAND_BYTES_MAX: usize = 256;

/// The position of an entry in a datafile, in both formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RawPosition {
    file: u32,
    reported: u64,
    actual: u64,
    /// Offset of the previous entry as reported to clients; 0 for the first.
    previous: u64,
}

impl RawPosition {
    fn first(file: u32) -> Self {
        Self {
            file,
            reported: FIRST_OFFSET,
            actual: 0,
            previous: 0,
        }
    }

    fn after(self, entry: &RawEntry) -> Self {
        Self {
            reported: self.reported + ENTRY_BYTES + (entry.key.len() + entry.value.len()) as u64,
            actual: entry.next_offset,
            previous: self.reported,
            ..self
        }
    }
}

enum RawLookup {
    Entry(RawEntry, RawPosition),
    /// The datafile ends at or before this offset.
    End,
    /// No entry starts at this offset.
    NoEntry,
    NoFile,
}

/// Advance from `place` to the entry whose reported offset is `reported`.
fn walk(
    namespace: &Namespace,
    mut place: RawPosition,
    reported: u64,
) -> Result<RawLookup, EngineError> {
    if !namespace.has_datafile(place.file) {
        return Ok(RawLookup::NoFile);
    }
    loop {
        let Some(entry) = namespace.raw_entry(place.file, place.actual)? else {
            let is_end = reported >= place.reported;
            return Ok(if is_end {
                RawLookup::End
            } else {
                RawLookup::NoEntry
            });
        };
        if place.reported == reported {
            return Ok(RawLookup::Entry(entry, place));
        }
        if place.reported > reported {
            return Ok(RawLookup::NoEntry);
        }
        place = place.after(&entry);
    }
}

/// DATA RAW file offset.
pub(super) async fn data(
    session: &mut ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    if !subcommand(request)?.eq_ignore_ascii_case(b"RAW") {
        return Err(RespValue::error("Unknown DATA subcommand"));
    }
    // Further arguments are ignored, as in the original.
    let [_, _, file, offset, ..] = request else {
        return Err(RespValue::error("Missing arguments"));
    };
    let no_file = || RespValue::error("Invalid Request");
    let file = u32::try_from(number(file)).map_err(|_| no_file())?;
    let reported = number(offset);
    let namespace = Arc::clone(session.readable()?);
    let known = session.raw.take();
    let known = known.filter(|place| place.file == file && place.reported == reported);
    let place = known.unwrap_or(RawPosition::first(file));
    let found = blocking(session, move |_| match walk(&namespace, place, reported) {
        // Never return data that fails its checksum.
        Err(EngineError::Datafile(_) | EngineError::Corrupt(_)) => Ok(None),
        found => found.map(Some),
    });
    match found.await? {
        Some(RawLookup::Entry(entry, place)) => {
            session.raw = Some(place.after(&entry));
            Ok(raw_reply(entry, place))
        }
        Some(RawLookup::End) => Err(RespValue::error("EOF")),
        Some(RawLookup::NoFile) => Err(no_file()),
        Some(RawLookup::NoEntry) | None => Err(RespValue::error(INTERNAL)),
    }
}

fn raw_reply(entry: RawEntry, place: RawPosition) -> RespValue {
    RespValue::Array(vec![
        RespValue::Bulk(entry.key),
        RespValue::integer(place.previous),
        RespValue::bulk(format!("0x{:08x}", crc32c(&entry.value))),
        RespValue::Integer(i64::from(entry.deleted)),
        RespValue::integer(u64::from(entry.timestamp)),
        if entry.deleted {
            RespValue::Nil
        } else {
            RespValue::Bulk(entry.value)
        },
    ])
}

/// `INDEX DIRTY [RESET]`: list the datafiles with replaced or deleted entries. Adding entries does
/// not change existing index files of 0-db.
pub(super) fn index(session: &ClientSession, request: &[Bytes]) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    if !subcommand(request)?.eq_ignore_ascii_case(b"DIRTY") {
        return Err(RespValue::error("Unknown INDEX subcommand"));
    }
    let namespace = session.current()?;
    let [_, _, more] = request else {
        let dirty = namespace.replaced_datafiles().into_iter();
        let dirty = dirty.map(|file| RespValue::integer(u64::from(file)));
        return Ok(RespValue::Array(dirty.collect()));
    };
    if more.len() > SUBCOMMAND_BYTES_MAX {
        return Err(RespValue::error("Argument too long"));
    }
    if !more.eq_ignore_ascii_case(b"RESET") {
        return Err(RespValue::error("Unknown INDEX DIRTY subcommand"));
    }
    namespace.reset_dirty_datafiles();
    Ok(RespValue::ok())
}

/// The subcommand. No argument may be empty.
fn subcommand(request: &[Bytes]) -> Result<&Bytes, RespValue> {
    let [_, subcommand, ..] = request else {
        return Err(RespValue::error("Missing arguments"));
    };
    if request.iter().any(Bytes::is_empty) {
        return Err(RespValue::error("Invalid argument"));
    }
    if subcommand.len() > SUBCOMMAND_BYTES_MAX {
        return Err(RespValue::error("Argument too long"));
    }
    Ok(subcommand)
}

fn number(text: &[u8]) -> u64 {
    std::str::from_utf8(text).map_or(0, leading_number)
}
