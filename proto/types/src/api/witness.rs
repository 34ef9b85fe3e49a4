//! Data disks as witnesses of how far the metadata has come.
//!
//! The leader writes its *position* to each disk that has got shards. For an agent, a position is only a line of text.

use qsfs_zstor::id::{BackendId, DatafileId, VolumeId};
use serde::{Deserialize, Serialize};

/// The longest text of a position. With this length, it lies within one sector.
pub const POSITION_BYTES_MAX: usize = 255;

/// Whether a disk is known to have the shards that the records place on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCheck {
    /// The disk was opened, and no leader has accepted its position since.
    Due,
    /// The disk may be an older copy, and its agent looks for the shards that it lacks.
    Running,
    /// A leader has accepted the disk, or the missing shards are reported.
    Done,
}

/// What a hosted disk remembers, as its agent reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskWitness {
    /// The position on the disk. It is empty if the disk has none that can be read.
    pub position: String,
    /// Whether the disk has been compared with the records since it was opened.
    pub check: DiskCheck,
}

/// Accepts a disk, and gives it a newer position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PositionOrder {
    /// The backend on that disk.
    pub backend: BackendId,
    /// The position that the leader has judged. If the disk has another one by now, the order is void.
    pub former: String,
    /// The new position. If it equals the former one, nothing is written.
    pub position: String,
    /// Whether the agent must first report the shards that the disk lacks.
    pub check_first: bool,
    /// If this is not empty, the disk can lack only shards of these datafiles.
    pub check_only: Vec<DatafileSpan>,
}

/// The datafiles of a volume between two ids, including both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DatafileSpan {
    /// The volume of the datafiles.
    pub volume: VolumeId,
    /// The lowest id.
    pub first: DatafileId,
    /// The highest id.
    pub last: DatafileId,
}
