//! The messages about pins, and about how much of a tree is on the local disk.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The pins of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PinList {
    /// The pins, from the oldest to the newest.
    pub pins: Vec<PinStatus>,
    /// What the pins need together. Data that belongs to several pins counts once.
    pub bytes: u64,
    /// What the pins may take together.
    pub limit_bytes: u64,
    /// Why pinned data cannot be fetched or kept now; empty if it can.
    pub problem: String,
}

/// One pinned path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PinStatus {
    /// The path, relative to the root of the mount.
    #[serde(with = "super::path")]
    pub path: PathBuf,
    /// Whether the contents are local, and why not.
    pub state: PinState,
    /// The size of the contents, and how much of them is local.
    #[serde(flatten)]
    pub contents: LocalContents,
}

/// Whether the contents of a pin are local, and why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum PinState {
    /// The mount has not listed the files yet.
    Scanning,
    /// Some contents are not local yet.
    Fetching,
    /// All contents are local.
    Local,
    /// The contents have outgrown the limit, and only a part of them is kept.
    TooLarge,
    /// Nothing exists at the path now.
    NotFound,
}

/// The size of a file or tree, and how much of it is on the local disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LocalContents {
    /// Number of regular files. A file with several names counts once.
    pub files: u64,
    /// Bytes of their contents, without holes. Bytes that files share count once.
    pub bytes: u64,
    /// The part of `bytes` that can be read without the network.
    pub local_bytes: u64,
}

/// The result of warming a file or tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Warmed {
    /// The state at the end.
    #[serde(flatten)]
    pub contents: LocalContents,
    /// Bytes that were not local and were fetched.
    pub fetched_bytes: u64,
}

/// How many bytes of a file are local, of those that it has in one datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LocalPart {
    /// The id of the datafile.
    pub datafile: u64,
    /// The bytes that are in a local copy of the datafile, or in the read cache.
    pub local_bytes: u64,
}
