//! Commands that only the servers of agents know, so that an agent needs no second port.
//!
//! | command | meaning |
//! | --- | --- |
//! | `TAIL key request` | a request about the tail of a volume |
//! | `PEEK key…` | the first bytes of the values, not verified |
//! | `LENGTHS key count` | the lengths of the values of consecutive keys, without reading a datafile |
//! | `LABEL [value]` | gets or sets the label of the cluster; needs no namespace |
//! | `POSITIONS` | how far the metadata had come, as each disk remembers it; needs no namespace |

use super::resp::{RespValue, engine_error};
use super::session::ClientSession;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;

/// Bytes of each value that `PEEK` returns: the header of a piece.
pub const PEEK_BYTES: usize = 160;
/// Maximum number of keys in one `LENGTHS`.
pub(crate) const LENGTHS_MAX: u32 = 4096;
/// The answer of `LENGTHS` for a key that does not exist.
pub(crate) const NO_LENGTH: u32 = u32::MAX;
/// What an agent puts before a replaced label that it keeps, so that a recovery does not look for a newer label.
pub const FORMER_LABEL_PREFIX: &[u8] = b"QSFSOLD1";

/// What the agent does for its server.
pub trait AgentHandler: Send + Sync + std::fmt::Debug {
    /// Memory to reserve for the answer to a request about a tail; 0 if it is small.
    fn tail_answer_bytes_max(&self, request: &[u8]) -> usize;

    /// Carries out a request about a tail on a connection that has selected this namespace.
    fn tail(&self, namespace: &str, key: &[u8], request: Bytes) -> BoxFuture<'static, Bytes>;

    /// The label, if there is one. Blocking.
    fn label(&self) -> Option<Bytes>;

    /// Stores the label durably; false if that fails. Blocking.
    fn set_label(&self, label: &[u8]) -> bool;

    /// A line for each disk that is there: the id of its backend, a space, and its position. It must not block.
    #[doc(hidden)]
    fn positions(&self) -> String {
        String::new()
    }

    /// Whether a value that was just written has changed in memory since its sender made it.
    #[doc(hidden)]
    fn is_damaged(&self, _key: &[u8], _value: &[u8]) -> bool {
        false
    }
}

fn handler(session: &ClientSession) -> Result<Arc<dyn AgentHandler>, RespValue> {
    session
        .server
        .config
        .agent
        .clone()
        .ok_or(RespValue::error("Command not supported"))
}

async fn blocking(
    work: impl FnOnce() -> Result<RespValue, RespValue> + Send + 'static,
) -> Result<RespValue, RespValue> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or(Err(RespValue::error("Internal Error")))
}

pub(super) async fn tail(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    let (handler, [_, key, request]) = (handler(session)?, request) else {
        return Err(RespValue::error("Invalid arguments"));
    };
    Ok(RespValue::Bulk(
        handler
            .tail(session.writable()?.name(), key, request.clone())
            .await,
    ))
}

pub(super) async fn peek(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    handler(session)?;
    let (namespace, keys) = (Arc::clone(session.readable()?), request[1..].to_vec());
    blocking(move || {
        let start = |key: &Bytes| {
            Ok(namespace
                .peek(key, PEEK_BYTES)?
                .map_or(RespValue::Nil, RespValue::Bulk))
        };
        let starts = namespace
            .is_alive()
            .and_then(|()| keys.iter().map(start).collect());
        starts
            .map(RespValue::Array)
            .map_err(|error| engine_error(&error))
    })
    .await
}

/// The last four bytes of the key and the count are big-endian numbers, and so is each length in the answer.
pub(super) async fn lengths(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    handler(session)?;
    let arguments = || {
        let [_, key, count] = request else {
            return None;
        };
        let (prefix, first) = key.split_last_chunk()?;
        let first = u32::from_be_bytes(*first);
        let count = u32::from_be_bytes(count[..].try_into().ok()?);
        let end = first.checked_add(count).filter(|_| count <= LENGTHS_MAX)?;
        Some((prefix.to_vec(), first..end))
    };
    let (prefix, numbers) = arguments().ok_or(RespValue::error("Invalid arguments"))?;
    let namespace = Arc::clone(session.readable()?);
    blocking(move || {
        let length = |number: u32| {
            let key = [&prefix[..], &number.to_be_bytes()].concat();
            Ok(namespace
                .readable_bytes(&key)?
                .unwrap_or(NO_LENGTH)
                .to_be_bytes())
        };
        let lengths: Result<Vec<_>, _> = namespace
            .is_alive()
            .and_then(|()| numbers.map(length).collect());
        lengths
            .map(|lengths| RespValue::Bulk(lengths.concat().into()))
            .map_err(|error| engine_error(&error))
    })
    .await
}

pub(super) fn positions(session: &ClientSession) -> Result<RespValue, RespValue> {
    Ok(RespValue::Bulk(handler(session)?.positions().into()))
}

pub(super) async fn label(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    let (handler, new) = (handler(session)?, request.get(1).cloned());
    blocking(move || match new {
        None => Ok(handler.label().map_or(RespValue::Nil, RespValue::Bulk)),
        Some(label) if handler.set_label(&label) => Ok(RespValue::ok()),
        Some(_) => Err(RespValue::error("No backend can store the label")),
    })
    .await
}
