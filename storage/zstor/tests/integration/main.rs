//! Tests of the codec through its public functions, in one binary.

mod codec;
mod golden;
mod released_names;
