//! What commands need to know about a metadata node or an agent: its usual directory and port.

use qsfs_metad_storage::internal::datadir::{DataDir, FOLLOWING};
use std::path::Path;

/// The port on which a metadata node listens by default.
pub const METAD_PORT: u16 = 7400;

/// The port on which an agent serves its backends by default.
pub const AGENT_PORT: u16 = 7410;

/// The largest tolerated difference between two clocks. The finding `METAD_CLOCK` uses the same limit.
pub const CLOCK_DIFFERENCE_MAX_MS: u64 = 30_000;

/// The directory with the data of the packaged services.
pub const MACHINE_DATA_DIR: &str = "/var/lib/qsfs";

/// The data directory of an agent that runs as a service.
pub const AGENT_DATA_DIR: &str = "/var/lib/qsfs/agent";

/// The data directory of a metadata node that runs as a service.
pub const METAD_DATA_DIR: &str = "/var/lib/qsfs/metad";

/// The directory with the certificate of a metadata node or an agent, in its data directory.
pub const IDENTITY_DIR: &str = "identity";

/// Whether `qsfs certificate follow` was interrupted in this data directory, and must be repeated. The node may already
/// have its new certificate.
pub fn follow_was_interrupted(data: &Path) -> bool {
    DataDir::has_mark(data, FOLLOWING)
}

/// Whether systemd runs this machine, as sd_booted(3) finds out.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}
