//! Compares a recovered tree with the live one, which may change meanwhile.

use qsfs_fs::internal::LOST_XATTR;
use qsfs_proto::api::DrillResult;
use qsfs_proto::clock::millis;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The maximum number of bytes that are read from each file in the sample.
const SAMPLE_BYTES: u64 = 1 << 20;
/// A comparison ends after this many unreadable files, because each of them may take half a minute.
const UNREADABLE_MAX: usize = 10;

/// Why a comparison has failed. Paths are relative to the root of the volume.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ComparisonError {
    /// A file that has not changed cannot be read.
    #[error("/{path} cannot be read in the {tree} volume")]
    Unreadable {
        /// Path of the file or directory that cannot be read.
        path: PathBuf,
        /// The tree in which the read failed: `recovered` or `live`.
        tree: &'static str,
        /// The error of the mount.
        source: io::Error,
    },
    /// A file that has not changed differs between the trees.
    #[error("/{path} has another {what} than in the live volume")]
    Differs {
        /// Path of the file or directory that differs.
        path: PathBuf,
        /// The property that differs, such as `content`.
        what: &'static str,
    },
    /// Several files cannot be read.
    #[doc(hidden)]
    #[error("{first}, and neither can {}", others.join(", "))]
    SeveralUnreadable {
        /// The error of the first file.
        first: Box<Self>,
        /// The paths of the other files.
        others: Vec<String>,
    },
}

impl ComparisonError {
    /// Returns the kind of this error. A failed comparison counts as a finding of the drill, not as a failure to run
    /// the drill.
    pub const fn kind(&self) -> qsfs_proto::ErrorKind {
        qsfs_proto::ErrorKind::FindingsRemain
    }
}

/// A comparison of all names, types and sizes, and of the contents of a random sample of files.
#[derive(Debug)]
pub struct TreeComparison {
    /// The root of the recovered tree.
    pub copy: PathBuf,
    /// The root of the live tree. If it is `None`, the copy is read but not compared with anything.
    pub live: Option<PathBuf>,
    /// Files that have changed since this time may differ.
    pub since: SystemTime,
    /// The number of files whose contents are compared.
    pub sample: usize,
}

/// The sampled files whose contents cannot be read.
#[derive(Default)]
struct UnreadFiles {
    accepted: BTreeSet<PathBuf>,
    failed: BTreeMap<PathBuf, ComparisonError>,
}

impl TreeComparison {
    /// Compares the trees, and fails at the first difference. The times in the result count from `begun`. Blocks.
    pub fn run(&self, begun: Instant) -> Result<DrillResult, ComparisonError> {
        self.run_and_list(begun).map(|(result, _)| result)
    }

    /// Like [`Self::run`], and also returns the files that were left out because their loss was accepted.
    #[doc(hidden)]
    pub fn run_and_list(
        &self,
        begun: Instant,
    ) -> Result<(DrillResult, BTreeSet<PathBuf>), ComparisonError> {
        let mut unread = UnreadFiles::default();
        let mut result = DrillResult {
            compared: self.live.is_some(),
            ..DrillResult::default()
        };
        let mut paths = vec![PathBuf::new()];
        let mut sample = Vec::new();
        let mut files = 0;
        while let Some(path) = paths.pop() {
            let kind_and_size = |path: &Path| {
                path.symlink_metadata().map(|found| {
                    (
                        found.file_type(),
                        if found.is_dir() { 0 } else { found.len() },
                    )
                })
            };
            let Some((kind, size)) = self.same(&path, "type or size", kind_and_size)? else {
                continue;
            };
            result.entries += 1;
            if kind.is_dir() {
                paths.extend(
                    self.same(&path, "list of names", names)?
                        .into_iter()
                        .flatten()
                        .map(|name| path.join(name)),
                );
            } else if kind.is_file() && size > 0 {
                if files == 0 {
                    self.same_contents(&path, 0, 1, &mut unread)?;
                    result.first_byte_ms = millis(begun.elapsed());
                }
                files += 1;
                if sample.len() < self.sample {
                    sample.push((path, size));
                } else if let Some(replaced) = sample.get_mut(rand::random_range(0..files)) {
                    *replaced = (path, size);
                }
            }
        }
        for (path, size) in sample {
            let offset = rand::random_range(0..size.div_ceil(SAMPLE_BYTES)) * SAMPLE_BYTES;
            self.same_contents(&path, offset, SAMPLE_BYTES, &mut unread)?;
        }
        result.total_ms = millis(begun.elapsed());
        match unread.failed.pop_first() {
            None => Ok((result, unread.accepted)),
            Some((_, only)) if unread.failed.is_empty() => Err(only),
            Some((_, first)) => Err(ComparisonError::SeveralUnreadable {
                first: Box::new(first),
                others: unread
                    .failed
                    .keys()
                    .map(|path| format!("/{}", path.display()))
                    .collect(),
            }),
        }
    }

    /// Compares a part of a file. A file that cannot be read is noted, so that the others are still compared.
    fn same_contents(
        &self,
        path: &Path,
        offset: u64,
        bytes: u64,
        unread: &mut UnreadFiles,
    ) -> Result<(), ComparisonError> {
        if unread.failed.len() == UNREADABLE_MAX {
            return Ok(());
        }
        match self.same(path, "content", |path| read(path, offset, bytes)) {
            Err(error @ ComparisonError::Unreadable { .. }) => {
                if rustix::fs::lgetxattr(self.copy.join(path), LOST_XATTR, &mut [0_u8; 0][..])
                    .is_ok()
                {
                    unread.accepted.insert(path.to_owned());
                } else {
                    unread.failed.insert(path.to_owned(), error);
                }
                Ok(())
            }
            outcome => outcome.map(drop),
        }
    }

    /// Checks that the function `look` returns the same value for a path in both trees, and returns the value from the
    /// copy. Returns `None` if the file is gone, this user may not read it, or write-behind has sent only a part of it.
    fn same<T: PartialEq>(
        &self,
        path: &Path,
        what: &'static str,
        look: impl Fn(&Path) -> io::Result<T>,
    ) -> Result<Option<T>, ComparisonError> {
        let look_in = |root: &Path, tree| match look(&root.join(path)) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound
                        | ErrorKind::NotADirectory
                        | ErrorKind::PermissionDenied
                        | ErrorKind::ResourceBusy
                ) || (self.has_changed(path) && !self.is_loss(path, &error)) =>
            {
                Ok(None)
            }
            found => found
                .map(Some)
                .map_err(|source| ComparisonError::Unreadable {
                    path: path.to_owned(),
                    tree,
                    source,
                }),
        };
        let found = look_in(&self.copy, "recovered")?;
        if let Some(live) = &self.live
            && look_in(live, "live")? != found
            && !self.has_changed(path)
        {
            return Err(ComparisonError::Differs {
                path: path.to_owned(),
                what,
            });
        }
        Ok(found)
    }

    /// Whether an error says that the stored contents are lost. A recent change does not explain an I/O error if both
    /// trees have the same version of the file.
    fn is_loss(&self, path: &Path, error: &io::Error) -> bool {
        let version = |root: &Path| {
            let file = root.join(path).symlink_metadata().ok()?;
            Some((file.ino(), file.ctime(), file.ctime_nsec()))
        };
        let live = self.live.as_ref().unwrap_or(&self.copy);
        error.raw_os_error() == Some(libc::EIO)
            && version(&self.copy).is_some_and(|copy| version(live) == Some(copy))
    }

    /// Whether the live file was changed, removed, moved here with its directory, or is hidden by another filesystem.
    fn has_changed(&self, path: &Path) -> bool {
        let root = self.live.as_ref().unwrap_or(&self.copy);
        let Ok(file) = root.join(path).symlink_metadata() else {
            return true;
        };
        let is_new = |path: &Path| {
            root.join(path).symlink_metadata().is_ok_and(|found| {
                UNIX_EPOCH
                    + Duration::from_secs(found.ctime().unsigned_abs())
                    + Duration::from_nanos(found.ctime_nsec().unsigned_abs())
                    >= self.since
            })
        };
        let is_other = self
            .copy
            .join(path)
            .symlink_metadata()
            .map_or(true, |copy| copy.ino() != file.ino());
        is_new(path)
            || (is_other && path.ancestors().any(is_new))
            || root.metadata().is_ok_and(|root| root.dev() != file.dev())
    }
}

fn names(dir: &Path) -> io::Result<BTreeSet<OsString>> {
    dir.read_dir()?
        .map(|entry| Ok(entry?.file_name()))
        .collect()
}

fn read(path: &Path, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
    // Neither follow links nor block, because the file may have been replaced by a symlink or a pipe.
    let mut file = File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)?;
    let mut found = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(bytes).read_to_end(&mut found).map(|_| found)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// A drill passed although no file could be read, because they had been written a few seconds before it.
    #[test]
    fn an_io_error_fails_unless_the_live_file_is_another_version() {
        let [copy, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for root in [&copy, &other] {
            std::fs::write(root.path().join("a"), "one").unwrap();
        }
        let fails = |live: Option<&Path>| {
            let comparison = TreeComparison {
                copy: copy.path().into(),
                live: live.map(Path::to_owned),
                since: UNIX_EPOCH,
                sample: 1,
            };
            let unreadable = |_: &Path| Err::<(), _>(io::Error::from_raw_os_error(libc::EIO));
            comparison
                .same(Path::new("a"), "content", unreadable)
                .is_err()
        };
        assert!(fails(Some(copy.path())));
        assert!(fails(None));
        assert!(!fails(Some(other.path())));
    }

    #[test]
    fn a_difference_fails_unless_the_live_file_is_newer() {
        for (name, text, what) in [
            ("a", "two", "content"),
            ("a", "three", "size"),
            ("b", "one", "names"),
        ] {
            let [copy, live] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            std::fs::write(copy.path().join("a"), "one").unwrap();
            std::fs::write(live.path().join(name), text).unwrap();
            let run = |since| {
                TreeComparison {
                    copy: copy.path().into(),
                    live: Some(live.path().into()),
                    since,
                    sample: 1,
                }
                .run(Instant::now())
            };
            let error = run(SystemTime::now() + Duration::from_secs(60)).unwrap_err();
            assert!(error.to_string().contains(what), "{error}");
            assert_eq!(run(UNIX_EPOCH).unwrap().entries, 2);
        }
    }
}
