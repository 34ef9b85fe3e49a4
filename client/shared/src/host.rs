//! What a shared mount needs from the volume that it runs on. A simulation provides the same without a cluster.

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_types::api::{MetadError, Secret};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// A connection between two mounts. Others may read and change its bytes.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// The purpose of a connection. A mount has one of each to the leader, so that file contents delay nothing else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Small requests, their answers and journal records.
    Control,
    /// File contents.
    Bulk,
}

/// Who holds the lease of the volume, as far as this mount knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leadership {
    /// Nobody does, or this mount is still taking over.
    Vacant,
    /// This mount does, and its filesystem is writable.
    Here {
        /// The epoch of the lease.
        epoch: Epoch,
        /// The lifetime of a lease.
        ttl: Duration,
        /// Whether the former leader has released the lease. Otherwise it loses its locks at once.
        was_handed_over: bool,
    },
    /// Another shared mount does, under this epoch.
    Elsewhere(Epoch),
    /// A mount that is not shared does. The text names that mount.
    Unshared(String),
    /// The replica of this mount does not continue the history of the volume. The text says why.
    Lost(String),
}

/// How far a datafile of the leader is on its way to the backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatafileState {
    /// The datafile is being written or pushed.
    Unpushed,
    /// The push is blocked, so it is of no use to wait for it.
    Blocked,
    /// Every mount can fetch the datafile from the backends.
    Committed,
}

/// Data in datafiles of its own, to which the journal does not refer yet.
pub struct StagedData {
    /// The extents of each part of the data.
    pub extents: Vec<Vec<DataExtent>>,
    /// The datafiles are not released until this is dropped.
    pub protection: Box<dyn Send + Sync>,
}

/// The local directories of write-behind.
#[derive(Debug, Clone)]
pub struct QueuePlace {
    /// Exists only while the mount has a queue.
    pub queue: PathBuf,
    /// Gets a directory for each tree whose queued work is stranded.
    pub aside: PathBuf,
}

/// What limits the queue of write-behind.
#[derive(Debug, Clone, Copy)]
pub struct QueueLimits {
    /// How much may wait to be sent.
    pub at_risk: AtRiskLimit,
    /// The space that the local disk can still give.
    pub disk_bytes: u64,
    /// The part of the cache limit that the queue may take, including what it keeps of sent data.
    pub cache_bytes: u64,
}

/// How much data may wait to be sent.
#[derive(Debug, Clone, Copy)]
pub enum AtRiskLimit {
    /// What the link carries in this time.
    Time(Duration),
    /// This many bytes.
    Bytes(u64),
}

/// The access rules of a volume's S3 gateways. They are kept outside of the volume, where no snapshot or rollback
/// reaches them, and no read-only kit reads them.
#[async_trait]
pub trait AccessRules: Send + Sync {
    /// Reads the rules for these subjects. A rule that was not set is empty.
    async fn get(&self, subjects: &[String]) -> Result<Vec<Secret>, MetadError>;

    /// Sets a rule durably. Returns false if metad is too old to have rules. A volume that has reached its limit of
    /// rules gets [`MetadError::Denied`].
    async fn set(&self, subject: &str, rule: Secret) -> Result<bool, MetadError>;

    /// Reads the breaks of the volume.
    async fn breaks(&self) -> Result<qsfs_types::internal::VolumeBreaks, MetadError>;

    /// Returns the newest known epoch of the volume, without asking metad.
    fn newest_epoch(&self) -> Epoch;

    /// Returns the newest known epoch in which a writer has taken the tail over, without asking metad.
    fn tail_epoch(&self) -> Epoch {
        self.newest_epoch()
    }
}

/// The volume of one shared mount, and its way to the other mounts.
#[async_trait]
pub trait SharedHost: Send + Sync + 'static {
    /// Returns the id of the volume and its present key.
    fn key(&self) -> (VolumeId, VolumeKey);

    /// Returns the clock of the volume's cluster.
    #[doc(hidden)]
    fn clock(&self) -> qsfs_types::internal::ClusterClock {
        qsfs_types::internal::ClusterClock::default()
    }

    /// Returns the access rules, unless the volume is being opened again.
    #[doc(hidden)]
    fn access_rules(&self) -> Option<Arc<dyn AccessRules>> {
        None
    }

    /// Returns the time on a clock that never goes back, and that goes on while the machine sleeps.
    fn now(&self) -> Duration;

    /// Returns a receiver that always has the newest leadership.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Returns for how long no other mount can acquire the lease. It is zero unless this mount holds the lease.
    fn lease_left(&self) -> Duration;

    /// Returns a receiver with the number of the last operation that the next leader is sure to have.
    fn replicated(&self) -> watch::Receiver<u64>;

    /// Asks for the newest operations to be replicated at once, because a program waits for them.
    fn replicate_now(&self);

    /// Applies the next settled record of the leader to the replica. Returns false if that is not possible now; the
    /// host then gets the operation from the tail later. Blocking.
    fn apply(&self, sequence: u64, record: Bytes) -> bool;

    /// Connects to the leader of this epoch.
    async fn dial(&self, epoch: Epoch, lane: Lane) -> io::Result<Box<dyn ByteStream>>;

    /// Accepts the connections of other mounts to this leader, until the stream is dropped.
    fn accept(&self, epoch: Epoch) -> BoxStream<'static, Box<dyn ByteStream>>;

    /// Waits until the upload limit of this mount allows it to send so many bytes to the leader.
    async fn admit_upload(&self, bytes: usize);

    /// Opens the connections for a push, because an upload has begun to arrive. Does not wait for them.
    #[doc(hidden)]
    fn prepare_push(&self) {}

    /// Writes these parts to new datafiles, and starts their push. Blocking.
    fn stage(&self, parts: &[&[u8]]) -> Result<StagedData, StoreError>;

    /// Returns the state of a datafile that this leader has written or taken over.
    fn datafile_state(&self, datafile: DatafileId) -> DatafileState;

    /// Asks for the volume to be handed over to the mount with this holder id.
    async fn hand_over(&self, to: ClientId);

    /// Carries out a command that another mount has sent with [`crate::SharedMount::command`], and returns its output.
    async fn run_command(&self, command: Bytes) -> Bytes;

    /// Whether no mount of version 0.7.0 runs, which knows neither owned trees nor offers to lead.
    #[doc(hidden)]
    async fn are_all_mounts_recent(&self) -> bool {
        false
    }

    /// Returns how many bytes per second this machine can send to other locations, if that can be measured.
    #[doc(hidden)]
    async fn measure_uplink(&self) -> Option<u64> {
        None
    }

    /// Returns where the queue of write-behind is kept. Without a place, the mount owns no trees.
    #[doc(hidden)]
    fn queue_place(&self) -> Option<QueuePlace> {
        None
    }

    /// Returns how long that queue may become. Blocking.
    #[doc(hidden)]
    fn queue_limits(&self) -> QueueLimits {
        QueueLimits {
            at_risk: AtRiskLimit::Bytes(u64::MAX),
            disk_bytes: u64::MAX,
            cache_bytes: u64::MAX,
        }
    }

    /// Notes how much of the local disk that queue takes, so that the cache makes room for it.
    #[doc(hidden)]
    fn note_queue_bytes(&self, _bytes: u64) {}
}
