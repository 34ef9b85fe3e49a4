//! Commands that deal with the server itself.

use super::namespace_commands::megabytes;
use super::resp::RespValue;
use super::session::ClientSession;
use crate::engine::SyncPolicy;
use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};

pub(super) fn time() -> RespValue {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    RespValue::Array(vec![
        RespValue::bulk(now.as_secs().to_string()),
        RespValue::bulk(now.subsec_micros().to_string()),
    ])
}

/// File format versions of the original, because DATA RAW returns entries in its format.
const DATA_VERSION: u32 = 3;
const INDEX_VERSION: u32 = 4;

/// INFO, with the fields of 0-db in the same order. Clients recognize a 0-db by the server name, so
/// it is the original's; the revisions tell this server apart, and whether writes are durable when
/// they are answered. The index causes no disk traffic of its own, so those numbers are 0.
pub(super) fn info(session: &ClientSession) -> RespValue {
    let server = &session.server;
    let counters = &server.counters;
    let uptime = server.started.elapsed().as_secs();
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let mut text = String::new();
    let _ = write!(
        text,
        "# server\nserver_name: 0-db (zdb)\nserver_revision: qsfs-{version}{unsynced}\nengine_revision: \
         qsfs-{version}\ninstance_id: {pid}\nboot_time: {boot}\nuptime: {uptime}\n\n# clients\nclients_lifetime: \
         {clients}\n\n# internals\nsequential_key_size: 8\ndata_version: {DATA_VERSION}\nindex_version: \
         {INDEX_VERSION}\n\n# stats\ncommands_executed: {executed}\ncommands_failed: {failed}\ncommands_unauthorized: \
         {unauthorized}\nindex_disk_read_failed: 0\nindex_disk_write_failed: 0\ndata_disk_read_failed: \
         {read_failed}\ndata_disk_write_failed: {write_failed}\n",
        version = env!("CARGO_PKG_VERSION"),
        unsynced = match server.engine.sync_policy() {
            SyncPolicy::Always => "",
            SyncPolicy::Interval(_) => "-unsynced",
        },
        pid = std::process::id(),
        boot = now.as_secs().saturating_sub(uptime),
        clients = counters.clients.get(),
        executed = counters.executed.get(),
        failed = counters.failed.get(),
        unauthorized = counters.unauthorized.get(),
        read_failed = counters.read_failed.get(),
        write_failed = counters.write_failed.get(),
    );
    for (name, bytes) in [
        ("index_disk_read", 0),
        ("index_disk_write", 0),
        ("data_disk_read", counters.read_bytes.get()),
        ("data_disk_write", counters.written_bytes.get()),
        ("network_rx", counters.received_bytes.get()),
        ("network_tx", counters.sent_bytes.get()),
    ] {
        let _ = writeln!(
            text,
            "{name}_bytes: {bytes}\n{name}_mb: {}",
            megabytes(bytes)
        );
    }
    RespValue::bulk(text)
}

/// STOP: shut the server down cleanly, if its configuration allows that.
pub(super) fn stop(session: &ClientSession) -> Result<RespValue, RespValue> {
    if !session.server.config.allow_stop {
        return Err(RespValue::error("Unauthorized"));
    }
    session.require_admin()?;
    tracing::info!(client = session.client, "asked to stop");
    session.server.shutdown.cancel();
    Ok(RespValue::simple("Stopping"))
}

/// HOOKS: lists recently run hooks. This server has none.
pub(super) fn hooks(session: &ClientSession) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    Ok(RespValue::Array(Vec::new()))
}

pub(super) fn mirror(session: &ClientSession) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    Err(RespValue::error("Mirroring is not supported"))
}
