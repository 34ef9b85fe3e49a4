//! Server of the control socket, in the process of the mount.

use super::{Answer, ChangedPath, LINE_BYTES_MAX, Line, Progress, Request, short_path};
use async_trait::async_trait;
use qsfs_proto::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The maximum length of a request.
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// The maximum number of requests that are served at the same time.
const CONNECTIONS_MAX: usize = 32;
/// The maximum number of progress lines that wait to be written. Further progress lines are dropped.
const PROGRESS_MAX: usize = 16;

/// The bytes of a line that are reserved for the JSON around a list of changes.
const LINE_FRAME_BYTES: usize = 128;

/// Error returned to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// As in [`Line::Error`].
    pub code: &'static str,
    /// Error text for users.
    pub text: String,
    /// Exit code for the command.
    pub exit_code: u8,
}

impl Refusal {
    /// Returns the last line of an answer that reports this refusal.
    pub(crate) fn into_line(self) -> Line {
        Line::Error {
            code: self.code.to_owned(),
            text: self.text,
            exit_code: self.exit_code,
        }
    }
}

impl Refusal {
    /// Describes an error for the client, whose exit code follows from `kind`.
    pub(crate) fn new(code: &'static str, kind: ErrorKind, error: impl ToString) -> Self {
        Self {
            code,
            text: error.to_string(),
            exit_code: kind.exit_code(),
        }
    }
}

/// Answers the requests of the control socket.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Answers one request. The handler should drop progress that the channel has no space for.
    async fn handle(
        &self,
        request: Request,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Answer, Refusal>;
}

/// Binds the control socket, replacing a socket that a killed mount left behind. The lock of the state directory
/// ensures that no other mount uses the socket.
pub fn bind(path: &Path) -> std::io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let (_dir, short) = short_path(path)?;
    let listener = UnixListener::bind(&short)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves requests until cancelled.
pub async fn serve(
    listener: UnixListener,
    handler: Arc<dyn Handler>,
    cancelled: CancellationToken,
) {
    let free = Arc::new(tokio::sync::Semaphore::new(CONNECTIONS_MAX));
    loop {
        let accepted = tokio::select! {
            () = cancelled.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                let Ok(permit) = Arc::clone(&free).acquire_owned().await else {
                    return;
                };
                let handler = Arc::clone(&handler);
                tokio::spawn(async move {
                    if let Err(error) = answer(stream, handler).await {
                        tracing::debug!(%error, "a client of the control socket disconnected");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "the control socket cannot accept a connection");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
    }
}

async fn answer(stream: UnixStream, handler: Arc<dyn Handler>) -> std::io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut text = Vec::new();
    BufReader::new(read)
        .take(REQUEST_BYTES_MAX)
        .read_until(b'\n', &mut text)
        .await?;
    let (sender, mut progress) = mpsc::channel(PROGRESS_MAX);
    let request = serde_json::from_slice::<Request>(&text);
    let handling = async move {
        match request {
            Ok(request) => handler.handle(request, sender).await,
            Err(error) => Err(Refusal::new(
                "INVALID",
                ErrorKind::Usage,
                format!("invalid request: {error}"),
            )),
        }
    };
    tokio::pin!(handling);
    let last = loop {
        tokio::select! {
            biased;
            Some(step) = progress.recv() => write_line(&mut write, &Line::Progress(step)).await?,
            outcome = &mut handling => break outcome,
        }
    };
    while let Ok(step) = progress.try_recv() {
        write_line(&mut write, &Line::Progress(step)).await?;
    }
    let line = match last {
        Ok(Answer::Changes { changes }) => return write_changes(&mut write, changes).await,
        Ok(answer) => Line::Done { answer },
        Err(refusal) => refusal.into_line(),
    };
    write_line(&mut write, &line).await
}

/// Writes the changes in as few lines as possible, because older clients understand only an answer of one line.
async fn write_changes(
    write: &mut (impl AsyncWriteExt + Unpin),
    all: Vec<ChangedPath>,
) -> std::io::Result<()> {
    let mut changes = Vec::new();
    let mut bytes = LINE_FRAME_BYTES;
    for change in all {
        let more = serde_json::to_vec(&change)?.len() + 1;
        if bytes + more > LINE_BYTES_MAX {
            write_line(write, &Line::Changes { changes }).await?;
            (changes, bytes) = (Vec::new(), LINE_FRAME_BYTES);
        }
        changes.push(change);
        bytes += more;
    }
    let answer = Answer::Changes { changes };
    write_line(write, &Line::Done { answer }).await
}

async fn write_line(write: &mut (impl AsyncWriteExt + Unpin), line: &Line) -> std::io::Result<()> {
    let mut text = serde_json::to_vec(line)?;
    text.push(b'\n');
    write.write_all(&text).await
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::control::{Client, ControlError, Synced};

    struct Echo;

    /// More changes than one line holds.
    fn long_list() -> Vec<ChangedPath> {
        let change = |number: usize| ChangedPath {
            change: crate::control::ChangeKind::Added,
            path: format!("{}{number}", "d".repeat(4_000)).into(),
            renamed_from: "".into(),
        };
        (0..LINE_BYTES_MAX / 4_000).map(change).collect()
    }

    #[async_trait]
    impl Handler for Echo {
        async fn handle(
            &self,
            request: Request,
            progress: mpsc::Sender<Progress>,
        ) -> Result<Answer, Refusal> {
            match request {
                Request::Sync { .. } => {
                    progress
                        .send(Progress {
                            done_bytes: 1,
                            total_bytes: 2,
                            ..Progress::default()
                        })
                        .await
                        .unwrap();
                    Ok(Answer::Synced(Synced::default()))
                }
                Request::Changes { .. } => Ok(Answer::Changes {
                    changes: long_list(),
                }),
                _ => Err(Refusal {
                    code: "POLICY",
                    text: "below policy".to_owned(),
                    exit_code: 15,
                }),
            }
        }
    }

    #[tokio::test]
    async fn requests_are_answered_with_progress_over_a_long_path() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("d".repeat(100)).join("e".repeat(100));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join("control.sock");
        let cancelled = CancellationToken::new();
        let server = tokio::spawn(serve(
            bind(&path).unwrap(),
            Arc::new(Echo),
            cancelled.clone(),
        ));
        let client = Client::new(&path);
        let mut steps = Vec::new();
        let sync = Request::Sync {
            timeout_ms: None,
            allow_degraded: false,
        };
        let answer = client
            .ask(&sync, |step| steps.push(step.done_bytes))
            .await
            .unwrap();
        assert_eq!(
            (answer, steps),
            (Answer::Synced(Synced::default()), vec![1])
        );
        let diff = Request::Changes {
            from: "s".to_owned(),
            to: None,
        };
        let changes = long_list();
        assert!(client.ask(&diff, |_| {}).await.unwrap() == Answer::Changes { changes });
        let refused = client.ask(&Request::Evict, |_| {}).await.unwrap_err();
        assert!(
            matches!(&refused, ControlError::Refused { code, exit_code: 15, .. } if code == "POLICY")
        );
        cancelled.cancel();
        server.await.unwrap();
    }
}
