//! Client of the control socket, for commands.

#[doc(hidden)]
pub use crate::compat::control::*;

use super::requests::Call;
use super::{Answer, LINE_BYTES_MAX, Line, Progress, Request, short_path};
use qsfs_fs::filesystem::CONTROL_XATTR;
use qsfs_proto::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// Error of a request to a mount.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The path is not inside a mounted volume.
    #[error("{} is not inside a mounted QSFS volume", .0.display())]
    NotMounted(PathBuf),
    /// The socket cannot be reached or was closed without an answer.
    #[error("the mount does not answer on {}: {reason}", path.display())]
    Unreachable {
        /// Socket.
        path: PathBuf,
        /// Error of the operating system.
        reason: std::io::Error,
    },
    /// The answer cannot be parsed.
    #[error("cannot understand the answer of the mount: {0}")]
    Answer(String),
    /// The mount refused the request or failed to carry it out.
    #[error("{text}")]
    Refused {
        /// As in [`Line::Error`].
        code: String,
        /// Error text for users.
        text: String,
        /// Exit code for the command.
        exit_code: u8,
    },
}

impl ControlError {
    /// Returns the kind of this error.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused { exit_code, .. } => ErrorKind::from_exit_code(*exit_code),
            Self::NotMounted(_) | Self::Unreachable { .. } | Self::Answer(_) => ErrorKind::Other,
        }
    }

    /// Returns the exit code of a command that ends with this error.
    pub const fn exit_code(&self) -> u8 {
        match self {
            // A newer mount may send a code that this version has no kind for.
            Self::Refused { exit_code, .. } => *exit_code,
            _ => self.kind().exit_code(),
        }
    }
}

/// The mount that a path is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountLocation {
    /// Root of the mount.
    pub root: PathBuf,
    /// Its control socket.
    pub socket: PathBuf,
    /// The path, relative to the root.
    pub below: PathBuf,
}

/// Finds the mount that a path is in.
pub fn find(path: &Path) -> Result<MountLocation, ControlError> {
    let not_mounted = || ControlError::NotMounted(path.to_owned());
    let real = path.canonicalize().map_err(|_| not_mounted())?;
    for root in real.ancestors() {
        if let Some(socket) = control_xattr(root) {
            let below = real.strip_prefix(root).unwrap_or(Path::new("")).to_owned();
            return Ok(MountLocation {
                root: root.to_owned(),
                socket,
                below,
            });
        }
    }
    Err(not_mounted())
}

fn control_xattr(dir: &Path) -> Option<PathBuf> {
    let mut value = [0_u8; 4096];
    let bytes = rustix::fs::getxattr(dir, CONTROL_XATTR, &mut value).ok()?;
    Some(PathBuf::from(std::ffi::OsStr::from_bytes(&value[..bytes])))
}

/// Sends requests to one mount.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
}

impl Client {
    /// Creates a client for the control socket at this path.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
        }
    }

    /// Creates a client for the mount that contains `path`.
    pub fn find(path: &Path) -> Result<Self, ControlError> {
        Ok(Self::new(find(path)?.socket))
    }

    /// Sends one of the [`super::requests`] and waits for its answer.
    pub async fn call<C: Call>(&self, request: C) -> Result<C::Output, ControlError> {
        self.call_with_progress(request, |_| {}).await
    }

    /// As [`Self::call`], and calls `progress` whenever the mount reports progress.
    pub async fn call_with_progress<C: Call>(
        &self,
        request: C,
        progress: impl FnMut(Progress),
    ) -> Result<C::Output, ControlError> {
        let answer = self.ask(&request.into(), progress).await?;
        C::output(answer)
            .ok_or_else(|| ControlError::Answer("it belongs to another request".to_owned()))
    }

    /// Sends a request in its wire form and waits for the answer. `progress` is called for every progress line.
    pub async fn ask(
        &self,
        request: &Request,
        mut progress: impl FnMut(Progress),
    ) -> Result<Answer, ControlError> {
        let unreachable = |reason| ControlError::Unreachable {
            path: self.socket.clone(),
            reason,
        };
        let (_dir, short) = short_path(&self.socket).map_err(unreachable)?;
        let mut stream = UnixStream::connect(&short).await.map_err(unreachable)?;
        let mut line =
            serde_json::to_vec(request).map_err(|error| ControlError::Answer(error.to_string()))?;
        line.push(b'\n');
        stream.write_all(&line).await.map_err(unreachable)?;
        let mut reader = BufReader::new(stream);
        let mut earlier_changes = Vec::new();
        loop {
            let mut text = Vec::new();
            let limit = LINE_BYTES_MAX as u64;
            (&mut reader)
                .take(limit)
                .read_until(b'\n', &mut text)
                .await
                .map_err(unreachable)?;
            if text.is_empty() {
                return Err(unreachable(std::io::ErrorKind::UnexpectedEof.into()));
            }
            let line = serde_json::from_slice(&text)
                .map_err(|error| ControlError::Answer(error.to_string()))?;
            match line {
                Line::Progress(step) => progress(step),
                Line::Changes { changes } => earlier_changes.extend(changes),
                Line::Done { mut answer } => {
                    if let Answer::Changes { changes } = &mut answer {
                        earlier_changes.append(changes);
                        *changes = earlier_changes;
                    }
                    return Ok(answer);
                }
                Line::Error {
                    code,
                    text,
                    exit_code,
                } => {
                    return Err(ControlError::Refused {
                        code,
                        text,
                        exit_code,
                    });
                }
            }
        }
    }
}
