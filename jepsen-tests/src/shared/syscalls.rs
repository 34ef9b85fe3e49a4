//! Carries out the operations of the workload with system calls on a mount.

use super::history::{MountAnswer, MountOperation, NameCall};
use super::workload::{fixed_record, log_record, object_name, parse_records};
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{AtFlags, CWD, FileType, FlockOperation, Mode, OFlags, RenameFlags, StatxFlags};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The open files of one program.
pub(super) struct MountProgram {
    root: PathBuf,
    locked: Option<File>,
    resolved: Option<OwnedFd>,
}

impl MountProgram {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            locked: None,
            resolved: None,
        }
    }

    pub(super) fn perform(&mut self, operation: MountOperation) -> MountAnswer {
        let result = self.try_to_perform(operation);
        result.unwrap_or_else(|error| {
            MountAnswer::Error(error.raw_os_error().unwrap_or(libc::EPROTO))
        })
    }

    fn try_to_perform(&mut self, operation: MountOperation) -> io::Result<MountAnswer> {
        let path = self.root.join(object_name(operation));
        match operation {
            MountOperation::Name(_, call) => return self.perform_on_names(&path, call),
            MountOperation::ReadLog(_) => return Ok(parse_records(&fs::read(path)?, log_record)),
            MountOperation::Read(_) => return Ok(parse_records(&fs::read(path)?, fixed_record)),
            MountOperation::Lock {
                file: number,
                exclusive,
                wait,
            } => {
                let mut file = File::options().read(true).write(true).open(path)?;
                set_lock(
                    &file,
                    number,
                    if exclusive {
                        libc::F_WRLCK
                    } else {
                        libc::F_RDLCK
                    },
                    wait,
                )?;
                let mut contents = Vec::new();
                file.read_to_end(&mut contents)?;
                self.locked = Some(file);
                return Ok(parse_records(&contents, fixed_record));
            }
            MountOperation::Unlock {
                file: number,
                write,
            } => {
                let file = self.locked.take().ok_or(io::ErrorKind::NotFound)?;
                if let Some(record) = write {
                    file.write_all_at(&fixed_record(record), 0)?;
                }
                set_lock(&file, number, libc::F_UNLCK, false)?;
                nix::unistd::close(file)?;
            }
            MountOperation::Append(_, record) => write_and_close(
                File::options().append(true).open(path)?,
                &log_record(record),
            )?,
            MountOperation::Write(_, record) => write_and_close(
                File::options().write(true).open(path)?,
                &fixed_record(record),
            )?,
        }
        Ok(MountAnswer::Done)
    }

    fn perform_on_names(&mut self, directory: &Path, call: NameCall) -> io::Result<MountAnswer> {
        let path = |name: usize| directory.join(name.to_string());
        match call {
            NameCall::Create(name) => return identify(File::create_new(path(name))?),
            NameCall::Lookup(name) => {
                let found = fs::symlink_metadata(path(name))?;
                return Ok(if found.is_dir() {
                    MountAnswer::Directory
                } else {
                    MountAnswer::File(found.ino())
                });
            }
            NameCall::Resolve(name) => {
                let found =
                    rustix::fs::open(path(name), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
                return identify(self.resolved.insert(found));
            }
            NameCall::Link { to, .. } => {
                let found = self.resolved.take().ok_or(io::ErrorKind::NotFound)?;
                let source = format!("/proc/self/fd/{}", found.as_raw_fd());
                match rustix::fs::linkat(CWD, source, CWD, path(to), AtFlags::SYMLINK_FOLLOW) {
                    // The inode is gone. For a path, the kernel would look the name up again.
                    Err(rustix::io::Errno::STALE) => return Ok(MountAnswer::Error(libc::ENOENT)),
                    result => result?,
                }
            }
            NameCall::Mkdir(name) => fs::create_dir(path(name))?,
            NameCall::Rmdir(name) => fs::remove_dir(path(name))?,
            NameCall::Unlink(name) => fs::remove_file(path(name))?,
            NameCall::Rename { from, to, replace } => {
                let flags = if replace {
                    RenameFlags::empty()
                } else {
                    RenameFlags::NOREPLACE
                };
                rustix::fs::renameat_with(CWD, path(from), CWD, path(to), flags)?;
            }
        }
        Ok(MountAnswer::Done)
    }
}

/// Says what a descriptor refers to, without another request to the filesystem.
fn identify(file: impl AsFd) -> io::Result<MountAnswer> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = rustix::fs::statx(file, "", flags, StatxFlags::TYPE | StatxFlags::INO)?;
    Ok(match FileType::from_raw_mode(found.stx_mode.into()) {
        FileType::Directory => MountAnswer::Directory,
        _ => MountAnswer::File(found.stx_ino),
    })
}

/// Dropping a file would hide the error of `close`.
fn write_and_close(mut file: File, record: &[u8]) -> io::Result<()> {
    file.write_all(record)?;
    Ok(nix::unistd::close(file)?)
}

/// Locks the file with number 0 with `flock`, and others with OFD locks. POSIX locks would not separate threads.
fn set_lock(file: &File, number: usize, kind: i32, wait: bool) -> io::Result<()> {
    if number == 0 {
        let operation = match (kind, wait) {
            (libc::F_WRLCK, true) => FlockOperation::LockExclusive,
            (libc::F_WRLCK, false) => FlockOperation::NonBlockingLockExclusive,
            (libc::F_RDLCK, true) => FlockOperation::LockShared,
            (libc::F_RDLCK, false) => FlockOperation::NonBlockingLockShared,
            _ => FlockOperation::Unlock,
        };
        return Ok(rustix::fs::flock(file, operation)?);
    }
    let l_type = kind.try_into().expect("kinds of locks are small numbers");
    let whole_file = libc::flock {
        l_type,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(
        file,
        if wait {
            FcntlArg::F_OFD_SETLKW(&whole_file)
        } else {
            FcntlArg::F_OFD_SETLK(&whole_file)
        },
    )?;
    Ok(())
}
