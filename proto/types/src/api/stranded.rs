//! Changes that exist only in the state directory of one client.

use qsfs_zstor::id::Epoch;
use serde::{Deserialize, Serialize};

/// Where a client has changes that are neither committed nor in the tail. They are *stranded* once that client is no
/// longer the writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrandedData {
    /// Name of the machine.
    pub host: String,
    /// Path of the state directory on that machine.
    pub state_dir: String,
    /// Epoch of the writer that made the changes.
    pub epoch: Epoch,
    /// Whether the volume has continued without these changes, so that they can only be exported.
    pub kept_aside: bool,
}
