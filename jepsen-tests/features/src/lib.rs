//! This crate has no code. Its dependencies give a plain `cargo build` the features that the tests need, so that
//! neither has to compile again what the other has compiled.
//!
//! The program does not depend on it. `cargo install` and `cargo build --package qsfs` therefore leave these features
//! out, and so do the packages.
