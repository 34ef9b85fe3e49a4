//! Walks the source, and copies it in batches for which the volume has room.

use super::batch::{self, Copied, Kept};
use super::copy;
use super::directories::Directory;
use super::own_data::{OwnData, is_kit};
use crate::mount_users::Device;
use crate::output::{notice, printable};
use crate::units;
use anyhow::Context as _;
use qsfs_volume::control::MountLocation;
use rustix::fs::{CWD, RenameFlags};
use std::collections::HashMap;
use std::fmt::Display;
use std::fs::{self, Metadata};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Limits on a batch. An interruption repeats at most the reading of this much.
const BATCH_BYTES_MAX: u64 = 4 << 30;
const BATCH_FILES_MAX: usize = 10_000;
/// Time after which the mount certainly knows of the space that removed originals have freed.
const FREE_SPACE_DELAY: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) moved: u64,
    pub(super) moved_bytes: u64,
    /// The paths that stay because of a problem.
    pub(super) left: u64,
}

pub(super) struct Walk {
    mount: MountLocation,
    device: Device,
    own_data: OwnData,
    /// The name of an incomplete copy. It depends on the source, so two moves can fill one directory.
    incomplete_name: String,
    batch: Vec<Copied>,
    /// Bytes that may still be copied before the batch must be finished.
    room_bytes: u64,
    /// Files of which not all hard links were seen yet, by inode. Removing some links would free no space.
    linked: HashMap<u64, Copied>,
    /// The number of source directories that are being walked.
    depth: usize,
    /// The source directories that are walked but still exist.
    walked_dirs: Vec<PathBuf>,
    /// When originals were last removed. That may have been just before this run.
    freed: Instant,
    totals: Totals,
}

impl Walk {
    pub(super) fn new(source: &Path, mount: MountLocation, own_data: OwnData) -> io::Result<Self> {
        let mut hasher = DefaultHasher::new();
        source.hash(&mut hasher);
        Ok(Self {
            mount,
            device: Device::of(source)?,
            own_data,
            incomplete_name: format!(".qsfs-move-{:016x}", hasher.finish()),
            batch: Vec::new(),
            room_bytes: 0,
            linked: HashMap::new(),
            depth: 0,
            walked_dirs: Vec::new(),
            freed: Instant::now(),
            totals: Totals::default(),
        })
    }

    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    pub(super) fn run(&mut self, source: &Path, destination: &Path) -> anyhow::Result<()> {
        self.directory(source, source.metadata()?, destination)?;
        self.walked_dirs.retain(|dir| dir != source);
        self.batch.extend(self.linked.drain().map(|(_, file)| file));
        self.finish_batch()
    }

    fn leave(&mut self, path: &Path, why: impl Display) {
        self.totals.left += 1;
        notice(&printable(&format!("{} stays: {why}", path.display())));
    }

    /// Moves one entry. It fails only if the whole move must stop.
    fn entry(&mut self, from: &Path, to: &Path) -> anyhow::Result<()> {
        let original = match from.symlink_metadata() {
            Ok(original) => original,
            Err(error) => {
                self.leave(from, error);
                return Ok(());
            }
        };
        match self.why_it_belongs_here(from, &original) {
            Some(why) => {
                notice(&printable(&format!("{} stays: {why}", from.display())));
                Ok(())
            }
            None if original.is_dir() => self.directory(from, original, to),
            None => self.file(from, original, to),
        }
    }

    fn why_it_belongs_here(&self, path: &Path, found: &Metadata) -> Option<&'static str> {
        if found.is_dir() && !Device::of(path).is_ok_and(|device| device == self.device) {
            Some("it is another filesystem, which you can move with a command of its own")
        } else if found.is_dir() && self.own_data.has_directory(path) {
            Some("it holds data of QSFS itself")
        } else if found.is_dir() && path.ends_with("lost+found") && self.depth == 1 {
            Some("it belongs to the filesystem")
        } else {
            is_kit(path, found).then_some("it is a recovery kit, which you need to open a volume")
        }
    }

    fn directory(&mut self, from: &Path, original: Metadata, to: &Path) -> anyhow::Result<()> {
        let prepared = Directory::prepare(&original, to, &self.incomplete_name).and_then(|copy| {
            let names = fs::read_dir(from)?.map(|entry| Ok(entry?.file_name()));
            Ok((copy, names.collect::<Result<Vec<_>, Kept>>()?))
        });
        let (copy, mut names) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                self.leave(from, error);
                return Ok(());
            }
        };
        if matches!(
            copy,
            Directory::Existing {
                has_other_rights: true
            }
        ) && to != self.mount.root
        {
            notice(&printable(&format!(
                "{} exists already, and keeps its owner and mode, which differ from those of {}",
                to.display(),
                from.display()
            )));
        }
        names.sort_unstable();
        self.depth += 1;
        for name in names {
            self.entry(&from.join(&name), &to.join(&name))?;
        }
        self.depth -= 1;
        match copy.finish(from, &original, to) {
            Ok(()) => self.walked_dirs.push(from.to_owned()),
            Err(error) => self.leave(from, error),
        }
        Ok(())
    }

    fn file(&mut self, from: &Path, original: Metadata, to: &Path) -> anyhow::Result<()> {
        let name = (from.to_owned(), to.to_owned());
        let exists = to.symlink_metadata().is_ok();
        let file = if let Some(mut known) = self.linked.remove(&original.ino()) {
            known.is_own &= !exists;
            let linked = match exists {
                true => Ok(()),
                false => known.link(to),
            };
            match linked {
                Ok(()) => known.names.push(name),
                Err(error) => self.leave(from, error),
            }
            known
        } else {
            if !exists && let Err(error) = self.copy_when_there_is_room(from, &original, to)? {
                self.leave(from, error);
                return Ok(());
            }
            Copied {
                names: vec![name],
                original,
                is_own: !exists,
            }
        };
        match (file.names.len() as u64) < file.original.nlink() {
            true => drop(self.linked.insert(file.original.ino(), file)),
            false => self.batch.push(file),
        }
        match self.batch.len() < BATCH_FILES_MAX {
            true => Ok(()),
            false => self.finish_batch(),
        }
    }

    /// Copies a file under its final name. The inner error concerns only this file.
    fn copy_when_there_is_room(
        &mut self,
        from: &Path,
        original: &Metadata,
        to: &Path,
    ) -> anyhow::Result<io::Result<()>> {
        let bytes = original.size().min(original.blocks() * 512);
        if bytes > self.room_bytes {
            self.finish_batch()?;
            let free_bytes = self.wait_for_room(bytes)?;
            if free_bytes < bytes {
                let (needed, free) = (units::bytes(bytes), units::bytes(free_bytes));
                return Ok(Err(io::Error::other(format!(
                    "it needs {needed}, and the volume has {free} free; add a disk"
                ))));
            }
            // The other half is for the tail and the journal, and for whoever else writes.
            self.room_bytes = (free_bytes / 2).min(BATCH_BYTES_MAX);
        }
        self.room_bytes = self.room_bytes.saturating_sub(bytes);
        let incomplete = to.with_file_name(&self.incomplete_name);
        let copied = copy::create(from, original, &incomplete).and_then(|()| {
            Ok(rustix::fs::renameat_with(
                CWD,
                &incomplete,
                CWD,
                to,
                RenameFlags::NOREPLACE,
            )?)
        });
        if copied.is_err() {
            drop(fs::remove_file(&incomplete));
            self.room_bytes = 0;
            batch::check_mounted(&self.mount)?;
        }
        Ok(copied)
    }

    /// Returns the free bytes of the volume, as soon as there are enough or no more are to be expected.
    fn wait_for_room(&self, bytes: u64) -> anyhow::Result<u64> {
        loop {
            let found = nix::sys::statvfs::statvfs(&self.mount.root)
                .context("asking for the free space")?;
            let free_bytes = found.blocks_available() * found.fragment_size();
            if free_bytes >= bytes || self.freed.elapsed() > FREE_SPACE_DELAY {
                return Ok(free_bytes);
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    fn finish_batch(&mut self) -> anyhow::Result<()> {
        if self.batch.is_empty() && (self.walked_dirs.is_empty() || self.depth > 0) {
            return Ok(());
        }
        batch::store(&self.mount)?;
        let files = std::mem::take(&mut self.batch);
        for (file, removed) in files
            .iter()
            .zip(batch::remove_originals(&files, self.device))
        {
            match removed {
                Ok(()) => {
                    self.totals.moved += file.names.len() as u64;
                    self.totals.moved_bytes += file.original.size();
                    self.freed = Instant::now();
                }
                Err(why) => self.leave(&file.names[0].0, why),
            }
        }
        // A directory stays while it has anything.
        self.walked_dirs.retain(|dir| fs::remove_dir(dir).is_err());
        if self.linked.is_empty() {
            self.walked_dirs.clear();
        }
        if self.depth > 0 {
            notice(&format!(
                "{} are moved so far",
                units::bytes(self.totals.moved_bytes)
            ));
        }
        Ok(())
    }
}
