//! Commands that iterate over the keys of a namespace.

use super::cursor;
use super::namespace_commands::blocking;
use super::resp::{RespValue, engine_error};
use super::session::ClientSession;
use super::value_commands::only_key;
use crate::engine::{EngineError, KEY_BYTES_MAX, KeyPage, Mode, Namespace};
use bytes::Bytes;
use std::sync::Arc;

/// Maximum number of keys in an answer to SCAN; about as many as 0-db returns in its 2 ms.
const SCAN_KEYS_MAX: usize = 1000;
/// KSCAN returns all matches in one answer; larger results are rejected.
const KSCAN_BYTES_MAX: usize = 8 << 20;

fn keys(namespace: &Namespace) -> usize {
    usize::try_from(namespace.key_count()).unwrap_or(usize::MAX)
}

/// Upper limit for the memory used by an answer to SCAN: a row of three parts for every key.
pub(super) fn page_bytes_max(namespace: &Namespace) -> usize {
    keys(namespace).min(SCAN_KEYS_MAX) * (KEY_BYTES_MAX + 4 * size_of::<RespValue>())
}

/// Like [`page_bytes_max`], for KSCAN.
pub(super) fn kscan_bytes_max(namespace: &Namespace) -> usize {
    let all = keys(namespace).saturating_mul(KEY_BYTES_MAX + size_of::<RespValue>());
    all.min(KSCAN_BYTES_MAX)
}

/// SCAN and RSCAN. Arguments after the cursor are ignored, as in 0-db.
pub(super) async fn scan(
    session: &ClientSession,
    request: &[Bytes],
    pages: fn(&Namespace, Option<u64>, usize) -> Result<KeyPage, EngineError>,
) -> Result<RespValue, RespValue> {
    let namespace = Arc::clone(session.readable()?);
    let position = match request.get(1) {
        None => None,
        Some(cursor) => {
            let position = cursor::decode(namespace.name(), cursor);
            Some(position.ok_or_else(|| RespValue::error("Invalid key format"))?)
        }
    };
    let name = namespace.name().to_owned();
    // In sequential mode, parts of the index may have to be read from disk.
    let page = if namespace.settings().mode == Mode::Sequential {
        blocking(session, move |_| pages(&namespace, position, SCAN_KEYS_MAX)).await?
    } else {
        let page = pages(&namespace, position, SCAN_KEYS_MAX);
        page.map_err(|error| engine_error(&error))?
    };
    let Some(last) = page.next else {
        return Err(RespValue::error("No more data"));
    };
    let rows = page.keys.into_iter().map(|stat| {
        RespValue::Array(vec![
            RespValue::Bulk(stat.key),
            RespValue::integer(u64::from(stat.bytes)),
            RespValue::integer(u64::from(stat.timestamp)),
        ])
    });
    Ok(RespValue::Array(vec![
        RespValue::Bulk(cursor::encode(&name, last)),
        RespValue::Array(rows.collect()),
    ]))
}

pub(super) async fn kscan(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    let namespace = session.readable()?;
    if namespace.settings().mode == Mode::Sequential {
        return Err(RespValue::error(
            "Index running mode doesn't support this feature",
        ));
    }
    let prefix = only_key(request)?;
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut position = None;
    loop {
        let page = namespace.keys_after(position, SCAN_KEYS_MAX);
        let page = page.map_err(|error| engine_error(&error))?;
        for stat in page.keys {
            if stat.key.starts_with(prefix) {
                bytes += stat.key.len() + size_of::<RespValue>();
                found.push(RespValue::Bulk(stat.key));
            }
        }
        if bytes > KSCAN_BYTES_MAX {
            return Err(RespValue::error(
                "Too many keys match, use SCAN or a longer prefix",
            ));
        }
        if page.next.is_none() {
            break;
        }
        position = page.next;
        // Let other tasks run during the scan of a large namespace.
        tokio::task::yield_now().await;
    }
    if found.is_empty() {
        return Err(RespValue::error("No keys match"));
    }
    Ok(RespValue::Array(vec![
        RespValue::bulk("0"),
        RespValue::Array(found),
    ]))
}

pub(super) fn keycur(session: &ClientSession, request: &[Bytes]) -> Result<RespValue, RespValue> {
    let key = only_key(request)?;
    let namespace = session.readable()?;
    match namespace.stat(key) {
        Ok(Some(stat)) => Ok(RespValue::Bulk(cursor::encode(
            namespace.name(),
            stat.position,
        ))),
        Ok(None) => Err(RespValue::error("Key not found")),
        Err(error) => Err(engine_error(&error)),
    }
}

pub(super) fn dbsize(session: &ClientSession) -> Result<RespValue, RespValue> {
    let usage = session.current()?.usage();
    Ok(RespValue::integer(
        usage.map_err(|error| engine_error(&error))?.keys,
    ))
}
