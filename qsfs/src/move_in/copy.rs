//! Copies one file with all its attributes, and compares a copy with its original.

use nix::sys::stat::{Mode, SFlag, mknod};
use rustix::fs::{AtFlags, CWD, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown, symlink,
};
use std::path::Path;

const BUFFER_BYTES: usize = 1 << 20;
/// The limit of Linux on a list of extended attributes, and on one value.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// Extended attributes with these prefixes describe the former filesystem, and mean nothing in a volume.
const LOCAL_XATTRS: [&str; 2] = ["btrfs.", "security.selinux"];

fn open(path: &Path) -> io::Result<File> {
    // Somebody may have put a symlink or a pipe in the place of the file.
    File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)
}

/// Whether a file is still as it was. The change time also moves when a program sets the modification time back.
pub(super) fn is_unchanged(path: &Path, then: &Metadata) -> bool {
    let stamp = |of: &Metadata| {
        (
            of.ino(),
            of.size(),
            of.mtime(),
            of.mtime_nsec(),
            of.ctime(),
            of.ctime_nsec(),
        )
    };
    path.symlink_metadata()
        .is_ok_and(|now| stamp(&now) == stamp(then))
}

/// Creates `to` as a copy of anything but a directory.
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
    copy_attributes(from, original, to)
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

pub(super) fn copy_owner(original: &Metadata, to: &Path) -> io::Result<()> {
    let present = to.symlink_metadata()?;
    if (present.uid(), present.gid()) == (original.uid(), original.gid()) {
        return Ok(());
    }
    lchown(to, Some(original.uid()), Some(original.gid())).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("its owner cannot be kept ({error}); run the command as root"),
        )
    })
}

/// Copies the owner, the extended attributes, the mode and the times. A change of the owner would clear some of the
/// others, so it comes first.
pub(super) fn copy_attributes(from: &Path, original: &Metadata, to: &Path) -> io::Result<()> {
    copy_owner(original, to)?;
    copy_xattrs(from, to)?;
    if !original.is_symlink() {
        fs::set_permissions(to, fs::Permissions::from_mode(original.mode()))?;
    }
    set_times(to, original)
}

fn set_times(path: &Path, from: &Metadata) -> io::Result<()> {
    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: time(from.atime(), from.atime_nsec()),
        last_modification: time(from.mtime(), from.mtime_nsec()),
    };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let mut list = vec![0; XATTR_BYTES_MAX];
    let bytes = match rustix::fs::llistxattr(from, &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        listed => listed?,
    };
    let is_wanted = |name: &&[u8]| {
        !name.is_empty()
            && !LOCAL_XATTRS
                .iter()
                .any(|prefix| name.starts_with(prefix.as_bytes()))
    };
    let mut names: Vec<_> = list[..bytes]
        .split(|byte| *byte == 0)
        .filter(is_wanted)
        .collect();
    // `user.*` must come before an ACL, which may take the right to set it away.
    names.sort_unstable_by(|a, b| b.cmp(a));
    for name in names.into_iter().map(OsStr::from_bytes) {
        let mut value = vec![0; XATTR_BYTES_MAX];
        let bytes = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        rustix::fs::lsetxattr(to, name, &value[..bytes], XattrFlags::empty()).map_err(|errno| {
            let error = io::Error::from(errno);
            io::Error::new(
                error.kind(),
                format!("its attribute {} cannot be kept ({error})", name.display()),
            )
        })?;
    }
    Ok(())
}

/// Whether two files have the same type, mode, owner and time.
pub(super) fn has_attributes_of(found: &Metadata, original: &Metadata) -> bool {
    let attributes = |of: &Metadata| (of.mode(), of.uid(), of.gid(), of.mtime());
    attributes(found) == attributes(original)
}

/// Whether `copy` has the contents, the owner, the mode and the time of its original.
pub(super) fn is_equal(from: &Path, original: &Metadata, copy: &Path) -> io::Result<bool> {
    let found = copy.symlink_metadata()?;
    if !has_attributes_of(&found, original) {
        return Ok(false);
    }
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
