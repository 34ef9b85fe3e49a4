//! Compares two states of a volume. It needs no journals between them, which checkpoints may have replaced.

use crate::unpushed::ChangedFile;
use qsfs_fs::namespace::{Attributes, Ino, Namespace, NamespaceError};
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

/// Programs can set the mtime back, but every change of a file sets its ctime.
fn is_same(one: &Attributes, other: &Attributes) -> bool {
    let outline = |file: &Attributes| (file.ino, file.btime, file.ctime, file.mtime, file.size);
    outline(one) == outline(other)
}

/// Returns the files of `later` that `common` lacks or has in another version, sorted by path. Directories are matched
/// by their inodes, so the unchanged files of a renamed directory are left out.
pub(super) fn find(
    later: &Namespace,
    common: &Namespace,
) -> Result<Vec<ChangedFile>, NamespaceError> {
    let mut changed = Vec::new();
    let mut directories = vec![(Ino::ROOT, PathBuf::new())];
    while let Some((directory, path)) = directories.pop() {
        let mut entries = Vec::new();
        later.entries(directory, 0, true, &mut |entry, attributes| {
            entries.extend(attributes.map(|attributes| (entry.name, attributes)));
            ControlFlow::Continue(())
        })?;
        for (name, attributes) in entries {
            let former = common.lookup(directory, &name)?;
            let path = path.join(OsString::from_vec(name));
            if attributes.kind() == libc::S_IFDIR {
                directories.push((attributes.ino, path.clone()));
            }
            if !former.is_some_and(|former| is_same(&former, &attributes)) {
                let remote_bytes = later
                    .extents_of(attributes.ino)?
                    .iter()
                    .map(|extent| extent.bytes)
                    .sum();
                changed.push(ChangedFile {
                    path,
                    attributes,
                    remote_bytes,
                });
            }
        }
    }
    changed.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(changed)
}
