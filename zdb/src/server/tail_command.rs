//! `TAIL key request`: hands a request to the program that runs the server. Agents store the tails of volumes with it, so that they need
//! no second port. The caller needs the right to set `key`.

use super::resp::RespValue;
use super::session::ClientSession;
use bytes::Bytes;
use futures::future::BoxFuture;

/// Answers `TAIL`.
pub trait TailHandler: Send + Sync + std::fmt::Debug {
    /// Memory to reserve for the answer to a request; 0 if it is small.
    fn answer_bytes_max(&self, request: &[u8]) -> usize;

    /// Carries out a request on a connection that has selected this namespace.
    fn handle(&self, namespace: &str, key: &[u8], request: Bytes) -> BoxFuture<'static, Bytes>;
}

pub(super) async fn execute(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    let (Some(handler), [_, key, request]) = (&session.server.config.tail, request) else {
        return Err(RespValue::error("Command not supported"));
    };
    let answer = handler.handle(session.writable()?.name(), key, request.clone());
    Ok(RespValue::Bulk(answer.await))
}
