//! Passes the requests of the control socket that only the writer can carry out to the leader of shared mounts.

use crate::control::server::Refusal;
use crate::control::{Answer, Line, Progress, QuotaChange, Request, SnapshotAction};
use crate::volume::control_handler::{ControlHandler, failed};
use bytes::Bytes;
use qsfs_shared::SharedMount;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Time between two reports of progress while the leader works.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The codes of refusals that commands tell apart.
const CODES: [&str; 7] = [
    "POLICY",
    "DEADLINE",
    "FENCED",
    "NOT_FOUND",
    "EXISTS",
    crate::control::DAMAGED,
    "READ_ONLY",
];

/// Whether only the leader can carry out this request.
pub(in crate::volume) fn needs_leader(request: &Request) -> bool {
    match request {
        Request::Sync { .. }
        | Request::Reencrypt
        | Request::AccessKeys { .. }
        | Request::AcceptLoss { .. } => true,
        Request::ConfirmGrants { confirmation } => confirmation.apply,
        Request::Snapshots { action } => !matches!(action, SnapshotAction::List),
        Request::Quota { change, .. } => !matches!(change, QuotaChange::Show),
        _ => false,
    }
}

/// Whether a request that needs the leader must follow all changes of its own mount, and so fails if these are blocked.
/// The others must work on a full volume, because they can make room.
pub(in crate::volume) const fn follows_changes(request: &Request) -> bool {
    match request {
        Request::Snapshots { action } => matches!(action, SnapshotAction::Create { .. }),
        Request::Sync { .. } | Request::Reencrypt => true,
        _ => false,
    }
}

/// Which of the changes that write-behind has queued a request must see.
pub(in crate::volume) enum Reads {
    Nothing,
    OwnChanges,
    AllChanges,
    /// As `AllChanges`, and no mount may go on owning a tree.
    ReleasedTrees,
}

pub(in crate::volume) const fn reads(request: &Request) -> Reads {
    match request {
        Request::Quota {
            change: QuotaChange::Show,
            ..
        }
        | Request::Info { .. }
        | Request::LocalParts { .. }
        | Request::Warm { .. }
        | Request::Pin { .. }
        | Request::Changes { .. }
        | Request::FindVersions { .. }
        | Request::Watch { waits: false, .. } => Reads::OwnChanges,
        Request::Quota { .. } => Reads::ReleasedTrees,
        Request::ConfirmGrants { confirmation } if confirmation.apply => Reads::ReleasedTrees,
        Request::Snapshots {
            action: SnapshotAction::Create { .. },
        } => Reads::AllChanges,
        _ => Reads::Nothing,
    }
}

/// Has the leader carry out a request.
pub(in crate::volume) async fn send(
    mount: &Arc<SharedMount>,
    request: &Request,
    progress: mpsc::Sender<Progress>,
) -> Result<Answer, Refusal> {
    with_progress(mount, &progress, send_until_answered(mount, request)).await
}

/// Reports what the mount has not sent yet, and for what it waits, until `sending` completes.
pub(in crate::volume) async fn with_progress<T>(
    mount: &SharedMount,
    progress: &mpsc::Sender<Progress>,
    sending: impl Future<Output = T>,
) -> T {
    let mut sending = std::pin::pin!(sending);
    loop {
        if let Ok(outcome) = tokio::time::timeout(PROGRESS_EVERY, &mut sending).await {
            return outcome;
        }
        let report = mount.report();
        // Progress is dropped if the client does not read it.
        let _ = progress.try_send(Progress {
            total_bytes: report.buffered_bytes,
            blocked: report.problem,
            ..Progress::default()
        });
    }
}

async fn send_until_answered(
    mount: &Arc<SharedMount>,
    request: &Request,
) -> Result<Answer, Refusal> {
    let command = Bytes::from(serde_json::to_vec(request).map_err(failed)?);
    let may_repeat = matches!(request, Request::Sync { .. } | Request::Reencrypt);
    loop {
        let output = mount
            .command_at_once(command.clone())
            .await
            .map_err(failed)?;
        match output.and_then(|output| serde_json::from_slice(&output).ok()) {
            Some(Line::Done { answer }) => return Ok(answer),
            // The leader has handed over or was taken over before it could finish.
            Some(Line::Error { code, .. })
                if may_repeat && ["READ_ONLY", "FENCED"].contains(&code.as_str()) => {}
            Some(Line::Error {
                code,
                text,
                exit_code,
            }) => {
                let code = CODES
                    .into_iter()
                    .find(|known| *known == code)
                    .unwrap_or("FAILED");
                return Err(Refusal {
                    code,
                    text,
                    exit_code,
                });
            }
            _ if may_repeat => {}
            _ => {
                return Err(failed(
                    "the connection to the leading mount has ended; check whether the command has taken effect, and \
                     repeat it if not",
                ));
            }
        }
        tokio::time::sleep(PROGRESS_EVERY).await;
    }
}

/// Carries out a request that [`send`] has sent, and returns the last line of its answer.
pub(super) async fn run(handler: &ControlHandler, command: &[u8]) -> Bytes {
    let outcome = match serde_json::from_slice(command) {
        Ok(request) if needs_leader(&request) => {
            handler.handle_here(request, mpsc::channel(1).0).await
        }
        _ => Err(failed(
            "the leading mount does not know this request; upgrade it",
        )),
    };
    let line = match outcome {
        Ok(answer) => Line::Done { answer },
        Err(refusal) => refusal.into_line(),
    };
    serde_json::to_vec(&line).unwrap_or_default().into()
}
