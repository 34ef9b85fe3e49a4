//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::backends::hosted::{BackendMarker, MARKER_FILE, PIECES_DIR, TAILS_DIR, is_vacant};
pub use crate::backends::returning::is_free_backend;
pub use crate::backends::tails_dir::{
    TAILS_ROOT, could_keep_tails_on_ssd, keeps_tails_in, missing_tails,
};
pub use crate::certificate::renew_certificate_with;
pub use crate::config::{
    ConfiguredBackend, backend_capacity, configured_addresses, configured_backends, has_backend,
};
pub use crate::join::{PendingJoin, begin_join};
pub use crate::maintenance::{InvalidTimeOfDay, MaintenanceTime};
pub use crate::mounts::{MOUNTS_FILE, report_absent_mounts};
pub use crate::options::is_remote_address;
pub use crate::serve::serve_with;
