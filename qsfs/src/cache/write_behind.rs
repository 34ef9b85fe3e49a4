//! What `qsfs cache` says and does about the queue of write-behind, and about the work that it could not send.

use crate::units;
use anyhow::Context as _;
use qsfs_fs::internal::{LocalAttributes, LocalFile, local_xattrs};
use qsfs_volume::internal::{
    INCOMPLETE_SUFFIX, export_queue, note_tree_exported, queue_bytes, queue_dir, stranded_trees,
    unexported_trees,
};
use qsfs_volume::store::layout::StateDir;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

/// Says where the stranded work of write-behind is; `None` if there is none.
pub(super) fn describe_trees(state: &StateDir) -> Option<String> {
    let line = |tree: &PathBuf| {
        format!(
            "  {} ({})\n",
            tree.display(),
            units::bytes(size_of_tree(tree).bytes)
        )
    };
    let lines: String = stranded_trees(state).iter().map(line).collect();
    (!lines.is_empty()).then(|| {
        format!(
            "kept aside: changes that --write-behind could not send; the log of the mount says why. They are ordinary \
             files in\n{lines}copy what you need, and then run: qsfs cache discard --state-dir {}\n",
            state.root().display()
        )
    })
}

/// Describes the queue of a state directory that no mount uses; `None` if there is none.
pub(super) fn describe_left_queue(state: &StateDir) -> Option<String> {
    queue_bytes(state).map(|bytes| {
        format!(
            "left queue: the volume may lack up to {} that a mount with --write-behind has queued; the next mount with \
             --shared and this state directory sends them\n",
            units::bytes(bytes)
        )
    })
}

/// What a directory has, with all that is below it.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct TreeSize {
    pub(super) bytes: u64,
    /// The number of files that lack some of their bytes.
    pub(super) incomplete: usize,
}

/// Leaves out what cannot be read.
pub(super) fn size_of_tree(top: &Path) -> TreeSize {
    let (mut size, mut directories) = (TreeSize::default(), vec![top.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => directories.push(entry.path()),
                Ok(found) => size.bytes += found.len(),
                Err(_) => {}
            }
            size.incomplete += usize::from(
                entry
                    .file_name()
                    .as_bytes()
                    .ends_with(INCOMPLETE_SUFFIX.as_bytes()),
            );
        }
    }
    size
}

/// Copies the stranded trees below `target`, and the files of a left queue if `is_unmounted`. Returns the directories
/// that have them now. Blocking.
pub(super) fn export(
    state: &StateDir,
    is_unmounted: bool,
    target: &Path,
) -> anyhow::Result<Vec<PathBuf>> {
    let (mut written, unexported) = (Vec::new(), unexported_trees(state));
    for tree in stranded_trees(state) {
        let name = tree.file_name().unwrap_or_default().to_string_lossy();
        let copy = target.join(name.trim_end_matches("-exported"));
        let copying = || format!("copying {} to {}", tree.display(), copy.display());
        // A directory gets its name only when it is complete, so the same command continues.
        if !copy.exists() {
            // The files get their rights last, so the directory above them is private.
            let private = fs::Permissions::from_mode(0o700);
            let unfinished = tempfile::Builder::new()
                .permissions(private.clone())
                .tempdir_in(target)
                .with_context(copying)?;
            let top = unfinished.path().join("tree");
            copy_tree(&tree, &top, &mut HashMap::new()).with_context(copying)?;
            // Up to version 0.9.0, only the state directory kept others out of a tree. The target may keep no modes.
            drop(fs::set_permissions(&top, private));
            fs::rename(top, &copy).with_context(copying)?;
            File::open(target)
                .and_then(|target| target.sync_all())
                .with_context(copying)?;
        }
        if unexported.contains(&tree) {
            note_tree_exported(&tree).with_context(copying)?;
        }
        written.push(copy);
    }
    if is_unmounted && queue_bytes(state).is_some() {
        let queue = queue_dir(state);
        let exported = export_queue(&queue, &target.join("queue"));
        written.extend(
            exported
                .with_context(|| format!("exporting {}", queue.display()))?
                .trees,
        );
    }
    Ok(written)
}

/// Copies like `cp -a`, and syncs the copies. Owners are kept as far as this user may.
/// `linked` has the first copy of each file with several names, by its inode number.
fn copy_tree(from: &Path, to: &Path, linked: &mut HashMap<u64, PathBuf>) -> io::Result<()> {
    let found = fs::symlink_metadata(from)?;
    let attributes = LocalAttributes::like(&found, local_xattrs(from)?);
    // A filesystem without hard links gets a copy for each name.
    if linked
        .get(&found.ino())
        .is_some_and(|first| fs::hard_link(first, to).is_ok())
    {
        return Ok(());
    }
    if found.nlink() > 1 && !found.is_dir() {
        linked.insert(found.ino(), to.to_owned());
    }
    if found.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
        LocalFile::At(to).restore(&attributes);
        return Ok(());
    }
    let copy = if found.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            copy_tree(&from.join(&name), &to.join(&name), linked)?;
        }
        File::open(to)?
    } else {
        let mut copy = File::create_new(to)?;
        io::copy(&mut File::open(from)?, &mut copy)?;
        copy
    };
    // The target may be a filesystem that keeps neither owners nor modes.
    LocalFile::At(to).restore(&attributes);
    copy.sync_all()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use qsfs_jepsen_tests::dev_cluster::shell;

    /// An export split hard links. It also dropped an ACL, whose mask then gave the whole group access.
    #[test]
    fn a_copy_keeps_hard_links_acls_and_attributes() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path();
        shell(
            base,
            "mkdir -p from/below; echo text > from/file; ln from/file from/below/link; chmod 600 from/file; \
             setfacl -m u:4242:rw from/file; setfattr -n user.tag -v red from/file; \
             ln -s file from/symlink; ln -P from/symlink from/twin; touch -h -d 2001-01-01 from/symlink",
        );
        copy_tree(&base.join("from"), &base.join("to"), &mut HashMap::new()).unwrap();
        let describe = |tree| {
            shell(
                &base.join(tree),
                "stat -c '%h %a' below/link; getfacl -n file; getfattr -d file; stat -c '%h %Y' symlink",
            )
        };
        assert_eq!(describe("to"), describe("from"));
    }
}
