//! Why a mirror cannot be written or read.

use crate::target::fault::{BucketFault, FaultCause};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_proto::units::counted;
use qsfs_zstor::id::DatafileId;
use std::io;
use std::path::{Path, PathBuf};

/// Why a mirror cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// The address of the target or its credentials cannot be used.
    #[error("{0}")]
    Usage(String),
    /// The bucket belongs to the cluster that is to be copied.
    #[error(
        "the bucket is served by an S3 gateway of this cluster, so it would be no copy outside the cluster; choose \
         another server. A mirror that is there already can still be read"
    )]
    OwnGateway,
    /// The directory is not where it was, or its disk is not mounted.
    #[error(
        "{} has no mirror of this volume, and {reason}; mount its disk, or begin a new mirror there by running \
         `qsfs mirror` once with --create",
        path.display()
    )]
    Unplugged {
        /// The target.
        path: PathBuf,
        /// Why no mirror is begun there.
        reason: String,
    },
    /// The mirror would fill the disk of the system.
    #[error(
        "{} is on the system disk, which has too little room left; mount the disk of the mirror, or choose another \
         directory",
        .0.display()
    )]
    SystemDiskFull(PathBuf),
    /// The disk of the mirror has no room for a file.
    #[error(
        "the disk of {} is full; if `qsfs extract --list` shows earlier states there, a shorter --keep gives their \
         space back. Otherwise remove other files, or use a larger disk",
        .0.display()
    )]
    Full(PathBuf),
    /// A file or directory cannot be used.
    #[error("cannot {step} {}: {source}", path.display())]
    Io {
        /// What was attempted.
        step: &'static str,
        /// The path on which the step failed.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A request to the bucket has failed, also when it was repeated.
    #[error("cannot {step} {url}: {source}")]
    Bucket {
        /// What was attempted.
        step: &'static str,
        /// The object or prefix.
        url: String,
        /// What went wrong.
        source: BucketFault,
    },
    /// A file of the mirror does not exist.
    #[error("the mirror lacks {0}")]
    Missing(String),
    /// A file of the mirror has wrong bytes.
    #[error("{0} of the mirror is damaged")]
    Damaged(String),
    /// The server works, but does not deliver this object, for example because it has archived it.
    #[error(transparent)]
    Withheld(Box<Self>),
    /// A later version of QSFS has written a state.
    #[error("{0} of the mirror has a format that this version of qsfs does not know; upgrade it")]
    NewerFormat(String),
    /// The target does not list a file that it has just stored.
    #[error(
        "the target does not list what it has just stored, so it cannot hold a mirror; choose another server"
    )]
    Inconsistent,
    /// The metadata service does not answer, or refuses.
    #[error(transparent)]
    Metad(#[from] MetadError),
    /// The cluster cannot deliver datafiles that the next state needs.
    #[error(
        "the cluster cannot deliver {}, such as {datafile} ({reason}); `qsfs status` shows which backends are missing",
        counted(*count, "datafile")
    )]
    Unreadable {
        /// The number of such datafiles that were tried.
        count: u64,
        /// One of them.
        datafile: DatafileId,
        /// Why it cannot be read.
        reason: String,
    },
    /// The cluster cannot deliver a datafile, and waiting for backends would not help. Only the loss of a journal or a
    /// checkpoint ends a round.
    #[error(
        "the cluster has lost a part of datafile {datafile}, without which no new state can be read; `qsfs status` \
         says what to do"
    )]
    Lost {
        /// The datafile.
        datafile: DatafileId,
        /// A lost byte of its object.
        offset: u64,
    },
    /// The pieces of a shard have correct checksums, but are not what the writer has stored.
    #[error("shard {0} differs from its record")]
    WrongShard(usize),
    /// The file with this path has not reached the target as it was read.
    #[error("{0} changed in memory while it was copied; test the memory of this machine")]
    ChangedInMemory(String),
    /// No state was completed in many attempts.
    #[error(
        "no state gets complete, because the volume replaces its data faster than it is copied; raise --upload-limit, \
         or keep replaced data longer with `qsfs volume set VOLUME --retain 1d`"
    )]
    Outrun,
    /// Another copier has announced that it deletes objects which the next state needs.
    #[error("another copier is deleting objects that the next state needs; try again in an hour")]
    Swept,
    /// The newest state is from a writer that this cluster does not know.
    #[error(
        "another cluster has continued this mirror, after `qsfs recover mirror` or a takeover. Two clusters must not \
         share a mirror, so stop the copier of one. If this cluster has the true volume, give it a new target, or run \
         this once with --create; then do not combine this mirror with disks until those states have expired"
    )]
    Continued,
}

impl MirrorError {
    /// Returns the kind, from which the exit code follows.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Usage(_) | Self::OwnGateway => ErrorKind::Usage,
            Self::Metad(error) => error.kind(),
            Self::Continued => ErrorKind::Held,
            Self::Missing(_)
            | Self::Damaged(_)
            | Self::Withheld(_)
            | Self::Unreadable { .. }
            | Self::Lost { .. }
            | Self::WrongShard(_) => ErrorKind::DataUnavailable,
            Self::Unplugged { .. }
            | Self::ChangedInMemory(_)
            | Self::SystemDiskFull(_)
            | Self::Full(_)
            | Self::Io { .. }
            | Self::Bucket { .. }
            | Self::NewerFormat(_)
            | Self::Inconsistent
            | Self::Outrun
            | Self::Swept => ErrorKind::Other,
        }
    }

    /// Whether one file is lost, while the target as a whole works.
    pub const fn is_loss(&self) -> bool {
        matches!(
            self,
            Self::Missing(_) | Self::Damaged(_) | Self::Withheld(_)
        )
    }

    /// Whether deleting files may help. Providers report a full bucket in many ways.
    pub(crate) const fn may_lack_room(&self) -> bool {
        matches!(
            self,
            Self::Full(_) | Self::SystemDiskFull(_) | Self::Bucket { .. }
        )
    }

    /// Whether the target has said that it has no room.
    pub(crate) fn lacks_room(&self) -> bool {
        matches!(self, Self::Full(_) | Self::SystemDiskFull(_))
            || self.cause() == Some(FaultCause::Full)
    }

    /// Returns why a request to a bucket has failed.
    pub(crate) fn cause(&self) -> Option<FaultCause> {
        match self {
            Self::Bucket { source, .. } => Some(source.cause()),
            _ => None,
        }
    }

    /// Whether the target has refused the request for lack of a permission, or because of a lock.
    pub(crate) fn is_denied(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::PermissionDenied,
            Self::Bucket { source, .. } => {
                matches!(source.cause(), FaultCause::Denied | FaultCause::Locked)
            }
            _ => false,
        }
    }

    /// Returns a function for `map_err` that names the step and the path.
    pub(crate) fn io(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { step, path, source }
    }
}
