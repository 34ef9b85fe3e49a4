//! Walks one source tree, and passes its files to the batch.
//!
//! Files with several hard links are only noted at first. After the walk, each is moved with all its names at once,
//! because its space is free only when the last name is removed.

use super::batch::MoveBatch;
use super::copied::MovedName;
use super::destination::Destination;
use super::kept::{Kept, require};
use super::ledger::{MoveLedger, NotedName};
use super::own_data::{OwnData, why_file_is_needed};
use super::source::SourceTree;
use super::{aside, attributes, directories, nfs4_acl, stamp};
use std::fs::{self, File, Metadata, ReadDir};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The names that all directories on the present path together keep in memory. A larger directory is read in parts.
const LISTED_NAMES_MAX: usize = 50_000;
/// The limit on the paths of the hard links of one file.
const LINK_PATHS_BYTES_MAX: usize = 16 << 20;

/// An empty file in a directory of the destination. A source directory that shows it is a view of the volume.
struct ViewProbe(PathBuf);

impl Drop for ViewProbe {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.0));
    }
}

pub(super) struct Walk<'a> {
    /// The trees of this run before this one. They are branches of the same pool.
    earlier: &'a [SourceTree],
    tree: &'a SourceTree,
    destination: &'a Destination,
    own_data: &'a OwnData,
    ledger: &'a MoveLedger<'a>,
    batch: MoveBatch<'a>,
    listed_names: usize,
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        earlier: &'a [SourceTree],
        tree: &'a SourceTree,
        destination: &'a Destination,
        own_data: &'a OwnData,
        ledger: &'a MoveLedger<'a>,
        batch: MoveBatch<'a>,
    ) -> Self {
        Self {
            earlier,
            tree,
            destination,
            own_data,
            ledger,
            batch,
            listed_names: 0,
        }
    }

    /// Moves all files. Like the other methods, it fails only if the whole move must stop.
    pub(super) fn run(mut self) -> anyhow::Result<()> {
        let root = MovedName {
            from: self.tree.root.clone(),
            to: self.destination.root.clone(),
        };
        self.directory(root, &self.tree.root.metadata()?)?;
        self.linked_files()?;
        self.batch.finish()
    }

    fn entry(&mut self, name: MovedName) -> anyhow::Result<()> {
        let examined = name
            .from
            .symlink_metadata()
            .and_then(|found| Ok((self.why_it_belongs_here(&name.from, &found)?, found)));
        match examined {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.ledger.leave(&name.from, &Kept::Open)
            }
            Err(error) => self.ledger.leave(&name.from, &error.into()),
            Ok((Some(why), _)) => self.ledger.skip(&name.from, why),
            Ok((None, found)) if found.is_dir() => self.directory(name, &found),
            Ok((None, found)) if found.nlink() > 1 => {
                self.ledger.note_link(self.earlier.len(), name, &found)
            }
            Ok((None, found)) => self.file(vec![name], found),
        }
    }

    fn file(&mut self, names: Vec<MovedName>, original: Metadata) -> anyhow::Result<()> {
        match nfs4_acl::check(
            &names[0].from,
            &original,
            self.tree.drop_nfs4_acls,
            self.ledger.reporter,
        ) {
            Ok(()) => self.batch.add(names, original),
            Err(why) => self.ledger.leave_file(&names, &why),
        }
    }

    fn why_it_belongs_here(
        &self,
        path: &Path,
        found: &Metadata,
    ) -> io::Result<Option<&'static str>> {
        Ok(if found.is_file() {
            why_file_is_needed(path, found)?
        } else if found.is_dir() && !self.tree.has(path)? {
            Some(
                "it is another filesystem or a bind mount, which you can move with a command of its own",
            )
        } else if self.has_own_data(path) {
            Some("it holds data of QSFS itself")
        } else if found.is_symlink() && self.own_data.is_behind(path) {
            Some("it leads to data of QSFS itself")
        } else {
            (found.is_dir() && path == self.tree.root.join("lost+found"))
                .then_some("it belongs to the filesystem")
        })
    }

    /// A pool may have spread the names by which a directory of QSFS is recognised over its branches.
    fn has_own_data(&self, dir: &Path) -> bool {
        self.own_data.has_directory(dir)
            || self
                .tree
                .in_pool(dir)
                .is_some_and(|pooled| self.own_data.has_directory(&pooled))
    }

    fn directory(&mut self, name: MovedName, original: &Metadata) -> anyhow::Result<()> {
        let (mut entries, _probe) = match self.enter(&name, original) {
            Ok(entered) => entered,
            Err(why) => return self.ledger.leave(&name.from, &why),
        };
        loop {
            // The other half is for the directories below.
            let count = (LISTED_NAMES_MAX.saturating_sub(self.listed_names) / 2).max(1);
            let part = entries
                .by_ref()
                .take(count)
                .map(|entry| Ok(entry?.file_name()));
            let mut part = match part.collect::<Result<Vec<_>, Kept>>() {
                Ok(part) => part,
                Err(why) => return self.ledger.leave(&name.from, &why),
            };
            part.sort_unstable();
            self.listed_names += part.len();
            for child in part.iter().filter(|child| !aside::is_aside(child)) {
                self.entry(MovedName {
                    from: name.from.join(child),
                    to: name.to.join(child),
                })?;
            }
            self.listed_names -= part.len();
            if part.len() < count {
                return self.ledger.note_directory(name, original);
            }
        }
    }

    fn enter(
        &self,
        name: &MovedName,
        original: &Metadata,
    ) -> Result<(ReadDir, Option<ViewProbe>), Kept> {
        self.tree.users.check_layers(&name.from)?;
        nfs4_acl::check(
            &name.from,
            original,
            self.tree.drop_nfs4_acls,
            self.ledger.reporter,
        )?;
        directories::prepare(name, original, self.destination, self.ledger.reporter)?;
        // A pool shows a directory with the rights that it has on its first branch.
        let below = name
            .from
            .strip_prefix(&self.tree.root)
            .unwrap_or(&name.from);
        if let Some(shown) = self
            .earlier
            .iter()
            .map(|tree| tree.root.join(below))
            .find(|dir| dir.is_dir())
        {
            let is_more_open = attributes::is_more_open(&shown, &shown.metadata()?, &name.to)?;
            require(!is_more_open, Kept::MoreOpen(name.to.clone()))?;
        }
        let probe = self.tree.is_view.then(|| self.probe(name)).transpose()?;
        aside::restore(&name.from)?;
        Ok((fs::read_dir(&name.from)?, probe))
    }

    /// Fails if a source directory on the present path shows a directory of the destination on that path.
    fn probe(&self, name: &MovedName) -> Result<ViewProbe, Kept> {
        let probe_name = format!("{}.probe", self.destination.incomplete_name);
        let probe = ViewProbe(name.to.join(&probe_name));
        drop(fs::remove_file(&probe.0));
        File::create_new(&probe.0)?;
        for dir in name
            .from
            .ancestors()
            .take_while(|dir| dir.starts_with(&self.tree.root))
        {
            require(!dir.join(&probe_name).try_exists()?, Kept::ShowsVolume)?;
        }
        Ok(probe)
    }

    fn linked_files(&mut self) -> anyhow::Result<()> {
        let ledger = self.ledger;
        let mut links = ledger.links(self.earlier.len()).peekable();
        while let Some(first) = links.next() {
            let first = first?;
            let is_same = |next: &anyhow::Result<NotedName>| {
                next.as_ref()
                    .is_ok_and(|next| (next.device, next.inode) == (first.device, first.inode))
            };
            let mut names = vec![first.name()];
            let mut bytes = 0;
            while let Some(next) = links.next_if(is_same) {
                let name = next?.name();
                bytes += name.memory_bytes();
                match bytes <= LINK_PATHS_BYTES_MAX {
                    true => names.push(name),
                    false => ledger.leave(&name.from, &Kept::TooManyLinks)?,
                }
            }
            match require(bytes <= LINK_PATHS_BYTES_MAX, Kept::TooManyLinks)
                .and_then(|()| linked_file(&first, &names))
            {
                Ok(original) => self.file(names, original)?,
                Err(why) => ledger.leave_file(&names, &why)?,
            }
        }
        Ok(())
    }
}

/// Returns the attributes of a file, if all its noted names still lead to it.
fn linked_file(first: &NotedName, names: &[MovedName]) -> Result<Metadata, Kept> {
    let found = names[0].from.symlink_metadata()?;
    let is_same = !found.is_dir()
        && (found.dev(), found.ino()) == (first.device, first.inode)
        && names
            .iter()
            .all(|name| stamp::is_unchanged(&name.from, &found));
    require(is_same, Kept::Changed)?;
    Ok(found)
}
