//! Finds the paths that files have in snapshots. No row leads from an inode to its names, so this takes two scans of
//! all present and former names, however many snapshots there are.

use crate::namespace::rows::{self, Dirent, number_in};
use crate::namespace::table::ReadRows;
use crate::namespace::{Ino, Namespace, NamespaceError, history};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// The names of inodes, each with its directory.
type NamesByInode = BTreeMap<Ino, Vec<(Ino, Vec<u8>)>>;

impl Namespace {
    /// Returns all paths of these inodes of snapshots, each with the numbers of the snapshots in which it names one of
    /// them. No operation may be applied during the call.
    #[doc(hidden)]
    pub fn paths_in_snapshots(
        &self,
        wanted: &BTreeSet<Ino>,
    ) -> Result<BTreeMap<PathBuf, BTreeSet<u64>>, NamespaceError> {
        let names = self.names_in_snapshots(wanted)?;
        let mut ancestors = BTreeSet::new();
        for (parent, _) in names.values().flatten() {
            let mut directory = *parent;
            while ancestors.insert(directory) {
                directory = self.parent(directory)?.unwrap_or(directory);
            }
        }
        let directories = self.names_in_snapshots(&ancestors)?;
        let mut paths = BTreeMap::<PathBuf, BTreeSet<u64>>::new();
        for name in names.values().flatten() {
            let upwards =
                std::iter::successors(Some(name), |(parent, _)| directories.get(parent)?.first());
            // The limit stops the walk if damaged rows form a loop of directories.
            let upwards: Vec<_> = upwards.take(directories.len() + 1).collect();
            let path = upwards
                .iter()
                .rev()
                .map(|(_, name)| OsStr::from_bytes(name));
            paths
                .entry(path.collect())
                .or_default()
                .insert(name.0.snapshot());
        }
        Ok(paths)
    }

    fn names_in_snapshots(&self, wanted: &BTreeSet<Ino>) -> Result<NamesByInode, NamespaceError> {
        let mut names = NamesByInode::new();
        if wanted.is_empty() {
            return Ok(names);
        }
        let mut ever: BTreeMap<_, _> = wanted
            .iter()
            .map(|ino| (ino.today(), BTreeSet::new()))
            .collect();
        let mut note = |key: &[u8], value: &[u8]| {
            let entry: Dirent = rows::decode(key, value)?;
            if let Some(names) = ever.get_mut(&Ino(entry.ino)) {
                names.insert((Ino(number_in(key, 1)?), key[9..].to_vec()));
            }
            Ok(ControlFlow::Continue(()))
        };
        let table = self.frozen_rows()?;
        table.scan(b"d", b"e", &mut |key, value| note(key, value))?;
        table.scan(b"hd", b"he", &mut |key, kept| match history::split(key)
            .zip(history::decode(kept))
        {
            Some(((key, _), value)) => note(key, &value),
            None => Ok(ControlFlow::Continue(())),
        })?;
        for &ino in wanted {
            for (parent, name) in &ever[&ino.today()] {
                let parent = parent.in_snapshot(ino.snapshot());
                if self
                    .lookup(parent, name)?
                    .is_some_and(|found| found.ino == ino)
                {
                    names.entry(ino).or_default().push((parent, name.clone()));
                }
            }
        }
        Ok(names)
    }
}
