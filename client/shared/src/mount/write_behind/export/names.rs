//! The names of a tree whose work is exported, as far as its operations and the volume tell them.

use qsfs_fs::namespace::{Action, Ino, Namespace, RenameMode};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

type Place = (Ino, Vec<u8>);

#[derive(Default)]
pub(super) struct TreeNames {
    inodes: BTreeMap<Place, Ino>,
    /// An inode has no places here if it has lost its last known name.
    places: BTreeMap<Ino, BTreeSet<Place>>,
    /// The inodes in which operations have changed entries.
    directories: BTreeSet<Ino>,
    root: Option<(Ino, Vec<u8>)>,
}

/// Returns the name of an inode whose real name is not known.
pub(super) fn by_number(ino: Ino) -> PathBuf {
    format!("inode-{}", ino.0).into()
}

/// After damage, a name may really be a part of some user's file. It must not lead out of the export.
fn is_plain(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/')
}

impl TreeNames {
    fn add(&mut self, place: Place, ino: Ino) {
        self.remove(&place);
        self.places.entry(ino).or_default().insert(place.clone());
        self.inodes.insert(place, ino);
    }

    fn remove(&mut self, place: &Place) -> Option<Ino> {
        self.directories.insert(place.0);
        let ino = self.inodes.remove(place)?;
        self.places.entry(ino).or_default().remove(place);
        Some(ino)
    }

    /// Adds the names that the volume has for inodes of which the operations so far have said nothing.
    pub(super) fn add_from_volume(&mut self, replica: &Namespace, root: Ino) -> io::Result<()> {
        let known = BTreeSet::from_iter(self.places.keys().copied());
        let mut directories = vec![root];
        while let Some(directory) = directories.pop() {
            let listed = replica.entries(directory, 0, false, &mut |entry, _| {
                directories.extend((entry.kind == libc::S_IFDIR).then_some(entry.ino));
                let place = (directory, entry.name);
                if !known.contains(&entry.ino) && !self.inodes.contains_key(&place) {
                    self.add(place, entry.ino);
                }
                ControlFlow::Continue(())
            });
            listed.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Changes the names, and returns the inodes that the action changes or gives a name.
    pub(super) fn replay(&mut self, action: &Action, root: Ino) -> Vec<Ino> {
        match action {
            Action::Create { name, ino, .. } if *ino == root => {
                self.root = Some((root, name.clone()));
                vec![root]
            }
            Action::Create {
                parent, name, ino, ..
            }
            | Action::Link { ino, parent, name } => {
                self.add((*parent, name.clone()), *ino);
                vec![*parent, *ino]
            }
            Action::Unlink { parent, name, .. } | Action::Rmdir { parent, name } => {
                self.remove(&(*parent, name.clone()));
                vec![*parent]
            }
            Action::Rename {
                parent,
                name,
                new_parent,
                new_name,
                mode,
                ..
            } => {
                let (from, to) = ((*parent, name.clone()), (*new_parent, new_name.clone()));
                // A rename between two names of one file does nothing.
                if self.inodes.contains_key(&from) && self.inodes.get(&from) == self.inodes.get(&to)
                {
                    return Vec::new();
                }
                let (moved, replaced) = (self.remove(&from), self.remove(&to));
                let exchanged = replaced.filter(|_| *mode == RenameMode::Exchange);
                let mut changed = vec![*parent, *new_parent];
                for (place, ino) in [(to, moved), (from, exchanged)] {
                    changed.extend(ino.inspect(|ino| self.add(place, *ino)));
                }
                changed
            }
            Action::SetAttr { ino, .. }
            | Action::Write { ino, .. }
            | Action::Punch { ino, .. }
            | Action::SetXattr { ino, .. }
            | Action::RemoveXattr { ino, .. }
            | Action::SetFlags { ino, .. }
            | Action::Share { to: ino, .. } => vec![*ino],
            _ => Vec::new(),
        }
    }

    /// Gives the root this name, unless an operation has named it.
    pub(super) fn name_root(&mut self, root: Ino, name: &[u8]) {
        self.root.get_or_insert_with(|| (root, name.to_vec()));
    }

    pub(super) fn is_removed(&self, ino: Ino) -> bool {
        self.places.get(&ino).is_some_and(BTreeSet::is_empty)
    }

    pub(super) fn directories(&self) -> Vec<Ino> {
        self.directories.iter().copied().collect()
    }

    /// Returns the directories that lead to these inodes.
    pub(super) fn directories_above(&self, inodes: impl Iterator<Item = Ino>) -> BTreeSet<Ino> {
        let (mut above, mut below) = (BTreeSet::new(), Vec::from_iter(inodes));
        while let Some(ino) = below.pop() {
            let parents = self.places.get(&ino).into_iter().flatten();
            below.extend(
                parents
                    .map(|place| place.0)
                    .filter(|parent| above.insert(*parent)),
            );
        }
        above
    }

    /// Returns the relative paths of an inode.
    pub(super) fn paths(&self, ino: Ino) -> Vec<PathBuf> {
        let Some(places) = self.places.get(&ino) else {
            return vec![self.top(ino)];
        };
        places
            .iter()
            .filter_map(|place| self.path_of(place))
            .collect()
    }

    fn path_of(&self, place: &Place) -> Option<PathBuf> {
        let above = |place: &&Place| self.places.get(&place.0)?.first();
        // Names that another machine has changed could form a circle with those of the queue.
        let chain = std::iter::successors(Some(place), above).take(self.places.len());
        let chain = Vec::from_iter(chain);
        let mut path = self.top(chain.last()?.0);
        for (_, name) in chain.into_iter().rev() {
            path.push(is_plain(name).then_some(OsStr::from_bytes(name))?);
        }
        Some(path)
    }

    /// Returns the path of an inode that is in no known directory.
    fn top(&self, ino: Ino) -> PathBuf {
        match &self.root {
            Some((root, name)) if *root == ino && is_plain(name) => OsStr::from_bytes(name).into(),
            _ => by_number(ino),
        }
    }
}
