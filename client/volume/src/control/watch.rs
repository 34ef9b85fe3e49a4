//! The answer from which `qsfs watch` prints changed paths.

use super::path;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The changes below a directory between two positions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedPaths {
    /// Where the next answer continues.
    pub position: String,
    /// Whether anything may have changed without being listed.
    pub scan_again: bool,
    /// The changes in their order.
    pub changes: Vec<WatchedPath>,
}

/// A path that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedPath {
    /// How the path has changed.
    pub change: WatchedChange,
    /// The path, relative to the watched directory.
    #[serde(with = "path")]
    pub path: PathBuf,
}

/// How a path has changed. A rename removes one path and creates another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WatchedChange {
    /// The path leads to another file than before.
    Created,
    /// The contents or the attributes have changed.
    Modified,
    /// The path does not exist any more.
    Removed,
}
