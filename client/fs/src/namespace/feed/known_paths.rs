//! Finds the paths of inodes below one directory.
//!
//! A file has no pointer to its directory. Its names are learnt from the events that give them, or else from one walk
//! through the directory for all unknown files of a page. Each name is checked before it is used.

use super::{Event, FeedPosition, Place};
use crate::namespace::{Ino, Namespace, NamespaceEntry, NamespaceError};
use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

/// Beyond this many inodes, all that is known is forgotten.
const INODES_MAX: usize = 1 << 18;
/// The number of entries that are read at once. Operations wait meanwhile.
const ENTRIES_AT_ONCE: usize = 1024;

/// What the readers of one directory have found out.
#[derive(Debug, Default)]
pub struct KnownPaths {
    /// The last page ended here. Without the events in between, nothing here holds for a later position.
    position: Option<FeedPosition>,
    places: HashMap<Ino, Vec<Place>>,
    /// The files of which `places` has all names below the directory, perhaps none.
    searched: HashSet<Ino>,
}

/// Visits the entries of a directory.
fn list(
    namespace: &Namespace,
    directory: Ino,
    mut visit: impl FnMut(NamespaceEntry),
) -> Result<(), NamespaceError> {
    let mut after = 0;
    loop {
        let mut left = ENTRIES_AT_ONCE;
        namespace.entries(directory, after, false, &mut |entry, _| {
            (after, left) = (entry.cookie, left - 1);
            visit(entry);
            match left {
                0 => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        })?;
        if left > 0 {
            return Ok(());
        }
    }
}

impl KnownPaths {
    fn top(&self) -> Ino {
        self.position
            .map_or(Ino::ROOT, |position| position.directory)
    }

    fn add(&mut self, ino: Ino, place: Place) {
        self.places.entry(ino).or_default().push(place);
    }

    /// Returns the known names that an inode still has.
    fn places_of(&mut self, namespace: &Namespace, ino: Ino) -> Result<Vec<Place>, NamespaceError> {
        let mut known = self.places.remove(&ino).unwrap_or_default();
        known.sort();
        known.dedup();
        let mut places = Vec::new();
        for place in known {
            if namespace
                .lookup(place.0, &place.1)?
                .is_some_and(|file| file.ino == ino)
            {
                places.push(place);
            }
        }
        self.places.insert(ino, places.clone());
        Ok(places)
    }

    /// Finds the names of the files that these events between two positions modify.
    pub(super) fn learn(
        &mut self,
        namespace: &Namespace,
        (since, until): (FeedPosition, FeedPosition),
        events: &[Event],
    ) -> Result<(), NamespaceError> {
        let is_current = self.position.is_some_and(|last| {
            (last.feed, last.directory) == (since.feed, since.directory)
                && last.sequence >= since.sequence
        });
        if !is_current || self.places.len() > INODES_MAX {
            *self = Self::default();
        }
        self.position = Some(until);
        let mut modified = HashSet::new();
        for event in events {
            match event {
                Event::Created(place) | Event::MovedTo(place) => {
                    let file = namespace.lookup(place.0, &place.1)?;
                    // A directory may bring files along that were searched in vain.
                    if matches!(event, Event::MovedTo(_))
                        && file.is_some_and(|file| file.kind() == libc::S_IFDIR)
                    {
                        self.searched.clear();
                    }
                    if let Some(file) = file {
                        self.add(file.ino, place.clone());
                    }
                }
                Event::Modified(ino) => drop(modified.insert(*ino)),
                Event::Removed(_) => {}
            }
        }
        let mut unknown = HashSet::new();
        for ino in modified {
            if !self.searched.contains(&ino)
                && let Some(file) = namespace.attributes(ino)?
                && file.kind() != libc::S_IFDIR
                && self.places_of(namespace, ino)?.len() < file.nlink as usize
            {
                unknown.insert(ino);
            }
        }
        self.search(namespace, unknown)
    }

    fn search(&mut self, namespace: &Namespace, files: HashSet<Ino>) -> Result<(), NamespaceError> {
        let mut directories = Vec::from_iter((!files.is_empty()).then(|| self.top()));
        while let Some(directory) = directories.pop() {
            list(namespace, directory, |entry| {
                if entry.kind == libc::S_IFDIR {
                    directories.push(entry.ino);
                } else if files.contains(&entry.ino) {
                    self.add(entry.ino, (directory, entry.name.into()));
                }
            })?;
        }
        self.searched.extend(files);
        Ok(())
    }

    /// Returns the path of a name, or `None` if its directory is gone or lies elsewhere.
    pub(super) fn path(
        &mut self,
        namespace: &Namespace,
        (parent, name): &Place,
    ) -> Result<Option<Vec<u8>>, NamespaceError> {
        let mut line = vec![*parent];
        while let Some(&directory) = line.last().filter(|directory| **directory != self.top()) {
            match namespace.parent(directory)? {
                Some(above) if !line.contains(&above) => line.push(above),
                _ => return Ok(None),
            }
        }
        let mut names = vec![name.clone()];
        for &[directory, above] in line.array_windows() {
            let Some(name) = self.name_of_directory(namespace, directory, above)? else {
                return Ok(None);
            };
            names.push(name);
        }
        names.reverse();
        Ok(Some(names.join(&b'/')))
    }

    fn name_of_directory(
        &mut self,
        namespace: &Namespace,
        directory: Ino,
        above: Ino,
    ) -> Result<Option<Box<[u8]>>, NamespaceError> {
        if self.places_of(namespace, directory)?.is_empty() {
            list(namespace, above, |entry| {
                if entry.kind == libc::S_IFDIR {
                    self.places
                        .insert(entry.ino, vec![(above, entry.name.into())]);
                }
            })?;
        }
        let place = self
            .places
            .get(&directory)
            .and_then(|places| places.first());
        Ok(place.map(|(_, name)| name.clone()))
    }

    /// Returns the paths of an inode that [`Self::learn`] has seen modified. That of the directory itself is a dot.
    pub(super) fn paths_of(
        &mut self,
        namespace: &Namespace,
        ino: Ino,
    ) -> Result<Vec<Vec<u8>>, NamespaceError> {
        let places = match namespace.parent(ino)? {
            _ if ino == self.top() => return Ok(vec![b".".to_vec()]),
            Some(above) => Vec::from_iter(
                self.name_of_directory(namespace, ino, above)?
                    .map(|name| (above, name)),
            ),
            None => self.places_of(namespace, ino)?,
        };
        let paths = places
            .iter()
            .map(|place| self.path(namespace, place).transpose());
        paths.flatten().collect()
    }
}
