//! Handling of a full disk: a node does not start without free space, and one that ran out of space reports it and
//! waits.
//!
//! ```text
//! a write fails: no space --> Raft has stopped (nothing was acknowledged) --> wait, report to the peers --+
//! a start without space   --> wait ----------------------------------------------> space is free again <--+
//! the process starts again (`qsfs metad serve` replaces itself) <------------------+
//! ```
//!
//! The process that ran out of space never continues: only reading the files again shows which writes succeeded.
//! Waiting saves an operator from having to restart it.

use super::{Core, NodeError};
use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use qsfs_zstor::id::MetadId;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Free bytes needed to start a node. Opening the log and the state writes to the disk, and a write that fails there
/// looks like damage.
const START_BYTES: u64 = 1 << 20;

/// Free bytes at which a node restarts after it ran out of space: two segments of the log, so that it does not stop
/// again at once.
const RESUME_BYTES: u64 = 32 << 20;

/// Minimum time between running out of space and the restart of the node.
const RESTART_PAUSE: Duration = Duration::from_secs(5);

/// How often free space is checked; it is logged at every `LOG_EVERY`th check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOG_EVERY: u32 = 60;

/// Free and total bytes of the filesystem of a directory.
fn disk_space(dir: &Path) -> Result<(u64, u64), NodeError> {
    let found = statvfs(dir).map_err(|errno| NodeError::Io {
        step: "read the free space of",
        path: dir.to_owned(),
        source: errno.into(),
    })?;
    let bytes = |blocks: u64| blocks * found.fragment_size();
    Ok((bytes(found.blocks_available()), bytes(found.blocks())))
}

/// Waits until there is enough space to start.
pub(super) async fn wait_to_start(
    dir: &Path,
    shutdown: &CancellationToken,
) -> Result<(), NodeError> {
    wait(dir, START_BYTES, shutdown, |_, _| {}).await
}

/// Waits until there is enough space to restart. Reports the disk to all peers meanwhile, so that the status shows the
/// cause.
pub(super) async fn wait_to_restart(
    dir: &Path,
    core: &Core,
    shutdown: &CancellationToken,
) -> Result<(), NodeError> {
    let peers: Vec<(u64, String)> = {
        let metrics = core.raft.metrics();
        let metrics = metrics.borrow();
        let nodes = metrics.membership_config.nodes();
        let others = nodes.filter(|(id, _)| **id != metrics.id);
        others.map(|(id, node)| (*id, node.addr.clone())).collect()
    };
    let network = core.network.clone();
    wait(dir, RESUME_BYTES, shutdown, move |free, all| {
        network.update_own_info(|info| {
            info.disk_free_bytes = free;
            info.disk_bytes = all;
        });
        for (id, address) in peers.clone() {
            let network = network.clone();
            // A peer that does not lead refuses the request but still records the report.
            tokio::spawn(async move {
                let told = network
                    .request_read_index(MetadId(id), &address, POLL_INTERVAL)
                    .await;
                tracing::debug!(metad = id, ?told, "reported the full disk to a peer");
            });
        }
    })
    .await
}

/// Waits for a while and until there is enough space to restart. Free space does not show every cause (quotas, inodes),
/// hence the pause.
pub(super) async fn wait_after_full(
    dir: &Path,
    shutdown: &CancellationToken,
) -> Result<(), NodeError> {
    tokio::select! {
        () = tokio::time::sleep(RESTART_PAUSE) => {}
        () = shutdown.cancelled() => {}
    }
    wait(dir, RESUME_BYTES, shutdown, |_, _| {}).await
}

async fn wait(
    dir: &Path,
    wanted: u64,
    shutdown: &CancellationToken,
    tell: impl Fn(u64, u64),
) -> Result<(), NodeError> {
    for look in 0u32.. {
        let (free, all) = disk_space(dir)?;
        if free >= wanted {
            if look > 0 {
                tracing::info!(dir = %dir.display(), free, "there is free space again; this metad restarts");
            }
            return Ok(());
        }
        if look % LOG_EVERY == 0 {
            tracing::error!(
                free,
                wanted,
                "the disk of {} is full: this metad takes no part in the cluster; make room on it, and it continues \
                 by itself",
                dir.display()
            );
        }
        tell(free, all);
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = shutdown.cancelled() => break,
        }
    }
    Err(NodeError::Full {
        path: dir.to_owned(),
        reason: format!("less than {wanted} bytes are free"),
    })
}

/// Whether the error means that the disk is full.
pub(super) fn is_full(error: &NodeError) -> bool {
    matches!(error, NodeError::Full { .. })
}

/// Turns an error caused by a full disk into [`NodeError::Full`]. It compares texts, because openraft passes on nothing
/// else of a storage error.
pub(super) fn classify(error: NodeError, dir: &Path) -> NodeError {
    let text = error.to_string();
    let full = |errno: Errno| text.contains(&io::Error::from(errno).to_string());
    if matches!(error, NodeError::Full { .. }) || !(full(Errno::ENOSPC) || full(Errno::EDQUOT)) {
        return error;
    }
    NodeError::Full {
        path: dir.to_owned(),
        reason: text,
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::log::LogError;
    use std::path::PathBuf;

    #[test]
    fn an_end_for_want_of_room_says_where_and_what_to_do() {
        let dir = PathBuf::from("/data");
        let vote = "when Write Vote: write /data/log/vote: No space left on device (os error 28)";
        let errors = [
            NodeError::Raft(vote.into()),
            NodeError::Log(LogError::Io {
                step: "list",
                path: dir.clone(),
                source: io::Error::from(Errno::EDQUOT),
            }),
        ];
        for error in errors {
            let named = classify(error, &dir);
            assert!(matches!(named, NodeError::Full { .. }), "{named}");
            let text = classify(named, &dir).to_string();
            assert!(text.starts_with("the disk of /data is full ("), "{text}");
            assert!(text.contains("make room"), "{text}");
            assert_eq!(text.matches("is full").count(), 1, "{text}");
        }
        let other = NodeError::Raft("write /data/log/vote: Input/output error (os error 5)".into());
        assert!(matches!(classify(other, &dir), NodeError::Raft(_)));
    }

    #[tokio::test]
    async fn a_start_waits_for_room_until_it_is_told_to_end() {
        let dir = tempfile::tempdir().unwrap();
        let shutdown = CancellationToken::new();
        wait_to_start(dir.path(), &shutdown).await.unwrap();
        let gone = wait_to_start(&dir.path().join("gone"), &shutdown).await;
        assert!(matches!(gone, Err(NodeError::Io { .. })), "{gone:?}");
        let said = std::cell::Cell::new(0);
        let more_than_there_is = wait(dir.path(), u64::MAX, &shutdown, |free, all| {
            assert!(free <= all);
            said.set(said.get() + 1);
            if said.get() == 2 {
                shutdown.cancel();
            }
        });
        let ended = more_than_there_is.await.unwrap_err();
        assert!(is_full(&ended), "{ended}");
        assert_eq!(said.get(), 2);
    }
}
