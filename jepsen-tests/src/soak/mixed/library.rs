//! The event in which a program reads the volume through `qsfs_volume::Volume`, without a mount.
//!
//! The program runs in the process of the test. It keeps its state directory from one event to the next, as the mounts
//! do.

use super::MixedSoak;
use super::checks::READ_AGAIN_AFTER;
use super::seen::{SeenTree, TreeSource};
use crate::wait::wait_for;
use anyhow::Context as _;
use qsfs_fs::filesystem::{DirectoryEntry, FsError};
use qsfs_fs::namespace::Ino;
use qsfs_volume::{Volume, VolumeOptions};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use tokio::runtime::Runtime;

/// The name of the program in messages.
const PROGRAM: &str = "library";
/// The size of one read. It is no multiple of a page, so that reads begin and end where those of a kernel never do.
const READ_BYTES: usize = 300_001;

/// An open volume, with the runtime in which it works.
struct LibraryClient {
    volume: Volume,
    runtime: Runtime,
}

impl LibraryClient {
    fn open(options: VolumeOptions) -> anyhow::Result<Self> {
        let runtime = Runtime::new()?;
        let volume = runtime.block_on(Volume::open(options))?;
        Ok(Self { volume, runtime })
    }

    fn close(self) -> anyhow::Result<()> {
        Ok(self.runtime.block_on(self.volume.close())?)
    }

    fn find(&self, path: &Path) -> Result<Ino, FsError> {
        path.iter().try_fold(Ino::ROOT, |parent, name| {
            let found = self.volume.filesystem().lookup(parent, name.as_bytes())?;
            Ok(found.ok_or(FsError::NotFound)?.ino)
        })
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, FsError> {
        let filesystem = self.volume.filesystem();
        let dir = self.find(dir)?;
        let handle = filesystem.opendir(dir)?;
        let mut names = Vec::new();
        let listed = filesystem.readdir(dir, handle, 0, false, &mut |line: DirectoryEntry| {
            names.push(String::from_utf8_lossy(&line.entry.name).into_owned());
            ControlFlow::Continue(())
        });
        filesystem.releasedir(handle);
        names.retain(|name| name != "." && name != "..");
        listed.map(|()| names)
    }

    async fn read(&self, file: &Path, bytes: &mut Vec<u8>) -> Result<(), FsError> {
        let file = self.find(file)?;
        for offset in (0..).step_by(READ_BYTES) {
            let part = self.volume.read_at(file, offset, READ_BYTES).await?;
            bytes.extend_from_slice(&part);
            if part.len() < READ_BYTES {
                break;
            }
        }
        Ok(())
    }
}

impl TreeSource for LibraryClient {
    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.list(dir).map_err(io::Error::other)
    }

    fn read_file(&self, file: &Path, bytes: &mut Vec<u8>) -> io::Result<()> {
        let read = self.runtime.block_on(self.read(file, bytes));
        read.map_err(io::Error::other)
    }
}

impl MixedSoak {
    /// The program must show the newest state, including what is written after it has opened the volume.
    pub(super) fn read_through_library(&mut self) -> anyhow::Result<()> {
        let state_dir = self.cluster().scratch(&format!("dev/{PROGRAM}"));
        let mut options = VolumeOptions::new(self.name.parse()?, state_dir.join("state"));
        options.kit = Some(self.path(&self.kit));
        options.read_only = true;
        let client = LibraryClient::open(options).context("a program cannot open the volume")?;
        self.write_files()?;
        self.note(format_args!("  {PROGRAM} is read"));
        self.report.trees += 1;
        let (_, newest) = self.history.newest();
        wait_for("the program to show the newest state", || {
            std::thread::sleep(READ_AGAIN_AFTER);
            match SeenTree::read_from(PROGRAM, &client, &self.history) {
                Ok(seen) if !seen.errors.is_empty() => Err(seen.errors.join("\n")),
                Ok(seen) if !seen.fits(&newest.tree) => Err("it shows another tree".to_owned()),
                // Foreign bytes end the wait at once.
                outcome => Ok(outcome),
            }
        })?;
        client.close().context("a program cannot close the volume")
    }
}
