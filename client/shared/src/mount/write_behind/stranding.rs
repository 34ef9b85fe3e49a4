//! Keeps the queued work of a tree that the mount has lost, as ordinary files in the state directory.
//!
//! A file of which a part had been sent has a hole in the place of that part. A file whose name is not known any more
//! is called `inode-N`.

use super::Stage;
use super::queue::{Queue, remove_dir};
use crate::blocking;
use crate::error::SharedError;
use crate::mount::{Result, SharedMount};
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::{Action, Ino, Namespace, RenameMode};
use qsfs_fs::store_api::StoreError;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

/// The name of each directory with stranded work of write-behind begins with this.
pub const STRANDED_PREFIX: &str = "write-behind-";
pub(super) const STRANDED: &str = "changes that write-behind had queued are stranded, because another machine has \
                                   taken their directory over while this mount was cut off; see `qsfs cache status`";

type Place = (Ino, Vec<u8>);

enum Kind {
    File,
    Directory,
    Symlink(Vec<u8>),
}

/// Replays operations into a directory. The contents of the files are kept under their inode numbers until the end.
struct Export<'a> {
    queue: &'a Queue,
    dir: &'a Path,
    names: BTreeMap<Place, Ino>,
    changed: BTreeMap<Ino, Kind>,
    /// The inodes of which the operations have removed a name.
    unlinked: BTreeSet<Ino>,
}

impl Export<'_> {
    /// Notes the names that the volume has in the tree.
    fn read_names(&mut self, replica: &Namespace, root: Ino) -> io::Result<()> {
        let mut directories = vec![root];
        while let Some(directory) = directories.pop() {
            let listed = replica.entries(directory, 0, false, &mut |entry, _| {
                directories.extend((entry.kind == libc::S_IFDIR).then_some(entry.ino));
                self.names.insert((directory, entry.name), entry.ino);
                ControlFlow::Continue(())
            });
            listed.map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn by_number(&self, ino: Ino) -> PathBuf {
        self.dir.join(format!("inode-{}", ino.0))
    }

    fn open(&mut self, ino: Ino) -> io::Result<File> {
        self.changed.insert(ino, Kind::File);
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.by_number(ino))
    }

    fn copy_to(&mut self, (ino, offset): (Ino, u64), mut source: impl Read) -> io::Result<()> {
        let mut file = self.open(ino)?;
        file.seek(SeekFrom::Start(offset))?;
        io::copy(&mut source, &mut file).map(drop)
    }

    fn replay(&mut self, action: Action) -> io::Result<()> {
        match action {
            Action::Create {
                parent,
                name,
                ino,
                mode,
                target,
                ..
            } => {
                self.names.insert((parent, name), ino);
                match mode & libc::S_IFMT {
                    libc::S_IFREG => drop(self.open(ino)?),
                    libc::S_IFDIR => drop(self.changed.insert(ino, Kind::Directory)),
                    libc::S_IFLNK => drop(self.changed.insert(ino, Kind::Symlink(target))),
                    _ => {}
                }
            }
            Action::Link { ino, parent, name } => self.names.extend([((parent, name), ino)]),
            Action::Unlink { parent, name, .. } | Action::Rmdir { parent, name } => {
                self.unlinked.extend(self.names.remove(&(parent, name)));
            }
            Action::Rename {
                parent,
                name,
                new_parent,
                new_name,
                mode,
                ..
            } => {
                let (from, to) = ((parent, name), (new_parent, new_name));
                let replaced = self
                    .names
                    .remove(&from)
                    .and_then(|moved| self.names.insert(to, moved));
                match replaced {
                    Some(other) if mode == RenameMode::Exchange => {
                        self.names.extend([(from, other)])
                    }
                    _ => self.unlinked.extend(replaced),
                }
            }
            Action::Write {
                ino,
                offset,
                extents,
                ..
            } => {
                let mut data = Vec::new();
                for extent in &extents {
                    self.queue
                        .read_extent(extent, &mut data)
                        .map_err(io::Error::other)?;
                }
                self.open(ino)?.write_all_at(&data, offset)?;
            }
            Action::SetAttr {
                ino,
                size: Some(size),
                ..
            } => self.open(ino)?.set_len(size)?,
            Action::Punch {
                ino,
                offset,
                bytes,
                extend_to,
                ..
            } => {
                let file = self.open(ino)?;
                let size = file.metadata()?.len();
                self.copy_to(
                    (ino, offset),
                    io::repeat(0).take(bytes.min(size.saturating_sub(offset))),
                )?;
                file.set_len(size.max(extend_to))?;
            }
            Action::Share {
                from,
                from_offset,
                to,
                to_offset,
                bytes,
                ..
            } if self.changed.contains_key(&from) => {
                let mut source = self.open(from)?;
                source.seek(SeekFrom::Start(from_offset))?;
                self.copy_to((to, to_offset), source.take(bytes))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Gives the files their names, and makes them durable. `top` is the path of the root.
    fn finish(self, root: Ino, top: PathBuf) -> io::Result<()> {
        let mut places = BTreeMap::<Ino, Vec<&Place>>::new();
        for (place, ino) in &self.names {
            places.entry(*ino).or_default().push(place);
        }
        let path_of = |place: &Place| {
            let mut place = place;
            let mut names = vec![OsStr::from_bytes(&place.1).to_owned()];
            // Names that another machine has changed could form a circle with those of the queue.
            while let Some(above) = places.get(&place.0).filter(|_| names.len() <= places.len()) {
                place = above[0];
                names.push(OsStr::from_bytes(&place.1).to_owned());
            }
            let start = if place.0 == root {
                top.clone()
            } else {
                self.by_number(place.0)
            };
            names.iter().rev().fold(start, |path, name| path.join(name))
        };
        let mut directories = BTreeSet::new();
        // Symlinks come last, so that no path leads through one.
        let (links, others): (Vec<_>, Vec<_>) = self
            .changed
            .iter()
            .partition(|(_, kind)| matches!(kind, Kind::Symlink(_)));
        for (ino, kind) in others.into_iter().chain(links) {
            let mut paths: Vec<_> = places
                .get(ino)
                .into_iter()
                .flatten()
                .map(|place| path_of(place))
                .collect();
            paths.extend((*ino == root).then(|| top.clone()));
            let contents = self.by_number(*ino);
            let name = |path: &PathBuf| {
                fs::create_dir_all(path.parent().unwrap_or(self.dir))?;
                match kind {
                    Kind::File => fs::hard_link(&contents, path),
                    Kind::Directory => fs::create_dir_all(path),
                    Kind::Symlink(target) => symlink(OsStr::from_bytes(target), path),
                }
            };
            // A file that cannot get its name, such as one whose path is too long, stays under its number.
            paths.retain(|path| name(path).is_ok());
            directories.extend(
                paths
                    .iter()
                    .flat_map(|path| path.ancestors().skip(1))
                    .map(Path::to_owned),
            );
            if matches!(kind, Kind::File) {
                File::open(&contents)?.sync_all()?;
                if !paths.is_empty() || (self.unlinked.contains(ino) && !places.contains_key(ino)) {
                    fs::remove_file(&contents)?;
                }
            }
        }
        directories.retain(|directory| directory.starts_with(self.dir));
        directories.extend(self.dir.ancestors().take(3).map(Path::to_owned));
        directories
            .iter()
            .try_for_each(|directory| File::open(directory)?.sync_all())
    }
}

/// Writes the queued work of a tree into a new directory below `aside`. Returns the files that lack queued changes.
fn export(
    queue: &Queue,
    replica: &Namespace,
    (root, name): (Ino, &[u8]),
    aside: &Path,
) -> io::Result<Vec<Ino>> {
    let mut entries = queue.entries_after(0, |_| true);
    entries.retain(|entry| entry.root == root && !entry.record.is_empty());
    let Some(first) = entries.first() else {
        return Ok(Vec::new());
    };
    // An export that a crash has interrupted is made anew under the same name.
    let dir = aside.join(format!(
        "{STRANDED_PREFIX}{:016x}-{}",
        queue.writer.mount.0, first.position
    ));
    remove_dir(&dir)?;
    fs::create_dir_all(&dir)?;
    let (names, changed, unlinked) = Default::default();
    let mut export = Export {
        queue,
        dir: &dir,
        names,
        changed,
        unlinked,
    };
    export.read_names(replica, root)?;
    for operation in entries.iter().filter_map(|entry| entry.operation()) {
        operation
            .actions()
            .try_for_each(|action| export.replay(action.clone()))?;
    }
    let top = match name {
        [] => export.by_number(root),
        name => dir.join(OsStr::from_bytes(name)),
    };
    let changed = export.changed.keys().copied().collect();
    export.finish(root, top)?;
    tracing::error!(dir = %dir.display(), "{STRANDED}");
    Ok(changed)
}

impl SharedMount {
    /// Moves the queued work of a tree, or else of all trees, aside, and makes the programs that have written it fail.
    pub(super) async fn strand(&self, root: Option<Ino>) -> Result<()> {
        let behind = &self.write_behind;
        let replica = self.view().await?.filesystem;
        let (Some(queue), Some(place)) =
            (behind.state.lock().queue.clone(), self.host.queue_place())
        else {
            return Ok(());
        };
        let roots = root.map_or_else(
            || queue.last_positions().into_keys().collect(),
            |root| vec![root],
        );
        self.end_trees(&roots).await;
        for root in roots {
            let name = behind
                .state
                .lock()
                .trees
                .get(&root)
                .map(|tree| tree.name.clone())
                .unwrap_or_default();
            // Nothing is dropped before it is on the disk.
            let exported =
                blocking(|| export(&queue, replica.namespace(), (root, &name), &place.aside));
            let changed = exported.map_err(|source| {
                let path = place.aside.display().to_string();
                SharedError::from(FsError::from(StoreError::Io {
                    step: "keep stranded data in",
                    path,
                    source,
                }))
            })?;
            for ino in changed {
                self.failed_files.lock().add_in(ino, Some(root), libc::EIO);
                self.open_file(ino).inspect(|file| file.lose_locks());
            }
            queue.cancel(root);
            let state = &mut *behind.state.lock();
            state
                .trees
                .entry(root)
                .and_modify(|tree| tree.stage = Stage::Absent);
            state.strandings += 1;
        }
        Ok(())
    }
}
