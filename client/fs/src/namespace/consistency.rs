//! Checks that the rows of a namespace agree with each other, and finds the paths of inodes. Both tasks scan the rows
//! in key order.

use super::extents::FileExtent;
use super::rows::{self, CookieEntry, Dirent, Inode, number_in};
use super::table::ReadRows;
use super::{Ino, Namespace, NamespaceError};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::ops::ControlFlow::Continue;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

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

impl Namespace {
    /// Returns the inodes whose rows contradict each other, each with a description of the problem. No operation may be
    /// applied during the call.
    pub fn contradictions(&self) -> Result<BTreeMap<Ino, &'static str>, NamespaceError> {
        let table = self.frozen_rows()?;
        let hasher = RandomState::new();
        let mut inodes = BTreeMap::<u64, Balance>::new();
        let mut found = BTreeMap::new();
        let mut expect = |ino, holds: bool, otherwise| {
            if !holds {
                found.entry(Ino(ino)).or_insert(otherwise);
            }
        };
        table.scan(b"i", b"j", &mut |key, value| {
            let inode: Inode = rows::decode(key, value)?;
            let Inode {
                parent,
                size,
                entries,
                allocated,
                ..
            } = inode;
            inodes.insert(
                number_in(key, 1)?,
                Balance {
                    kind: inode.kind(),
                    links: inode.nlink,
                    parent,
                    size,
                    entries,
                    allocated,
                    ..Balance::default()
                },
            );
            Ok(Continue(()))
        })?;
        expect(
            Ino::ROOT.0,
            inodes.len() as u64 == self.inodes(),
            "the number of inodes is counted wrongly",
        );
        let mut subdirectories = HashMap::<u64, Vec<u64>>::new();
        table.scan(b"d", b"e", &mut |key, value| {
            let parent = number_in(key, 1)?;
            let entry: Dirent = rows::decode(key, value)?;
            let is_dir = entry.kind == libc::S_IFDIR;
            let child = inodes.entry(entry.ino).or_default();
            expect(
                entry.ino,
                child.kind == entry.kind && (!is_dir || child.parent == parent),
                "its name does not match its inode",
            );
            child.links = child.links.wrapping_sub(1 + u32::from(is_dir));
            child.named = true;
            inodes.entry(parent).or_default().subtract_entry(
                is_dir,
                hasher.hash_one((&key[9..], entry.ino, entry.kind, entry.cookie)),
            );
            subdirectories
                .entry(parent)
                .or_default()
                .extend(is_dir.then_some(entry.ino));
            Ok(Continue(()))
        })?;
        table.scan(b"c", b"d", &mut |key, value| {
            let entry: CookieEntry = rows::decode(key, value)?;
            inodes.entry(number_in(key, 1)?).or_default().listing ^=
                hasher.hash_one((&entry.name[..], entry.ino, entry.kind, number_in(key, 9)?));
            Ok(Continue(()))
        })?;
        let mut previous = (0, 0);
        table.scan(b"e", b"f", &mut |key, value| {
            let ino = number_in(key, 1)?;
            let extent = FileExtent::decode(key, value)?;
            let file = inodes.entry(ino).or_default();
            expect(
                ino,
                previous <= (ino, extent.start) && extent.end() <= file.size,
                "its extents overlap or exceed its size",
            );
            file.allocated = file.allocated.wrapping_sub(extent.bytes);
            previous = (ino, extent.end());
            Ok(Continue(()))
        })?;
        for ino in unreachable(subdirectories) {
            expect(ino, false, "it cannot be reached from the root");
        }
        let orphans = BTreeSet::from_iter(self.orphans()?);
        for (ino, balance) in inodes {
            if let Some(what) = balance.rest(Ino(ino), &orphans) {
                expect(ino, false, what);
            }
        }
        Ok(found)
    }

    /// Returns all paths of the `wanted` inodes, each with its inode, sorted by path.
    pub fn paths(&self, wanted: &BTreeSet<Ino>) -> Result<BTreeMap<PathBuf, Ino>, NamespaceError> {
        let mut directories = HashMap::new();
        let mut names = Vec::new();
        if !wanted.is_empty() {
            self.frozen_rows()?.scan(b"d", b"e", &mut |key, value| {
                let parent = number_in(key, 1)?;
                let entry: Dirent = rows::decode(key, value)?;
                let named = || (entry.ino, (parent, key[9..].to_vec()));
                directories.extend((entry.kind == libc::S_IFDIR).then(named));
                names.extend(wanted.contains(&Ino(entry.ino)).then(named));
                Ok(Continue(()))
            })?;
        }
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

/// Returns the non-empty directories that cannot be reached from the root.
fn unreachable(mut subdirectories: HashMap<u64, Vec<u64>>) -> impl Iterator<Item = u64> {
    let mut next = vec![Ino::ROOT.0];
    while let Some(directory) = next.pop() {
        next.extend(subdirectories.remove(&directory).into_iter().flatten());
    }
    subdirectories.into_keys()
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
            assert!(!namespace.contradictions().unwrap().is_empty(), "{key:?}");
            namespace.table.commit(Layer::from([(key, Some(value))]));
        }
    }
}
