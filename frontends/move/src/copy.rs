//! Copies the contents of one file, and compares them with those of a copy.

use super::kept::Kept;
use nix::sys::stat::{Mode, SFlag, mknod};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::Path;

const BUFFER_BYTES: usize = 1 << 20;

/// Opens a file for reading. Its time of access stays as it is, if this user may ask for that.
pub(super) fn open(path: &Path) -> io::Result<File> {
    // Somebody may have put a symlink or a pipe in the place of the file.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let open = |flags| File::options().read(true).custom_flags(flags).open(path);
    open(flags | libc::O_NOATIME).or_else(|_| open(flags))
}

/// Creates `to` as a copy of anything but a directory. Only this user can open it.
pub(super) fn create(from: &Path, original: &Metadata, to: &Path) -> io::Result<()> {
    if original.is_file() {
        copy_contents(
            &open(from)?,
            original.size(),
            &File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(to)?,
        )?;
    } else if original.is_symlink() {
        symlink(from.read_link()?, to)?;
    } else {
        mknod(
            to,
            SFlag::from_bits_truncate(original.mode()),
            Mode::S_IRUSR,
            original.rdev(),
        )?;
    }
    Ok(())
}

/// Copies the data of a file, and leaves its holes out.
fn copy_contents(from: &File, size: u64, to: &File) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES.min(usize::try_from(size).unwrap_or(usize::MAX))];
    let mut offset = 0;
    while offset < size {
        offset = match rustix::fs::seek(from, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            start => start?,
        };
        let end = rustix::fs::seek(from, SeekFrom::Hole(offset))?.min(size);
        while offset < end {
            let bytes = buffer
                .len()
                .min(usize::try_from(end - offset).unwrap_or(usize::MAX));
            from.read_exact_at(&mut buffer[..bytes], offset)?;
            to.write_all_at(&buffer[..bytes], offset)?;
            offset += bytes as u64;
        }
    }
    to.set_len(size)
}

/// Whether `copy`, which has the type of the original, also has its contents. `go_on` can end a long comparison.
pub(super) fn is_equal(
    from: &Path,
    original: &Metadata,
    copy: &Path,
    go_on: impl Fn() -> Result<(), Kept>,
) -> Result<bool, Kept> {
    let found = copy.symlink_metadata()?;
    if original.is_symlink() {
        return Ok(from.read_link()? == copy.read_link()?);
    }
    if !original.is_file() || found.size() != original.size() {
        return Ok(!original.is_file() && found.rdev() == original.rdev());
    }
    let files = [open(from)?, open(copy)?];
    rustix::fs::fadvise(&files[1], 0, None, rustix::fs::Advice::DontNeed)?;
    let mut parts = [Vec::new(), Vec::new()];
    loop {
        go_on()?;
        for (file, part) in files.iter().zip(&mut parts) {
            part.clear();
            part.reserve(BUFFER_BYTES.min(usize::try_from(found.size()).unwrap_or(usize::MAX)));
            file.take(BUFFER_BYTES as u64).read_to_end(part)?;
        }
        if parts[0] != parts[1] || parts[0].is_empty() {
            return Ok(parts[0] == parts[1]);
        }
    }
}
