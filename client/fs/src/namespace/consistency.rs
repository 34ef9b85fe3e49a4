//! Checks that the rows of a namespace agree with each other, and finds the paths of inodes. Both tasks scan the rows
//! in key order. The check takes the inodes in several passes, so that its memory hardly grows with the volume.

use super::extents::FileExtent;
use super::rows::{self, CookieEntry, Dirent, Inode, number_in};
use super::table::{FrozenRows, ReadRows, TableError};
use super::{Ino, Namespace, NamespaceError};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Number of inodes in one pass. Each takes 56 bytes, and each pass reads all names.
const PASS_INODES: usize = 1 << 22;

/// The counts that the row of an inode states. The check subtracts what it finds in the other rows, and the result must
/// be zero.
#[derive(Default)]
struct Balance {
    kind: u32,
    parent: u64,
    size: u64,
    links: u32,
    entries: u64,
    allocated: u64,
    /// The XOR of the hashes of the directory's entries, taken both by name and by cookie. Matching entries cancel out.
    listing: u64,
    named: bool,
}

/// The contradictions that were found, with the first description of each inode.
#[derive(Default)]
struct Contradictions(BTreeMap<Ino, &'static str>);

impl Contradictions {
    fn expect(&mut self, ino: u64, holds: bool, otherwise: &'static str) {
        if !holds {
            self.0.entry(Ino(ino)).or_insert(otherwise);
        }
    }
}

/// The check of a range of inode numbers.
struct Pass<'a> {
    table: &'a FrozenRows,
    range: Range<u64>,
    /// The inodes that have a row, in order.
    inodes: Vec<(u64, Balance)>,
    /// The inodes that only other rows mention.
    missing: BTreeMap<u64, Balance>,
}

impl<'a> Pass<'a> {
    /// Reads up to `limit` inodes from `first` on.
    fn begin(table: &'a FrozenRows, first: u64, limit: usize) -> Result<Self, TableError> {
        let mut inodes = Vec::new();
        let mut end = u64::MAX;
        table.scan(&rows::inode_key(Ino(first)), b"j", &mut |key, value| {
            let ino = number_in(key, 1)?;
            if inodes.len() == limit {
                end = ino;
                return Ok(Break(()));
            }
            let inode: Inode = rows::decode(key, value)?;
            let balance = Balance {
                kind: inode.kind(),
                links: inode.nlink,
                parent: inode.parent,
                size: inode.size,
                entries: inode.entries,
                allocated: inode.allocated,
                ..Balance::default()
            };
            inodes.push((ino, balance));
            Ok(Continue(()))
        })?;
        Ok(Self {
            table,
            range: first..end,
            inodes,
            missing: BTreeMap::new(),
        })
    }

    /// Returns `None` for an inode of another pass.
    fn balance(&mut self, ino: u64) -> Option<&mut Balance> {
        if !self.range.contains(&ino) {
            return None;
        }
        Some(
            match self.inodes.binary_search_by_key(&ino, |(ino, _)| *ino) {
                Ok(at) => &mut self.inodes[at].1,
                Err(_) => self.missing.entry(ino).or_default(),
            },
        )
    }

    /// The first and the last key of this pass among the rows of one kind.
    fn keys(&self, kind: u8) -> [Vec<u8>; 2] {
        [self.range.start, self.range.end].map(|ino| [&[kind][..], &ino.to_be_bytes()].concat())
    }

    /// Subtracts the names. Adds each directory of this pass to `tree`, with its subdirectories.
    fn check_names(
        &mut self,
        tree: &mut DirectoryTree,
        found: &mut Contradictions,
    ) -> Result<(), TableError> {
        let hasher = RandomState::new();
        self.table.scan(b"d", b"e", &mut |key, value| {
            let parent = number_in(key, 1)?;
            let entry: Dirent = rows::decode(key, value)?;
            let is_dir = entry.kind == libc::S_IFDIR;
            if let Some(child) = self.balance(entry.ino) {
                let matches = child.kind == entry.kind && (!is_dir || child.parent == parent);
                found.expect(entry.ino, matches, "its name does not match its inode");
                child.links = child.links.wrapping_sub(1 + u32::from(is_dir));
                child.named = true;
            }
            if let Some(directory) = self.balance(parent) {
                let hash = hasher.hash_one((&key[9..], entry.ino, entry.kind, entry.cookie));
                directory.subtract_entry(is_dir, hash);
                tree.add(parent, is_dir.then_some(entry.ino));
            }
            Ok(Continue(()))
        })?;
        let [from, to] = self.keys(b'c');
        self.table.scan(&from, &to, &mut |key, value| {
            let entry: CookieEntry = rows::decode(key, value)?;
            if let Some(directory) = self.balance(number_in(key, 1)?) {
                directory.listing ^=
                    hasher.hash_one((&entry.name[..], entry.ino, entry.kind, number_in(key, 9)?));
            }
            Ok(Continue(()))
        })
    }

    fn check_extents(&mut self, found: &mut Contradictions) -> Result<(), TableError> {
        let mut previous = (0, 0);
        let [from, to] = self.keys(b'e');
        self.table.scan(&from, &to, &mut |key, value| {
            let ino = number_in(key, 1)?;
            let extent = FileExtent::decode(key, value)?;
            if let Some(file) = self.balance(ino) {
                let fits = previous <= (ino, extent.start) && extent.end() <= file.size;
                found.expect(ino, fits, "its extents overlap or exceed its size");
                file.allocated = file.allocated.wrapping_sub(extent.bytes);
            }
            previous = (ino, extent.end());
            Ok(Continue(()))
        })
    }
}

/// The directories that have entries, and their subdirectories.
#[derive(Default)]
struct DirectoryTree {
    /// Each directory with the index of its first subdirectory, in the order of the inode numbers.
    directories: Vec<(u64, usize)>,
    subdirectories: Vec<u64>,
}

impl DirectoryTree {
    /// Notes an entry. The entries must come in the order of their directories.
    fn add(&mut self, directory: u64, subdirectory: Option<u64>) {
        if self
            .directories
            .last()
            .is_none_or(|(last, _)| *last != directory)
        {
            self.directories
                .push((directory, self.subdirectories.len()));
        }
        self.subdirectories.extend(subdirectory);
    }

    /// Returns the directories that cannot be reached from the root.
    fn unreachable(&self) -> impl Iterator<Item = u64> {
        let mut reached = vec![false; self.directories.len()];
        let mut next = vec![Ino::ROOT.0];
        while let Some(directory) = next.pop() {
            if let Ok(at) = self
                .directories
                .binary_search_by_key(&directory, |(ino, _)| *ino)
                && !std::mem::replace(&mut reached[at], true)
            {
                let end = self
                    .directories
                    .get(at + 1)
                    .map_or(self.subdirectories.len(), |(_, end)| *end);
                next.extend(&self.subdirectories[self.directories[at].1..end]);
            }
        }
        let all = self.directories.iter().zip(reached);
        all.filter(|(_, is_reached)| !is_reached)
            .map(|((ino, _), _)| *ino)
    }
}

impl Namespace {
    /// Returns the inodes whose rows contradict each other, each with a description of the problem. No operation may be
    /// applied during the call.
    pub fn contradictions(&self) -> Result<BTreeMap<Ino, &'static str>, NamespaceError> {
        self.contradictions_in_passes(PASS_INODES)
    }

    fn contradictions_in_passes(
        &self,
        pass_inodes: usize,
    ) -> Result<BTreeMap<Ino, &'static str>, NamespaceError> {
        let table = self.frozen_rows()?;
        let orphans = BTreeSet::from_iter(self.orphans()?);
        let mut found = Contradictions::default();
        let mut tree = DirectoryTree::default();
        let mut inodes = 0;
        let mut first = 0;
        while first < u64::MAX {
            let mut pass = Pass::begin(&table, first, pass_inodes)?;
            pass.check_names(&mut tree, &mut found)?;
            pass.check_extents(&mut found)?;
            inodes += pass.inodes.len() as u64;
            first = pass.range.end;
            for (ino, balance) in pass.inodes.into_iter().chain(pass.missing) {
                if let Some(what) = balance.rest(Ino(ino), &orphans) {
                    found.expect(ino, false, what);
                }
            }
        }
        found.expect(
            Ino::ROOT.0,
            inodes == self.inodes(),
            "the number of inodes is counted wrongly",
        );
        // This cause explains more than what else was found about the same directory.
        let unreachable = tree
            .unreachable()
            .map(|ino| (Ino(ino), "it cannot be reached from the root"));
        found.0.extend(unreachable);
        Ok(found.0)
    }

    /// Returns all paths of the `wanted` inodes, each with its inode, sorted by path.
    pub fn paths(&self, wanted: &BTreeSet<Ino>) -> Result<BTreeMap<PathBuf, Ino>, NamespaceError> {
        if wanted.is_empty() {
            return Ok(BTreeMap::new());
        }
        let table = self.frozen_rows()?;
        let names_of = |is_wanted: &dyn Fn(u64) -> bool| {
            let mut names = Vec::new();
            table.scan(b"d", b"e", &mut |key, value| {
                let entry: Dirent = rows::decode(key, value)?;
                if is_wanted(entry.ino) {
                    names.push((entry.ino, (number_in(key, 1)?, key[9..].to_vec())));
                }
                Ok(Continue(()))
            })?;
            Ok::<_, TableError>(names)
        };
        let names = names_of(&|ino| wanted.contains(&Ino(ino)))?;
        let mut ancestors = BTreeSet::new();
        for (_, (parent, _)) in &names {
            let mut directory = *parent;
            while ancestors.insert(directory)
                && let Some(inode) = table.get_as::<Inode>(&rows::inode_key(Ino(directory)))?
            {
                directory = inode.parent;
            }
        }
        let directories: HashMap<_, _> = names_of(&|ino| ancestors.contains(&ino))?
            .into_iter()
            .collect();
        let path = |name| {
            // The limit stops the walk if damaged rows form a loop of directories.
            let upwards = std::iter::successors(Some(name), |(parent, _): &&(u64, Vec<u8>)| {
                directories.get(parent)
            })
            .take(directories.len() + 1);
            upwards
                .map(|(_, name)| OsStr::from_bytes(name))
                .collect::<Vec<_>>()
                .into_iter()
                .rev()
                .collect()
        };
        Ok(names
            .iter()
            .map(|(ino, name)| (path(name), Ino(*ino)))
            .collect())
    }
}

impl Balance {
    fn subtract_entry(&mut self, is_dir: bool, hash: u64) {
        self.links = self.links.wrapping_sub(is_dir.into());
        self.entries = self.entries.wrapping_sub(1);
        self.listing ^= hash;
    }

    fn rest(&self, ino: Ino, orphans: &BTreeSet<Ino>) -> Option<&'static str> {
        let is_root = ino == Ino::ROOT;
        let rules = [
            (
                self.links == 2 * u32::from(is_root),
                "its number of links is wrong",
            ),
            (
                self.entries == 0 && self.listing == 0,
                "its list of entries is wrong",
            ),
            (self.allocated == 0, "its extents do not add up"),
            (
                is_root || self.named != orphans.contains(&ino),
                "it is neither named nor being deleted, or both",
            ),
        ];
        rules
            .into_iter()
            .find(|(holds, _)| !holds)
            .map(|(_, what)| what)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::super::table::Layer;
    use super::super::{Action, ApplyError, Time};
    use super::*;
    use crate::store_api::DataExtent;
    use qsfs_zstor::id::DatafileId;

    #[test]
    fn the_loss_of_any_row_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let namespace = Namespace::open(dir.path()).unwrap();
        let create = |parent, mode| Action::Create {
            parent: Ino(parent),
            name: b"a".to_vec(),
            ino: Ino(parent + 1),
            mode,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Vec::new(),
        };
        let extents = vec![DataExtent {
            datafile: DatafileId(1),
            offset: 0,
            bytes: 5,
            crc: 0,
        }];
        let write = Action::Write {
            ino: Ino(3),
            offset: 0,
            extents,
            clear_privileges: false,
        };
        for action in [create(1, libc::S_IFDIR), create(2, libc::S_IFREG), write] {
            namespace
                .execute::<ApplyError, _>(Time::default(), |_| Ok(action), |_| Ok(()))
                .unwrap();
        }
        assert_eq!(namespace.contradictions().unwrap(), BTreeMap::new());
        assert_eq!(
            namespace.contradictions_in_passes(1).unwrap(),
            BTreeMap::new()
        );
        assert_eq!(
            namespace.paths(&[Ino(3)].into()).unwrap(),
            [("a/a".into(), Ino(3))].into()
        );
        let mut all = Vec::new();
        namespace
            .frozen_rows()
            .unwrap()
            .scan(b"c", b"j", &mut |key, value| {
                all.push((key.to_vec(), value.clone()));
                Ok(Continue(()))
            })
            .unwrap();
        assert_eq!(all.len(), 8);
        for (key, value) in all {
            namespace.table.commit(Layer::from([(key.clone(), None)]));
            let found = namespace.contradictions().unwrap();
            assert!(!found.is_empty(), "{key:?}");
            for pass_inodes in [1, 2] {
                assert_eq!(
                    namespace.contradictions_in_passes(pass_inodes).unwrap(),
                    found
                );
            }
            namespace.table.commit(Layer::from([(key, Some(value))]));
        }
    }
}
