//! What an extraction has done, and what it could not do.

use super::list_file::{ListFile, Scope};
use super::work_dir::ExtractDir;
use crate::disks::DiskError;
use crate::disks::complete::CompleteState;
use crate::disks::remark::StateRemark;
use qsfs_fs::internal::Lacking;
use qsfs_proto::clock::format_utc;
use rustix::io::Errno;
use std::io;
use std::path::{Path, PathBuf};

/// The number of problems that stay in memory. The list has all.
const KEPT_PROBLEMS_MAX: usize = 1_000;

/// Why a file is not in the target as it is in the volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileFault {
    /// The disks lack some of its contents.
    #[error("incomplete: {missing_bytes} of {bytes} bytes are missing")]
    Incomplete {
        /// The number of bytes that cannot be read.
        missing_bytes: u64,
        /// The size of the file.
        bytes: u64,
    },
    /// The disks lack some of its contents, and the target has got an earlier version.
    #[error("outdated: this is the version of {}, because the newest one is incomplete", format_utc(*modified_ms))]
    Outdated {
        /// The mtime of the earlier version, in ms since the Unix epoch.
        modified_ms: u64,
    },
    /// The same, but the earlier version may have the same contents.
    #[error(
        "possibly outdated: this is the version of {}; the newest one has the same size and time, but the disks do not \
         show whether only its name or attributes were changed",
        format_utc(*modified_ms)
    )]
    MaybeOutdated {
        /// The mtime of both versions, in ms since the Unix epoch.
        modified_ms: u64,
    },
    /// The file is older than a lost journal.
    #[error("possibly outdated: a lost journal may have changed, renamed or removed it")]
    BeforeGap,
    /// The file was changed after a lost journal. This is the name of the copy with these changes.
    #[error("outdated: its changes after a lost journal are in {0} in lost+found")]
    ChangedAfterGap(String),
    /// The file is such a copy.
    #[error("incomplete: it has zeros or older bytes wherever a lost journal has written")]
    Patched,
    /// The volume itself has only a part of the file, or only some names of the directory.
    #[error("incomplete: a mount with --write-behind had sent only a part of it")]
    Unsent,
    /// It is a further name of a file that was not written.
    #[error("not written: it is a hard link to {}, which is not complete", escaped(.0))]
    LinkToIncomplete(PathBuf),
    /// The name is taken.
    #[error("not written: a different file has this name, and was not replaced")]
    Taken,
    /// The target has the file, but gives an I/O error for it.
    #[error("not written: the file with this name cannot be read; remove it, and extract again")]
    Unreadable,
    /// No mount can have made this entry.
    #[error("not written: the entry is invalid in the volume")]
    Invalid,
    /// The target refuses the file.
    #[error("not written: {}", io::Error::from_raw_os_error(*.0))]
    Refused(i32),
    /// The target has refused an attribute that it should take.
    #[error("written, but without {attribute}: {}", io::Error::from_raw_os_error(*errno))]
    Attribute {
        /// Names the attribute.
        attribute: String,
        /// The error of the operating system.
        errno: i32,
    },
    /// The extraction needs the name for itself.
    #[error("written as {}, because the extraction uses its name", escaped(.0))]
    Renamed(PathBuf),
    /// The filesystem of the target cannot have the name.
    #[error("written as {}, because the target refuses its name, or confuses it with another", escaped(.0))]
    OtherName(PathBuf),
    /// It is a symlink to this path.
    #[error("not written: the target has no symlinks, and this one leads to {}", escaped(.0))]
    NoSymlinks(PathBuf),
    /// It is a pipe, a socket or a device.
    #[error(
        "not written: the target has no pipes, sockets and devices; such a file has no contents"
    )]
    NoSpecialFiles,
    /// The target has a file with its size and time, but the disks lack some of its contents.
    #[error(
        "not confirmed: the file with this name may be right, but not all of the original can be read to compare"
    )]
    Unconfirmed,
    /// The target has the file or the directory with other rights.
    #[error("not changed: it was there already, and admits users whom this state keeps out")]
    MoreOpen,
    /// Only the target has the file.
    #[error(
        "not in this state: it may be from an extraction of another state, and was not removed"
    )]
    NotInState,
}

/// A file that is not in the target as it is in the volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileProblem {
    /// The path from the root of the volume.
    pub path: PathBuf,
    /// What is wrong.
    pub fault: FileFault,
}

impl std::fmt::Display for FileProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", escaped(&self.path), self.fault)
    }
}

/// Shows a path in one line, and so that it cannot steer a terminal.
pub fn escaped(path: &Path) -> String {
    let mut text = String::new();
    for chunk in path.as_os_str().as_encoded_bytes().utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter.is_control() || letter == '\\' {
                true => text.extend(letter.escape_default()),
                false => text.push(letter),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// The result of an extraction.
#[derive(Debug, Clone, Default)]
pub struct ExtractReport {
    /// The number of complete files, symlinks and special files that this run has written.
    pub written: u64,
    /// The size of these files.
    pub bytes: u64,
    /// The number of files that an earlier run had written, or that were there with the same bytes.
    pub known: u64,
    /// The number of directories.
    pub directories: u64,
    /// The number of files of which the disks lack contents.
    pub incomplete: u64,
    /// The number of files of which the target has an earlier version, or may have.
    pub outdated: u64,
    /// The number of files and directories of which the volume itself has only a part.
    pub unsent: u64,
    /// If files could not be read: the newest complete state, if there is one, or why the search has failed.
    pub complete_state: Option<Result<CompleteState, String>>,
    /// The number of files that were taken from the complete state, outdated or not.
    pub from_complete_state: u64,
    /// The number of all problems.
    pub problem_count: u64,
    /// The number of problems that are changed names, or types of files that the target does not have.
    pub unsupported: u64,
    /// The number of files and directories in the target that the state does not have.
    pub other_files: u64,
    /// The number of existing directories whose owner or permissions differ from those in the volume.
    pub kept_directories: u64,
    /// The number of files and directories that only their owner may use, because they lie in such a directory.
    pub closed: u64,
    /// Whether the filesystem of the target cannot keep any file private.
    pub has_no_permissions: bool,
    /// The first problems.
    pub problems: Vec<FileProblem>,
    /// The number of files that have this user as their owner, because only root may give files away.
    pub without_owner: u64,
    /// The number of files with other attributes that this user may not set, or that the target does not support.
    pub without_attributes: u64,
    /// The file that lists all that is missing, if anything is. That includes other paths of earlier extractions.
    pub list: Option<PathBuf>,
}

/// Collects the result.
pub(super) struct Reporter {
    pub(super) report: ExtractReport,
    target: PathBuf,
    /// The list as it will be at the end.
    list: ListFile,
}

/// Whether an error of the target concerns all files, so that it is of no use to go on.
fn is_fatal(errno: Errno) -> bool {
    use Errno as E;
    [E::NOSPC, E::DQUOT, E::IO, E::ROFS, E::NOTCONN, E::MFILE].contains(&errno)
}

impl Reporter {
    /// Marks the target as unfinished.
    pub(super) fn begin(
        dir: &ExtractDir,
        scope: &Scope,
        remarks: &[StateRemark],
    ) -> Result<Self, DiskError> {
        let mut list = ListFile::begin(dir, scope)?;
        for loss in remarks.iter().filter(|remark| remark.is_loss()) {
            list.add_to_all(scope, loss)?;
        }
        Ok(Self {
            report: ExtractReport::default(),
            target: dir.target().to_owned(),
            list,
        })
    }

    pub(super) fn problem(&mut self, path: &Path, fault: FileFault) -> Result<(), DiskError> {
        let report = &mut self.report;
        report.problem_count += 1;
        report.incomplete += u64::from(matches!(
            fault,
            FileFault::Incomplete { .. } | FileFault::LinkToIncomplete(_) | FileFault::Patched
        ));
        report.unsent += u64::from(fault == FileFault::Unsent);
        report.unsupported += u64::from(matches!(
            fault,
            FileFault::Renamed(_)
                | FileFault::OtherName(_)
                | FileFault::NoSymlinks(_)
                | FileFault::NoSpecialFiles
        ));
        report.outdated += u64::from(matches!(
            fault,
            FileFault::Outdated { .. }
                | FileFault::MaybeOutdated { .. }
                | FileFault::BeforeGap
                | FileFault::ChangedAfterGap(_)
        ));
        let problem = FileProblem {
            path: path.to_owned(),
            fault,
        };
        self.list.add(path, &problem.fault)?;
        if report.problems.len() < KEPT_PROBLEMS_MAX {
            report.problems.push(problem);
        }
        Ok(())
    }

    /// Returns the value of a step on the target. If the step has failed for this file only, notes that and returns
    /// `None`.
    pub(super) fn check<T>(
        &mut self,
        path: &Path,
        outcome: Result<T, Errno>,
    ) -> Result<Option<T>, DiskError> {
        let fault = match outcome {
            Ok(value) => return Ok(Some(value)),
            Err(errno) if is_fatal(errno) => return Err(self.stopped(errno)),
            Err(Errno::EXIST) => FileFault::Taken,
            Err(errno) => FileFault::Refused(errno.raw_os_error()),
        };
        self.problem(path, fault).map(|()| None)
    }

    /// Passes on the error of a step on the target if it concerns all files.
    pub(super) fn check_fatal(&self, errno: Errno) -> Result<(), DiskError> {
        match is_fatal(errno) {
            true => Err(self.stopped(errno)),
            false => Ok(()),
        }
    }

    pub(super) fn stopped(&self, errno: Errno) -> DiskError {
        DiskError::io("write to", &self.target)(errno)
    }

    /// Notes the attributes that a file did not get. Those that nobody could have expected are only counted.
    pub(super) fn lacking(
        &mut self,
        path: &Path,
        lacking: Vec<(Lacking, Errno)>,
    ) -> Result<(), DiskError> {
        let mut lacks_others = false;
        for (attribute, errno) in lacking {
            use Errno as E;
            let is_expected = [E::PERM, E::ACCESS, E::NOTSUP, E::INVAL, E::NOSYS].contains(&errno);
            match attribute {
                Lacking::Owner if is_expected => self.report.without_owner += 1,
                _ if is_expected => lacks_others = true,
                _ => {
                    let fault = FileFault::Attribute {
                        attribute: attribute.to_string(),
                        errno: errno.raw_os_error(),
                    };
                    self.problem(path, fault)?;
                }
            }
        }
        self.report.without_attributes += u64::from(lacks_others);
        Ok(())
    }

    /// Replaces the mark of an unfinished extraction with the list of what is missing, or removes it.
    pub(super) fn end(mut self) -> Result<ExtractReport, DiskError> {
        self.report.list = self.list.publish()?;
        Ok(self.report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn a_name_cannot_add_a_line_to_the_list() {
        let name = OsStr::from_bytes(b"gr\xc3\xbcn\n\x1b[2J\\\xff");
        assert_eq!(escaped(Path::new(name)), r"grün\n\u{1b}[2J\\\xff");
    }
}
