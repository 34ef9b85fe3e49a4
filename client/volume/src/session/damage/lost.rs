//! Lost contents: datafiles without a record and without a local copy. They are reported until no file uses them any
//! more.

use crate::error::MountError;
use qsfs_fs::namespace::{Ino, Namespace, NamespaceError};
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

/// The maximum number of files that the report lists.
const FILES_MAX: usize = 5;
/// The maximum number of files and directories that are searched for lost contents.
const LOOKED_AT_MAX: usize = 200_000;

/// The file contents that exist nowhere any more, for the report of the mount.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::session) struct LostContents {
    /// The lost datafiles, with the bytes of file contents in each.
    datafiles: BTreeMap<DatafileId, u64>,
    /// Some of the files that use the lost datafiles.
    files: Vec<PathBuf>,
    /// When the records were compared with the files, or a datafile was last removed here, in ms since the epoch.
    /// `None` until the first comparison.
    changed_ms: Option<u64>,
}

impl LostContents {
    /// The result of a comparison that has found nothing missing.
    pub(in crate::session) fn none() -> Self {
        Self {
            changed_ms: Some(now_ms()),
            ..Self::default()
        }
    }

    /// Finds files with contents in these datafiles.
    pub(in crate::session) async fn find(
        datafiles: BTreeMap<DatafileId, u64>,
        namespace: &Arc<Namespace>,
    ) -> Result<Self, MountError> {
        if datafiles.is_empty() {
            return Ok(Self::none());
        }
        let namespace = Arc::clone(namespace);
        let find = move || -> Result<Self, NamespaceError> {
            let files = files_in(&namespace, &datafiles)?;
            Ok(Self {
                datafiles,
                files,
                ..Self::none()
            })
        };
        let found = tokio::task::spawn_blocking(find).await;
        let lost = found.map_err(|error| MountError::Task(error.to_string()))??;
        if let Some(text) = lost.text() {
            tracing::error!("{text}");
        }
        Ok(lost)
    }

    /// Removes datafiles that no file uses any more.
    pub(in crate::session) fn retain(&mut self, is_live: impl Fn(DatafileId) -> bool) {
        let before = self.datafiles.len();
        self.datafiles.retain(|id, _| is_live(*id));
        if self.datafiles.len() < before {
            self.changed_ms = Some(now_ms());
        }
    }

    pub(in crate::session) fn datafiles(&self) -> Vec<DatafileId> {
        self.datafiles.keys().copied().collect()
    }

    pub(in crate::session) fn contains(&self, id: DatafileId) -> bool {
        self.datafiles.contains_key(&id)
    }

    /// Returns the number of lost datafiles for metad, if it is known. `unpushed_since_ms` is the time of the oldest
    /// change that is not pushed. A loss ends only when the changes that have ended it are pushed.
    pub(in crate::session) fn settled_count(&self, unpushed_since_ms: Option<u64>) -> Option<u64> {
        let changed_ms = self.changed_ms?;
        let is_pushed = unpushed_since_ms.is_none_or(|since_ms| since_ms > changed_ms);
        (is_pushed || !self.datafiles.is_empty()).then_some(self.datafiles.len() as u64)
    }

    /// Returns a message for users about the lost contents, or `None` if nothing is lost.
    pub(in crate::session) fn text(&self) -> Option<String> {
        if self.datafiles.is_empty() {
            return None;
        }
        let bytes: u64 = self.datafiles.values().sum();
        let mut text = format!(
            "{bytes} bytes of file contents are lost: metad has no record of {} datafiles, and this machine has no \
             whole copy of them. Reading them fails",
            self.datafiles.len()
        );
        let mut before = "; they are in ";
        for file in &self.files {
            let _ = write!(text, "{before}{}", file.display());
            before = ", ";
        }
        if self.files.len() == FILES_MAX {
            text.push_str(" and perhaps others");
        }
        text.push_str(
            ". If the machine that wrote them still has its cache, mount the volume there for writing. Otherwise \
             `qsfs fsck` names all files and the next step",
        );
        Some(text)
    }
}

fn files_in(
    namespace: &Namespace,
    datafiles: &BTreeMap<DatafileId, u64>,
) -> Result<Vec<PathBuf>, NamespaceError> {
    let mut files = Vec::new();
    let mut looked_at = 0;
    let mut directories = vec![(Ino::ROOT, PathBuf::new())];
    while let Some((directory, path)) = directories.pop() {
        let mut entries = Vec::new();
        namespace.entries(directory, 0, false, &mut |entry, _| {
            entries.push(entry);
            ControlFlow::Continue(())
        })?;
        for entry in entries {
            looked_at += 1;
            if looked_at > LOOKED_AT_MAX || files.len() == FILES_MAX {
                return Ok(files);
            }
            let path = path.join(OsStr::from_bytes(&entry.name));
            if entry.kind == libc::S_IFDIR {
                directories.push((entry.ino, path));
            } else if entry.kind == libc::S_IFREG {
                let extents = namespace.extents_of(entry.ino)?;
                if extents
                    .iter()
                    .any(|extent| datafiles.contains_key(&extent.datafile))
                {
                    files.push(path);
                }
            }
        }
    }
    Ok(files)
}
