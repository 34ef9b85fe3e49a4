//! Compares two states of the volume.
//!
//! The rows that were kept for the older state and for later states tell which names and inodes have changed since, so
//! only these names and inodes are compared. Files that have changed are then looked up by name in one pass over all
//! names.

use super::history::RowsAt;
use super::operation::Ino;
use super::rows::{self, Dirent, Inode, SnapshotLimit, dirent_key, inode_key, list_key, number_in};
use super::snapshots::existing_snapshot;
use super::table::{FrozenRows, ReadRows, TableError};
use super::{Namespace, NamespaceError};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

/// The maximum number of changes that older versions listed. The list is no longer limited.
pub const CHANGES_MAX: usize = 200_000;

/// A difference between two states.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// The path exists only in the newer state.
    Added(Vec<u8>),
    /// The path exists only in the older state.
    Removed(Vec<u8>),
    /// Contents or attributes have changed.
    Modified(Vec<u8>),
    /// The file was renamed from the first path to the second.
    Renamed(Vec<u8>, Vec<u8>),
}

/// A directory and a name in it.
type Place = (Ino, Vec<u8>);

/// One of the two compared states, with a cache of the directory names that were looked up.
struct State<'a> {
    rows: RowsAt<&'a FrozenRows>,
    /// For each directory that was scanned: the names of all its subdirectories, by inode.
    subdirectories: HashMap<Ino, HashMap<Ino, Vec<u8>>>,
    /// The directory of the entry whose path was computed last.
    last_directory: Ino,
    /// The path prefix of `last_directory`.
    last_prefix: Option<Vec<u8>>,
}

impl<'a> State<'a> {
    fn new(view: &'a FrozenRows, past: Option<SnapshotLimit>) -> Self {
        Self {
            rows: RowsAt::new(view, past),
            subdirectories: HashMap::new(),
            last_directory: Ino::ROOT,
            last_prefix: Some(Vec::new()),
        }
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>, TableError> {
        self.rows.get_as(&inode_key(ino))
    }

    fn entry(&self, (parent, name): &Place) -> Result<Option<Ino>, TableError> {
        let entry: Option<Dirent> = self.rows.get_as(&dirent_key(*parent, name))?;
        Ok(entry.map(|entry| Ino(entry.ino)))
    }

    /// Returns the path of a directory entry, or `None` if its directory does not exist.
    fn path(&mut self, (parent, name): &Place) -> Result<Option<Vec<u8>>, TableError> {
        if self.last_directory != *parent {
            self.last_prefix = self.directory_prefix(*parent)?;
            self.last_directory = *parent;
        }
        let prefix = self.last_prefix.as_deref();
        Ok(prefix.map(|prefix| [prefix, name.as_slice()].concat()))
    }

    /// The path of a directory with a slash at its end; empty for the root.
    fn directory_prefix(&mut self, mut directory: Ino) -> Result<Option<Vec<u8>>, TableError> {
        let mut parts = vec![Vec::new()];
        while directory != Ino::ROOT {
            let Some(inode) = self.inode(directory)? else {
                return Ok(None);
            };
            let above = Ino(inode.parent);
            if !self.subdirectories.contains_key(&above) {
                let names = self.names_in(above)?;
                self.subdirectories.insert(above, names);
            }
            let Some(name) = self.subdirectories[&above].get(&directory) else {
                return Ok(None);
            };
            parts.push(name.clone());
            directory = above;
        }
        parts.reverse();
        Ok(Some(parts.join(&b'/')))
    }

    fn names_in(&self, directory: Ino) -> Result<HashMap<Ino, Vec<u8>>, TableError> {
        let mut names = HashMap::new();
        let from = dirent_key(directory, b"");
        let to = dirent_key(Ino(directory.0 + 1), b"");
        self.rows.scan(&from, &to, &mut |key, value| {
            let entry: Dirent = rows::decode(key, value)?;
            if entry.kind == libc::S_IFDIR {
                names.insert(Ino(entry.ino), key[9..].to_vec());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(names)
    }
}

/// The names and inodes that changed at some time between the two states. They may have changed back since.
#[derive(Default)]
struct Candidates {
    places: BTreeSet<Place>,
    inodes: BTreeSet<Ino>,
    /// Inodes with an extent or an extended attribute that is known to differ between the states.
    rewritten: BTreeSet<Ino>,
}

impl Candidates {
    /// Collects the candidates from the lists of rows that were kept for snapshot `since` and for later snapshots
    /// before `until`.
    fn find(
        view: &FrozenRows,
        since: SnapshotLimit,
        until: Option<SnapshotLimit>,
    ) -> Result<Self, TableError> {
        let older = RowsAt::new(view, Some(since));
        let newer = RowsAt::new(view, until);
        let end = until.map_or(u64::MAX, |until| until.number);
        let mut found = Self::default();
        view.scan(
            &list_key(since.number, b""),
            &list_key(end, b""),
            &mut |key, _| {
                let row = &key[9..];
                let ino = Ino(number_in(row, 1)?);
                match row[0] {
                    b'd' => found.places.insert(place_of(row)?),
                    b'i' => found.inodes.insert(ino),
                    b'e' | b'x'
                        if !found.rewritten.contains(&ino)
                            && older.get(row)? != newer.get(row)? =>
                    {
                        found.rewritten.insert(ino)
                    }
                    _ => false,
                };
                Ok(ControlFlow::Continue(()))
            },
        )?;
        // All names in new directories are new.
        newer.scan(
            &dirent_key(Ino(since.next_ino), b""),
            b"e",
            &mut |key, _| {
                found.places.insert(place_of(key)?);
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(found)
    }

    /// Returns the inodes that exist in both states and differ in a way that a user can see.
    fn modified(&self, old: &State<'_>, new: &State<'_>) -> Result<BTreeSet<Ino>, TableError> {
        let mut modified = BTreeSet::new();
        for &ino in &self.inodes {
            let (Some(before), Some(after)) = (old.inode(ino)?, new.inode(ino)?) else {
                continue;
            };
            // Ignore the mtime of a directory whose entries changed, because these changes are listed on their own.
            let next_place = self.places.range((ino, Vec::<u8>::new())..).next();
            let has_changed_names = next_place.is_some_and(|(parent, _)| *parent == ino);
            let visible = |inode: &Inode| {
                let mtime = (!has_changed_names).then_some(inode.mtime);
                (inode.mode, inode.uid, inode.gid, inode.size, mtime)
            };
            if self.rewritten.contains(&ino) || visible(&before) != visible(&after) {
                modified.insert(ino);
            }
        }
        Ok(modified)
    }
}

fn place_of(dirent_key: &[u8]) -> Result<Place, TableError> {
    Ok((Ino(number_in(dirent_key, 1)?), dirent_key[9..].to_vec()))
}

impl Namespace {
    /// Returns the changes that lead from one snapshot to another, or to the present state, sorted. Returns `None` if a
    /// snapshot does not exist.
    pub fn changes(
        &self,
        from: u64,
        to: Option<u64>,
    ) -> Result<Option<Vec<Change>>, NamespaceError> {
        let view = self.frozen_rows()?;
        let limit = |number| -> Result<Option<SnapshotLimit>, TableError> {
            Ok(existing_snapshot(&view, number)?.map(|row| row.limit(number)))
        };
        let Some(first) = limit(from)? else {
            return Ok(None);
        };
        let second = to.map(limit).transpose()?.flatten();
        if second.is_none() && to.is_some() {
            return Ok(None);
        }
        let candidates = match second {
            Some(second) if second.number < first.number => {
                Candidates::find(&view, second, Some(first))?
            }
            _ => Candidates::find(&view, first, second)?,
        };
        let mut old = State::new(&view, Some(first));
        let mut new = State::new(&view, second);
        let mut changes = changed_names(&candidates.places, &mut old, &mut new)?;
        changes.sort();
        let mut modified = paths_of(&candidates.modified(&old, &new)?, &mut new)?;
        // A new name of a modified file is listed only as added.
        modified.retain(|path| changes.binary_search(&Change::Added(path.clone())).is_err());
        changes.extend(modified.into_iter().map(Change::Modified));
        changes.sort();
        changes.dedup();
        Ok(Some(changes))
    }
}

/// Returns all paths of these inodes. The path of the root is a dot.
fn paths_of(inodes: &BTreeSet<Ino>, state: &mut State<'_>) -> Result<Vec<Vec<u8>>, TableError> {
    let mut places = Vec::new();
    if inodes.contains(&Ino::ROOT) {
        places.push((Ino::ROOT, b".".to_vec()));
    }
    if inodes.len() > places.len() {
        state.rows.scan(b"d", b"e", &mut |key, value| {
            let entry: Dirent = rows::decode(key, value)?;
            if inodes.contains(&Ino(entry.ino)) {
                places.push(place_of(key)?);
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    places
        .iter()
        .filter_map(|place| state.path(place).transpose())
        .collect()
}

/// The paths that an inode has lost and gained.
#[derive(Default)]
struct PathChanges {
    gone: Vec<Vec<u8>>,
    come: Vec<Vec<u8>>,
}

fn changed_names(
    places: &BTreeSet<Place>,
    old: &mut State<'_>,
    new: &mut State<'_>,
) -> Result<Vec<Change>, TableError> {
    let mut by_inode = BTreeMap::<Ino, PathChanges>::new();
    for place in places {
        let before = old.entry(place)?;
        let after = new.entry(place)?;
        if before == after {
            continue;
        }
        if let Some(ino) = before {
            by_inode
                .entry(ino)
                .or_default()
                .gone
                .extend(old.path(place)?);
        }
        if let Some(ino) = after {
            by_inode
                .entry(ino)
                .or_default()
                .come
                .extend(new.path(place)?);
        }
    }
    let mut changes = Vec::new();
    let mut added = Vec::new();
    let mut removed = BTreeSet::new();
    for PathChanges { mut gone, come } in by_inode.into_values() {
        // A file keeps its path if it moves to a directory that replaces its former directory.
        let mut come = BTreeSet::from_iter(come);
        gone.retain(|path| !come.remove(path));
        for path in gone {
            match come.pop_first() {
                Some(now) => changes.push(Change::Renamed(path, now)),
                None => drop(removed.insert(path)),
            }
        }
        added.extend(come);
    }
    for path in added {
        // A file that was replaced by another file, as editors do when they save, counts as modified.
        changes.push(if removed.remove(&path) {
            Change::Modified(path)
        } else {
            Change::Added(path)
        });
    }
    changes.extend(removed.into_iter().map(Change::Removed));
    Ok(changes)
}
