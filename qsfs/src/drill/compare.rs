//! Compares a recovered tree with the live one, which may change meanwhile.

use crate::units::millis;
use anyhow::Context as _;
use qsfs_proto::api::DrillResult;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const SAMPLE_BYTES: u64 = 1 << 20;

pub(super) struct TreeComparison {
    pub(super) copy: PathBuf,
    /// Without it, the copy is only read.
    pub(super) live: Option<PathBuf>,
    /// What has changed since this time may differ.
    pub(super) since: SystemTime,
    /// Number of files whose contents are compared.
    pub(super) sample: usize,
}

impl TreeComparison {
    /// Fails at the first difference. Blocking.
    pub(super) fn run(&self, begun: Instant) -> anyhow::Result<DrillResult> {
        let mut result = DrillResult {
            compared: self.live.is_some(),
            ..DrillResult::default()
        };
        let (mut paths, mut sample, mut files) = (vec![PathBuf::new()], Vec::new(), 0);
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
                    self.same(&path, "content", |path| read(path, 0, 1))?;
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
            self.same(&path, "content", |path| read(path, offset, SAMPLE_BYTES))?;
        }
        Ok(DrillResult {
            total_ms: millis(begun.elapsed()),
            ..result
        })
    }

    /// Looks at a path in both trees, and returns what the copy has; `None` if it is gone or not for this user.
    fn same<T: PartialEq>(
        &self,
        path: &Path,
        what: &str,
        look: impl Fn(&Path) -> io::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        let look_in = |root: &Path, tree| match look(&root.join(path)) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
                ) || self.has_changed(path) =>
            {
                Ok(None)
            }
            found => found.map(Some).with_context(|| {
                format!("/{} cannot be read in the {tree} volume", path.display())
            }),
        };
        let found = look_in(&self.copy, "recovered")?;
        if let Some(live) = &self.live
            && look_in(live, "live")? != found
            && !self.has_changed(path)
        {
            anyhow::bail!(
                "/{} has another {what} than in the live volume",
                path.display()
            );
        }
        Ok(found)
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
    // It may have become a link or a pipe.
    let mut file = File::options()
        .read(true)
        .custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK)
        .open(path)?;
    let mut found = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(bytes).read_to_end(&mut found).map(|_| found)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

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
