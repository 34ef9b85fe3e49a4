//! Directory trees: creates a random tree with unusual entries, and lists the differences between two trees.

mod build;
mod compare;

pub use build::{TreeOptions, build};
pub use compare::{TreeSummary, compare, files_below};

#[doc(hidden)]
pub use crate::compat::tree::*;
