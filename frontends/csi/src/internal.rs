//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::driver::serve_with;
pub use crate::kubernetes::setup::replace_secrets;
