//! Replaces the process of a mount without unmounting.
//!
//! ```text
//! new process                         old process
//! checks kit and cluster
//!             -- request ---------->  compares, pauses the mount, suspends the volume
//!             <- state, device, lock  executes its own program again, which ends its threads and closes its files
//!             <- stopped ----------   waits, and keeps state, device and lock
//! recovers the volume
//!             -- serving ---------->  ends
//! ```
//!
//! Until the old process executes itself, it can simply go on. If the new process ends after that without `serving`, it
//! has read no request, so the old process recovers the volume from the same state. Only one process at a time ever
//! reads requests or uses the state directory.

mod channel;
mod messages;
mod predecessor;
pub(crate) mod successor;
mod systemd;

pub(crate) use predecessor::ReplaceListener;
pub use predecessor::{SuccessorOutcome, wait_for_successor};
pub use successor::take_mount;

use crate::fuse::SavedConnection;
use channel::ReplaceChannel;
use messages::{HandedState, ReplaceMessage};
use qsfs_volume::InheritedVolume;
use qsfs_volume::session::SuspendError;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Why the process of a mount was not replaced. The texts continue a sentence that names the mount.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplaceError {
    /// No volume is mounted at the directory.
    #[error("no volume is mounted there; leave out --replace")]
    NotMounted,
    /// Nobody listens in the state directory.
    #[error(
        "no process offers it in {}. The mount has another state directory, its process has ended or is older than \
         0.7.0 (0.8.0 for a shared mount), or it shows an earlier state; give its --state-dir, or unmount it and mount \
         again",
        .0.display()
    )]
    NotOffered(PathBuf),
    /// The two programs do not understand each other.
    #[error(
        "its program has version {0} of this procedure, and the new one {1}; unmount it and mount again"
    )]
    Version(u32, u32),
    /// The new process asks for something that lasts as long as the mount.
    #[error("it has the {what} `{running}`, which cannot change to `{wanted}` without unmounting")]
    Differs {
        /// What differs.
        what: &'static str,
        /// The value of the running mount.
        running: String,
        /// The value of the new process.
        wanted: String,
    },
    /// The new process would not belong to the service of the old process.
    #[error("it is a service of systemd; use `systemctl reload qsfs-mount@NAME`")]
    Service,
    /// Requests in progress did not end in time.
    #[error("some of its requests still wait for the cluster or for free space; try again later")]
    Busy,
    /// The volume cannot be continued now.
    #[error(transparent)]
    Suspend(#[from] SuspendError),
    /// The old process has refused for this reason, and goes on.
    #[error("{0}")]
    Refused(String),
    /// The other process cannot be reached or understood.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A paused mount that this process is to continue. Nothing in this process may use the mount point before that.
#[derive(Debug)]
pub struct InheritedMount {
    pub(crate) mount_point: PathBuf,
    state_dir: PathBuf,
    pub(crate) device: OwnedFd,
    pub(crate) connection: SavedConnection,
    pub(crate) volume: Arc<InheritedVolume>,
    /// `None` in an old process that takes its mount back. The channel is never closed, because the old process takes
    /// that for the end of this process.
    predecessor: Option<&'static ReplaceChannel>,
    has_served: AtomicBool,
}

impl InheritedMount {
    fn new(
        state: HandedState,
        device: OwnedFd,
        lock: OwnedFd,
        predecessor: Option<ReplaceChannel>,
    ) -> Arc<Self> {
        Arc::new(Self {
            mount_point: state.mount_point.into(),
            state_dir: state.state_dir.into(),
            device,
            connection: state.connection,
            volume: Arc::new(InheritedVolume::new(state.session, lock.into())),
            predecessor: predecessor.map(|channel| &*Box::leak(Box::new(channel))),
            has_served: AtomicBool::new(false),
        })
    }

    /// Returns the state directory of the mount.
    pub fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// Whether this process has begun to read requests. The inherited state is then outdated, and must not be used
    /// again.
    pub fn has_served(&self) -> bool {
        self.has_served.load(Ordering::Acquire)
    }

    /// Must be called before the first request is read.
    pub(crate) fn begin_serving(&self) -> io::Result<()> {
        match self
            .predecessor
            .map(|channel| channel.send(&ReplaceMessage::Serving, &[]))
        {
            // An old process that has ended cannot take the mount back.
            Some(Err(error)) if !channel::is_closed(&error) => return Err(error),
            _ => self.has_served.store(true, Ordering::Release),
        }
        Ok(())
    }
}
