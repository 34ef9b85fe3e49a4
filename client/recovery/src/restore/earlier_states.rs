//! Finds lost bytes in the earlier states of mirrors.
//!
//! Compaction and re-encryption move files to new datafiles. If such a datafile is damaged, a state from before the
//! move has the same file in another one. Its bytes are taken only if the inode is provably unchanged since then.

use super::OutsideCopies;
use crate::disks::DiskError;
use crate::disks::remark::StateRemark;
use crate::disks::versions::{ContentChange, EarlierFiles};
use qsfs_fs::namespace::{Attributes, FileExtent, Ino, Namespace, NamespaceError, TableError};
use qsfs_volume::internal::save_range;
use qsfs_zstor::id::DatafileId;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Limit on the lost parts that one check lists.
pub(crate) const PARTS_MAX: usize = 500_000;
/// The bytes that are read and saved at once. The writer checks all of them for each read of a part.
const RANGE_BYTES: u64 = 1 << 20;

/// The parts of files and snapshots that cannot be read.
#[derive(Debug, Clone, Default)]
pub struct LostParts {
    files: BTreeMap<Ino, (Attributes, Vec<FileExtent>)>,
    /// A name of each file of the present.
    paths: BTreeMap<Ino, PathBuf>,
    /// Whether there are more parts than are listed.
    pub is_cut: bool,
}

impl LostParts {
    pub(crate) fn of(
        namespace: &Namespace,
        parts: Vec<(Ino, FileExtent)>,
    ) -> Result<Self, NamespaceError> {
        let present = parts
            .iter()
            .map(|(ino, _)| *ino)
            .filter(|ino| *ino == ino.today());
        let paths = namespace.paths(&present.collect())?.into_iter();
        let mut lost = Self {
            files: BTreeMap::new(),
            paths: paths.map(|(path, ino)| (ino, path)).collect(),
            is_cut: parts.len() > PARTS_MAX,
        };
        for (ino, part) in parts {
            let file = match namespace.attributes(ino) {
                Err(NamespaceError::Table(TableError::SnapshotRemoved)) => None,
                found => found?,
            };
            if let Some(file) = file {
                let (_, parts) = lost.files.entry(ino).or_insert((file, Vec::new()));
                parts.push(part);
            }
        }
        Ok(lost)
    }
}

/// What the earlier states have of the lost parts.
#[derive(Debug, Default)]
pub struct EarlierFinds {
    /// The damaged datafiles for which bytes were saved.
    pub saved: BTreeSet<u64>,
    /// A state that has bytes at the place of lost ones, which cannot be taken: the file may have changed since, or the
    /// mirror has not delivered them.
    pub doubtful_state: Option<u64>,
}

/// Searches the mirrors, and saves what they have in `dir` for the writer. Blocks.
pub async fn search_earlier_states(
    copies: &OutsideCopies<'_>,
    lost: &LostParts,
    dir: &Path,
) -> Result<EarlierFinds, DiskError> {
    let wanted = |(file, parts): &(Attributes, Vec<FileExtent>)| WantedFile {
        attributes: *file,
        path: lost.paths.get(&file.ino).cloned(),
        parts: parts.clone(),
        doubtful_state: None,
        is_done_here: false,
    };
    let mut files = Vec::from_iter(lost.files.values().map(wanted));
    let mut saved = BTreeSet::new();
    for mirror in copies.mirrors.members(&copies.scratch.join("earlier")) {
        files.iter_mut().for_each(|file| file.is_done_here = false);
        let mut states = Vec::new();
        for state in mirror.states().await? {
            if files.iter().all(|file| file.parts.is_empty()) {
                break;
            }
            match mirror.head_of(state).await {
                Err(DiskError::Mirror(error)) if error.is_loss() => {
                    files.iter_mut().for_each(|file| file.doubt(state.number));
                }
                head => states.push((state, head?.0)),
            }
        }
        while let Some((state, _)) = states.pop() {
            // Ids rise with time. If even the state before is newer than a datafile, this one adds nothing to it.
            let before = states.last().map_or(DatafileId(0), |(_, head)| *head);
            let is_due = |file: &&mut WantedFile| {
                !file.is_done_here && file.parts.iter().any(|part| part.datafile > before)
            };
            let due = Vec::from_iter(files.iter_mut().filter(is_due));
            if due.is_empty() {
                continue;
            }
            let earlier = match Box::pin(mirror.open_earlier(state)).await {
                Ok(earlier) => Some(earlier),
                // The mirror may deliver the names of this state later, or they have a retired key.
                Err(DiskError::MirrorJournal(_) | DiskError::Journal(_)) => None,
                Err(DiskError::Mirror(error)) if error.is_loss() => None,
                Err(error) => return Err(error),
            };
            // After a lost journal, a file can have the attributes of one version and the extents of another.
            let is_whole =
                |one: &EarlierFiles| !one.volume.remarks.iter().any(StateRemark::is_loss);
            let earlier = earlier.filter(is_whole);
            for file in due {
                match &earlier {
                    Some(earlier) => {
                        Box::pin(file.take(earlier, state.number, (dir, &mut saved))).await?
                    }
                    None => file.doubt(state.number),
                }
            }
        }
    }
    files.retain(|file| !file.parts.is_empty());
    Ok(EarlierFinds {
        doubtful_state: files.iter().find_map(|file| file.doubtful_state),
        saved,
    })
}

/// A file of the present or of a snapshot, with the parts that are still missing.
struct WantedFile {
    attributes: Attributes,
    path: Option<PathBuf>,
    parts: Vec<FileExtent>,
    doubtful_state: Option<u64>,
    /// Whether the earlier states of the present mirror cannot have more.
    is_done_here: bool,
}

impl WantedFile {
    fn doubt(&mut self, state: u64) {
        self.doubtful_state.get_or_insert(state);
    }

    /// Saves the parts that one state has in other datafiles.
    async fn take(
        &mut self,
        earlier: &EarlierFiles,
        number: u64,
        (dir, saved): (&Path, &mut BTreeSet<u64>),
    ) -> Result<(), DiskError> {
        let namespace = earlier.volume.filesystem.namespace();
        let Some((then, change)) = earlier.same_inode(&self.attributes)? else {
            // Editors and rsync replace a file by another inode.
            let named = self.path.as_ref().map(|path| namespace.lookup_path(path));
            if named.transpose()?.flatten().is_some() {
                self.doubt(number);
            }
            self.is_done_here = true;
            return Ok(());
        };
        let source = &earlier.volume.contents.source;
        let mut is_doubtful = false;
        for part in std::mem::take(&mut self.parts) {
            let mut at = part.start;
            while at < part.end() {
                let stored_at = part.offset + (at - part.start);
                let found = namespace.extents(then.ino, at, part.end(), 1)?.pop();
                let end = match found {
                    Some(found) if found.start <= at => found.end().min(at + RANGE_BYTES),
                    Some(found) => found.start,
                    None => u64::MAX,
                };
                let bytes = end.min(part.end()) - at;
                let found = found.filter(|found| {
                    found.start <= at && !found.is_lost() && found.datafile != part.datafile
                });
                let mut read = None;
                if let Some(found) = found.filter(|_| change == ContentChange::Unchanged) {
                    let offset = found.offset + (at - found.start);
                    let reading = source.read(found.datafile, offset..offset + bytes);
                    read = reading.await.ok();
                }
                if let Some(reason) = source.outage() {
                    return Err(DiskError::Outage(reason));
                }
                if let Some(read) = read {
                    save_range(dir, part.datafile, stored_at, &read)
                        .map_err(DiskError::io("write to", dir))?;
                    saved.insert(part.datafile.0);
                } else {
                    is_doubtful |= found.is_some();
                    let rest = part.stored_in(&(stored_at..stored_at + bytes));
                    self.parts.extend(rest);
                }
                at += bytes;
            }
        }
        if is_doubtful {
            self.doubt(number);
            // Every earlier version has changed too.
            self.is_done_here = change != ContentChange::Unchanged;
        }
        Ok(())
    }
}
