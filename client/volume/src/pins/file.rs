//! The file `STATE/pins`, in which the pinned paths survive a remount.

use super::PinError;
use crate::store::layout::StateDir;
use qsfs_disk::atomic_file::{self, FileMode};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Reads the paths. Each is stored with a slash before it and a zero byte after it.
pub(crate) fn load(dir: &StateDir) -> std::io::Result<Vec<PathBuf>> {
    let bytes = match std::fs::read(dir.pins()) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let parse = |entry: &[u8]| {
        let path = entry.strip_prefix(b"/")?.strip_suffix(b"\0")?;
        Some(PathBuf::from(OsStr::from_bytes(path)))
    };
    let entries = bytes.split_inclusive(|byte| *byte == 0);
    let paths: Option<_> = entries.map(parse).collect();
    paths.ok_or_else(|| std::io::Error::other("the file is damaged"))
}

/// Replaces the paths atomically and durably.
pub(super) fn save(dir: &StateDir, paths: &[PathBuf]) -> Result<(), PinError> {
    let entry = |path: &PathBuf| [b"/", path.as_os_str().as_bytes(), b"\0"].concat();
    let bytes: Vec<u8> = paths.iter().flat_map(entry).collect();
    let file = dir.pins();
    Ok(atomic_file::replace(&file, &bytes, FileMode::Private)?)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn any_path_is_read_back_and_a_damaged_file_is_noticed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::new(temp.path());
        assert!(load(&dir).unwrap().is_empty());
        let paths = [&b""[..], b"a b/caf\xe9\n"].map(|path| OsStr::from_bytes(path).into());
        save(&dir, &paths).unwrap();
        let file = StateDir::new(temp.path()).pins();
        assert_eq!(std::fs::read(&file).unwrap(), b"/\0/a b/caf\xe9\n\0");
        assert_eq!(load(&dir).unwrap(), paths);
        for damaged in [&b"/cut"[..], b"\0\0"] {
            std::fs::write(&file, damaged).unwrap();
            assert!(load(&dir).is_err());
        }
    }
}
