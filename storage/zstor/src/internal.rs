//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::codec::remains::StripeRemains;
pub use crate::codec::spare_buffers::{SharedSpareBuffers, SpareBuffers};
