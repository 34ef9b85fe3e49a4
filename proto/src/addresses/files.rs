//! The files in which a machine keeps the addresses of a cluster: the cluster file, and a list in a state directory.
//!
//! Several processes share these files. Each merges what it has learned into the present content, under the lock of the
//! directory, and writes only if that changes something. All functions block on file I/O.

use super::{LearnedAddresses, cluster_file, distinct};
use crate::channel::endpoint_of;
use crate::identity::{DirectoryLock, write_private};
use qsfs_disk::atomic_file::give_to_directory_owner;
use qsfs_zstor::id::ClusterId;
use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The file in a state directory with the addresses, as a JSON list.
const LIST_FILE: &str = "metads.json";

/// Where a client finds addresses, and saves those that it learns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddressFiles {
    pub(crate) cluster_file: Option<PathBuf>,
    /// A directory whose list is written only if the cluster file cannot be.
    pub(crate) fallback: Option<PathBuf>,
    /// Directories whose lists are always written.
    pub(crate) dirs: Vec<PathBuf>,
}

impl AddressFiles {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the addresses of all readable files. The newest file comes first, because it is the most likely to be
    /// right.
    pub(crate) fn load(&self, cluster: ClusterId) -> Vec<String> {
        let dirs = self.dirs.iter().chain(&self.fallback);
        let mut found: Vec<_> = dirs
            .map(|dir| (dir.join(LIST_FILE), read_list(dir)))
            .collect();
        if let Some(path) = &self.cluster_file {
            let listed = cluster_file::read(path, cluster).unwrap_or_default();
            found.push((path.clone(), listed));
        }
        found.sort_by_cached_key(|(path, _)| {
            Reverse(path.metadata().and_then(|file| file.modified()).ok())
        });
        let all = found.iter().flat_map(|(_, addresses)| addresses);
        distinct(all.filter(|address| endpoint_of(address).is_ok()))
    }

    /// Saves what is new. After an error, the other files are still written.
    pub(crate) fn keep(&self, cluster: ClusterId, learned: &LearnedAddresses) -> io::Result<()> {
        let mut kept = Ok(());
        if let Some(path) = &self.cluster_file {
            kept = cluster_file::keep(path, cluster, learned);
        }
        if let (Err(error), Some(dir)) = (&kept, &self.fallback) {
            tracing::debug!(%error, "cannot save the addresses of the metadata nodes in the cluster file");
            kept = keep_in_list(dir, learned);
        }
        for dir in &self.dirs {
            kept = kept.and(keep_in_list(dir, learned));
        }
        kept
    }

    /// Says how to give a new address to the process that uses these files.
    pub(crate) fn advice(&self) -> String {
        match &self.cluster_file {
            Some(path) => format!(
                "If the cluster has moved, give the address of one metadata node: `qsfs --cluster {} --metad HOST:PORT \
                 status`",
                quoted(path)
            ),
            None => "If the cluster has moved, start the command again with `--metad HOST:PORT`, the address of one \
                     metadata node; for a service, add `QSFS_METAD=HOST:PORT` to its file in /etc/default and \
                     restart it"
                .to_owned(),
        }
    }
}

/// Writes a path so that a shell reads it as one word.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = |char: char| char.is_alphanumeric() || "/._-".contains(char);
    match text.chars().all(is_plain) {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// A list that is missing or damaged counts as empty.
fn read_list(dir: &Path) -> Vec<String> {
    let text = fs::read(dir.join(LIST_FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn keep_in_list(dir: &Path, learned: &LearnedAddresses) -> io::Result<()> {
    let saved = read_list(dir);
    if learned.merge(&saved) == saved {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    let _locked = DirectoryLock::dir(dir)?;
    let path = dir.join(LIST_FILE);
    write_private(&path, &serde_json::to_vec(&learned.merge(&read_list(dir)))?)?;
    give_to_directory_owner(&path)
}
