//! Checks whether a volume can be mounted at a directory.

use super::FuseError;
use super::mount_table::mounted_at;
use super::mounted::MountedVolume;
use nix::errno::Errno;
use std::path::{Path, PathBuf};

/// A tree of more directories than this is somebody's work, even without a file.
const EMPTY_DIRECTORIES_MAX: usize = 1_000;

/// A directory at which a volume can be mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountPoint {
    /// Absolute path without symlinks.
    pub path: PathBuf,
    /// Whether the check detached a dead mount that a killed QSFS process had left at this directory.
    pub detached_dead_mount: bool,
}

/// Whether anything is mounted at exactly this directory, including a dead mount.
pub fn is_mount_point(path: &Path) -> bool {
    resolve(path).is_ok_and(|absolute| mounted_at(&absolute).is_some())
}

/// Checks that the path is a directory without files at which nothing is mounted, or an automount point. Detaches a
/// dead QSFS mount first.
pub fn check_mount_point(path: &Path) -> Result<MountPoint, FuseError> {
    let refuse = |reason: String| FuseError::MountPoint {
        path: path.to_path_buf(),
        reason,
    };
    let absolute = resolve(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => refuse(format!(
            "there is no such directory; make it with `mkdir -p {}`",
            path.display()
        )),
        _ => refuse(error.to_string()),
    })?;
    // With `x-systemd.automount`, the volume is mounted on top of an autofs placeholder. Looking inside the directory
    // would trigger the automount.
    let is_automount = || mounted_at(&absolute).is_some_and(|line| line.kind == "autofs");
    let detached_dead_mount = !is_automount() && detach_dead_mount(&absolute)?;
    if is_automount() {
        return Ok(MountPoint {
            path: absolute,
            detached_dead_mount,
        });
    }
    let metadata = std::fs::metadata(&absolute).map_err(|error| refuse(error.to_string()))?;
    if !metadata.is_dir() {
        return Err(refuse("it is not a directory".into()));
    }
    if let Some(line) = mounted_at(&absolute) {
        return Err(refuse(format!(
            "{} ({}) is mounted there already; unmount it with `qsfs umount {}` or choose another directory",
            line.source,
            line.kind,
            absolute.display()
        )));
    }
    if let Some(hidden) = would_hide(&absolute).map_err(|error| refuse(error.to_string()))? {
        return Err(refuse(format!(
            "the directory is not empty, and the mount would hide {}; move that away, or choose another directory",
            hidden.display()
        )));
    }
    Ok(MountPoint {
        path: absolute,
        detached_dead_mount,
    })
}

/// Returns something below a directory that is more than an empty directory. Docker creates empty directories for a
/// container that starts before the mount, and these hide nothing.
fn would_hide(top: &Path) -> std::io::Result<Option<PathBuf>> {
    let mut directories = vec![top.to_owned()];
    let mut seen = 0;
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            seen += 1;
            if !entry.file_type()?.is_dir()
                || seen > EMPTY_DIRECTORIES_MAX
                || mounted_at(&entry.path()).is_some()
            {
                return Ok(Some(entry.path()));
            }
            directories.push(entry.path());
        }
    }
    Ok(None)
}

/// Resolves symlinks and relative paths, even if the last component is a dead mount.
pub(super) fn resolve(path: &Path) -> std::io::Result<PathBuf> {
    match path.canonicalize() {
        Err(error) if error.raw_os_error() == Some(Errno::ENOTCONN as i32) => {
            let absolute = std::path::absolute(path)?;
            match (absolute.parent(), absolute.file_name()) {
                (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
                _ => Err(error),
            }
        }
        resolved => resolved,
    }
}

/// Whether the process of the mount has ended. Uses `statfs`, because the kernel may answer requests for attributes
/// from its cache for a day.
pub(super) fn is_dead_mount(path: &Path) -> bool {
    matches!(
        nix::sys::statfs::statfs(path),
        Err(Errno::ENOTCONN | Errno::ECONNABORTED)
    )
}

/// Detaches a dead QSFS mount and returns whether there was one. Other mounts are left alone.
pub fn detach_dead_mount(path: &Path) -> Result<bool, FuseError> {
    if !is_dead_mount(path) {
        return Ok(false);
    }
    let refuse = |reason: String| FuseError::MountPoint {
        path: path.to_path_buf(),
        reason,
    };
    let Some(volume) = MountedVolume::find(path) else {
        return Err(refuse(match mounted_at(path) {
            Some(line) => format!(
                "a dead mount of {} is there; detach it with `umount -l {}`",
                line.source,
                path.display()
            ),
            None => "a dead mount is there".into(),
        }));
    };
    tracing::warn!(path = %path.display(), "detaching a dead mount whose process was killed");
    volume.unmount(true).map(|()| true)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn unusable_mount_points_are_refused_with_the_reason() {
        let dir = tempfile::tempdir().unwrap();
        let reason = |path: &Path| check_mount_point(path).unwrap_err().to_string();
        assert!(reason(&dir.path().join("missing")).contains("mkdir -p"));
        let file = dir.path().join("file");
        std::fs::write(&file, b"").unwrap();
        assert!(reason(&file).contains("not a directory"));
        assert!(reason(dir.path()).contains("not empty"));
        assert!(reason(Path::new("/proc")).contains("mounted there already"));
        let good = dir.path().join("good");
        std::fs::create_dir(&good).unwrap();
        assert!(!check_mount_point(&good).unwrap().detached_dead_mount);
        std::fs::create_dir_all(good.join("made/by/docker")).unwrap();
        check_mount_point(&good).unwrap();
        std::fs::write(good.join("made/by/me"), b"").unwrap();
        assert!(reason(&good).contains("made/by/me"));
    }
}
