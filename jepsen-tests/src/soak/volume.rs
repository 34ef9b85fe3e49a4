//! Carries out steps on the mounted volume, and in the model what they have done.

use super::compare::{name, relative_path};
use super::contents::fill;
use super::model::VolumeModel;
use super::plan::{FILLER, FilePlace, SoakLimit, SoakStep};
use crate::DevCluster;
use anyhow::{Context as _, ensure};
use rustix::fs::{AtFlags, CWD, FallocateFlags, copy_file_range, fallocate, linkat};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bytes of one system call.
const PART_BYTES: u64 = 1 << 20;
/// Bytes of one system call while the mount is being killed. It begins at a page boundary, so that it is one request to
/// the mount.
const TORN_PART_BYTES: u64 = 64 << 10;

/// What the steps have done, for the report.
#[derive(Debug, Default, Clone, Copy)]
pub struct SoakCounters {
    /// Steps carried out.
    pub steps: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Writes that were refused because the volume was full.
    pub refused: u64,
    /// Kills of the mount process.
    pub kills: u64,
    /// Snapshots made.
    pub snapshots: u64,
}

/// The volume of a cluster, with its model.
pub struct SoakVolume {
    /// The cluster.
    pub cluster: DevCluster,
    /// What should be on the volume.
    pub model: VolumeModel,
    /// What was done.
    pub counters: SoakCounters,
}

/// The name of a snapshot.
pub fn snapshot_name(number: u8) -> String {
    format!("s{number}")
}

/// Writes the first bytes of a seed, and returns how many of them were accepted. Fewer are accepted only by a full
/// volume.
fn write(file: &File, offset: u64, bytes: u64, seed: u64) -> io::Result<u64> {
    let mut buffer = vec![0; usize::try_from(bytes.min(PART_BYTES)).expect("a MiB")];
    let mut done = 0;
    while done < bytes {
        let length = usize::try_from((bytes - done).min(PART_BYTES)).expect("a MiB");
        let part = &mut buffer[..length];
        fill(seed, done, part);
        match file.write_at(part, offset + done) {
            Ok(written) => done += written as u64,
            Err(error) if error.kind() == ErrorKind::StorageFull => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

impl SoakVolume {
    /// A volume that is still empty.
    pub fn new(cluster: DevCluster) -> Self {
        Self {
            cluster,
            model: VolumeModel::default(),
            counters: SoakCounters::default(),
        }
    }

    fn directory(&self, directory: u8) -> PathBuf {
        self.cluster.mount().join(name(directory))
    }

    fn path(&self, place: FilePlace) -> PathBuf {
        self.cluster.mount().join(relative_path(place))
    }

    /// Creates the directory of a file, unless it exists.
    pub(super) fn create_parent(&mut self, place: FilePlace) -> io::Result<()> {
        if !self.model.tree.has_directory(place.directory) {
            fs::create_dir(self.directory(place.directory))?;
            self.model.tree.create_directory(place.directory);
        }
        Ok(())
    }

    /// Opens a file for writing. Creates it if it is missing.
    fn open(&mut self, place: FilePlace) -> io::Result<File> {
        self.create_parent(place)?;
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.open(self.path(place))?;
        self.model.tree.create(place);
        Ok(file)
    }

    fn write(&mut self, place: FilePlace, offset: u64, bytes: u64, seed: u64) -> io::Result<()> {
        let file = self.open(place)?;
        let written = write(&file, offset, bytes, seed)?;
        let number = self.model.tree.create(place);
        let contents = self.model.tree.contents_mut(number);
        contents.write(offset, written, seed);
        self.counters.written_bytes += written;
        if written < bytes {
            self.counters.refused += 1;
            self.make_room()?;
        }
        Ok(())
    }

    /// Removes the large file that fills the volume, also from snapshots, so that not all further writes are refused.
    fn make_room(&mut self) -> io::Result<()> {
        self.remove(FILLER)?;
        let snapshots = self.model.snapshots.iter();
        let full = snapshots.filter(|(_, tree)| tree.file(FILLER).is_some());
        for number in full.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.snapshot(number);
        }
        Ok(())
    }

    fn remove(&mut self, place: FilePlace) -> io::Result<()> {
        if self.model.tree.file(place).is_some() {
            fs::remove_file(self.path(place))?;
            self.model.tree.remove(place);
        }
        Ok(())
    }

    fn truncate(&mut self, place: FilePlace, bytes: u64) -> io::Result<()> {
        self.open(place)?.set_len(bytes)?;
        let number = self.model.tree.create(place);
        self.model.tree.contents_mut(number).truncate(bytes);
        Ok(())
    }

    fn copy(
        &mut self,
        (from, mut from_offset): (FilePlace, u64),
        (to, mut offset): (FilePlace, u64),
        bytes: u64,
    ) -> io::Result<()> {
        let Some(source) = self.model.tree.file(from) else {
            return Ok(());
        };
        if self.model.tree.file(to) == Some(source) {
            return Ok(());
        }
        let input = File::open(self.path(from))?;
        let output = self.open(to)?;
        let source = self.model.tree.contents(source).clone();
        let bytes = bytes.min(source.bytes().saturating_sub(from_offset));
        let mut left = usize::try_from(bytes).expect("a file fits in memory");
        while left > 0 {
            let mut read_at = from_offset;
            let mut write_at = offset;
            let copied = copy_file_range(
                &input,
                Some(&mut read_at),
                &output,
                Some(&mut write_at),
                left,
            );
            let copied = match copied {
                Ok(0) => return Err(io::Error::other("a copy ended before the end of the file")),
                Ok(copied) => copied,
                Err(Errno::NOSPC) => {
                    self.counters.refused += 1;
                    break;
                }
                Err(errno) => return Err(errno.into()),
            };
            let target = self.model.tree.create(to);
            let contents = self.model.tree.contents_mut(target);
            contents.copy(&source, from_offset, offset, copied as u64);
            from_offset += copied as u64;
            offset += copied as u64;
            left -= copied;
        }
        Ok(())
    }

    fn punch_hole(&mut self, place: FilePlace, offset: u64, bytes: u64) -> io::Result<()> {
        let Some(number) = self.model.tree.file(place).filter(|_| bytes > 0) else {
            return Ok(());
        };
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&self.open(place)?, mode, offset, bytes)?;
        self.model
            .tree
            .contents_mut(number)
            .punch_hole(offset, bytes);
        Ok(())
    }

    /// Writes a new file that has no name, and returns it with the number of bytes that were accepted.
    fn write_unnamed(&self, bytes: u64, seed: u64) -> io::Result<(File, u64)> {
        let mut options = File::options();
        options.write(true).custom_flags(libc::O_TMPFILE);
        let file = options.open(self.cluster.mount())?;
        let written = write(&file, 0, bytes, seed)?;
        Ok((file, written))
    }

    fn publish(&mut self, place: FilePlace, bytes: u64, seed: u64) -> anyhow::Result<()> {
        let (file, written) = self.write_unnamed(bytes, seed)?;
        let born = file.metadata()?.created()?;
        self.create_parent(place)?;
        self.remove(place)?;
        let open = format!("/proc/self/fd/{}", file.as_raw_fd());
        let path = self.path(place);
        linkat(CWD, open, CWD, &path, AtFlags::SYMLINK_FOLLOW)?;
        ensure!(
            fs::metadata(&path)?.created()? == born,
            "{} has another birth time than before it had a name",
            path.display()
        );
        let number = self.model.tree.create(place);
        self.model.tree.contents_mut(number).write(0, written, seed);
        self.counters.written_bytes += written;
        Ok(())
    }

    fn limit(&self, what: SoakLimit, megabytes: Option<u8>) {
        let rate = megabytes.map_or_else(|| "off".to_owned(), |rate| format!("{rate}MB"));
        let of_mount = |option| self.cluster.on_mount(&["limit"], &[option, &rate]);
        match what {
            SoakLimit::Upload => of_mount("--upload-limit"),
            SoakLimit::Download => of_mount("--download-limit"),
            SoakLimit::Repair => {
                self.cluster
                    .qsfs(&["--local-admin", "heal", "limit", "loc1", &rate])
            }
        }
        .ok();
    }

    fn set_paused(&self, work: &str, is_paused: bool) {
        let verb = if is_paused { "pause" } else { "resume" };
        self.cluster.qsfs(&["--local-admin", work, verb]).ok();
    }

    /// `qsfs sync`. It waits for the full policy, which may take healing.
    pub fn sync(&self) {
        self.set_paused("heal", false);
        self.cluster.sync();
    }

    /// Makes a snapshot, or removes it if it exists.
    fn snapshot(&mut self, number: u8) {
        let name = snapshot_name(number);
        if self.model.snapshots.remove(&number).is_some() {
            self.cluster.on_mount(&["snapshot", "rm"], &[&name]).ok();
        } else {
            self.cluster
                .on_mount(&["snapshot", "create"], &[&name])
                .ok();
            let tree = self.model.tree.clone();
            self.model.snapshots.insert(number, tree);
            self.counters.snapshots += 1;
        }
    }

    /// Kills the mount process while a file is being written. All writes that were answered must be there afterwards,
    /// and of the one that was not, all or nothing.
    fn kill(&mut self, place: FilePlace, after: Duration, seed: u64) -> anyhow::Result<()> {
        self.truncate(place, 0)?;
        let file = self.open(place)?;
        // The next mount must give back the space of this file.
        let unnamed = self.write_unnamed(PART_BYTES, 0)?;
        let answered = AtomicU64::new(0);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut buffer = vec![0; usize::try_from(TORN_PART_BYTES).expect("64 KiB")];
                loop {
                    let at = answered.load(Ordering::Relaxed);
                    fill(seed, at, &mut buffer);
                    match file.write_at(&buffer, at) {
                        Ok(written) => answered.fetch_add(written as u64, Ordering::Relaxed),
                        Err(error) => return error,
                    };
                }
            });
            std::thread::sleep(after);
            self.cluster.kill(&["mount"]);
            writer.join().expect("the writer does not panic");
        });
        drop((file, unnamed));
        self.cluster.start_again(&["mount"]);
        self.counters.kills += 1;
        let answered = answered.into_inner();
        let there = fs::metadata(self.path(place))
            .context("after a kill")?
            .len();
        ensure!(
            there == answered || there == answered + TORN_PART_BYTES,
            "{}: {there} bytes after a kill, but {answered} were written before it",
            self.path(place).display()
        );
        let number = self.model.tree.create(place);
        self.model.tree.contents_mut(number).write(0, there, seed);
        self.counters.written_bytes += there;
        Ok(())
    }

    /// Carries out a step. Everything it leaves out because names are missing or taken follows from the model.
    pub fn carry_out(&mut self, step: &SoakStep) -> anyhow::Result<()> {
        self.counters.steps += 1;
        match *step {
            SoakStep::Write {
                file,
                offset,
                bytes,
                seed,
            } => self.write(file, offset, bytes, seed)?,
            SoakStep::Append { file, bytes, seed } => {
                let known = self.model.tree.file(file);
                let end = known.map_or(0, |known| self.model.tree.contents(known).bytes());
                self.write(file, end, bytes, seed)?;
            }
            SoakStep::Replace { file, bytes, seed } => {
                self.truncate(file, 0)?;
                self.write(file, 0, bytes, seed)?;
            }
            SoakStep::Truncate { file, bytes } => self.truncate(file, bytes)?,
            SoakStep::PunchHole {
                file,
                offset,
                bytes,
            } => self.punch_hole(file, offset, bytes)?,
            SoakStep::Copy {
                from,
                to,
                from_offset,
                offset,
                bytes,
            } => self.copy((from, from_offset), (to, offset), bytes)?,
            SoakStep::Link { from, to } => {
                if let (Some(file), None) = (self.model.tree.file(from), self.model.tree.file(to)) {
                    self.create_parent(to)?;
                    fs::hard_link(self.path(from), self.path(to))?;
                    self.model.tree.link(file, to);
                }
            }
            SoakStep::Rename { from, to } => {
                if self.model.tree.file(from).is_some() {
                    self.create_parent(to)?;
                    fs::rename(self.path(from), self.path(to))?;
                    self.model.tree.rename(from, to);
                }
            }
            SoakStep::RenameDirectory { from, to } => {
                let tree = &self.model.tree;
                if tree.has_directory(from) && !tree.has_directory(to) {
                    fs::rename(self.directory(from), self.directory(to))?;
                    self.model.tree.rename_directory(from, to);
                }
            }
            SoakStep::Remove { file } => self.remove(file)?,
            SoakStep::RemoveDirectory { directory } => self.remove_directory(directory)?,
            SoakStep::Snapshot { number } => {
                // A snapshot must neither show nor keep a file that has no name.
                let _unnamed = self.write_unnamed(PART_BYTES, 0)?;
                self.snapshot(number);
            }
            SoakStep::Sync => self.sync(),
            SoakStep::Evict => drop(self.cluster.evict()),
            SoakStep::Kill {
                file,
                after_ms,
                seed,
            } => self.kill(file, Duration::from_millis(after_ms), seed)?,
            SoakStep::Publish { file, bytes, seed } => self.publish(file, bytes, seed)?,
            SoakStep::Limit { what, megabytes } => self.limit(what, megabytes),
            SoakStep::Pause { heal, scrub } => {
                self.set_paused("heal", heal);
                self.set_paused("scrub", scrub);
            }
        }
        Ok(())
    }

    /// Removes a directory with all its files.
    pub fn remove_directory(&mut self, directory: u8) -> io::Result<()> {
        if self.model.tree.has_directory(directory) {
            fs::remove_dir_all(self.directory(directory))?;
            self.model.tree.remove_directory(directory);
        }
        Ok(())
    }
}
