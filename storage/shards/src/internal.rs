//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::known::{KnownRecords, KnownShard};
pub use crate::object::ObjectReader;
pub use crate::progress::ProgressFile;
pub use crate::source::PieceSource;
