//! Copies all files of one volume to an empty one, without mounts.

use crate::filesystem::Caller;
use crate::filesystem::{AttributeChange, FileSystem, FsError, Seek, TimeChange};
use crate::namespace::operation::{Ino, XattrMode};
use crate::namespace::{Attributes, FileExtent, Time};
use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use tokio::runtime::Handle;

const PART_BYTES: u64 = 1 << 20;

/// Copies all files of `from` into `to`, and preserves owners, modes, times, flags, extended attributes, holes and hard
/// links. Bytes whose loss was accepted are lost in the copy too. `from` must not change meanwhile. This function
/// blocks, and must be called within a Tokio runtime.
pub fn copy_tree(from: &Arc<FileSystem>, to: &FileSystem) -> Result<(), FsError> {
    let mut directories = vec![(from.getattr(Ino::ROOT)?, Ino::ROOT)];
    let mut linked = HashMap::new();
    while let Some((directory, parent)) = directories.pop() {
        for (name, file) in entries(from, directory.ino)? {
            let kind = file.mode & libc::S_IFMT;
            let caller = Caller::current();
            if let Some((_, copy)) = linked.get(&file.ino) {
                to.link(*copy, parent, &name, caller)?;
                continue;
            }
            let copy = match kind {
                libc::S_IFDIR => to.mkdir(parent, &name, file.mode, caller)?.ino,
                libc::S_IFLNK => {
                    to.symlink(parent, &name, &from.readlink(file.ino)?, caller)?
                        .ino
                }
                _ => to.mknod(parent, &name, file.mode, file.rdev, caller)?.ino,
            };
            if kind == libc::S_IFREG {
                copy_contents(from, to, &file, copy)?;
            }
            // Copy attributes last: new entries would inherit those of their directory, and `chattr` flags can forbid
            // further links.
            if kind == libc::S_IFDIR {
                directories.push((file, copy));
            } else if file.nlink > 1 {
                linked.insert(file.ino, (file, copy));
            } else {
                copy_attributes(from, to, &file, copy)?;
            }
        }
        copy_attributes(from, to, &directory, parent)?;
    }
    linked
        .values()
        .try_for_each(|(file, copy)| copy_attributes(from, to, file, *copy))
}

fn entries(from: &FileSystem, directory: Ino) -> Result<Vec<(Vec<u8>, Attributes)>, FsError> {
    let handle = from.opendir(directory)?;
    let mut entries = Vec::new();
    let listed = from.readdir(directory, handle, 0, true, &mut |found| {
        entries.extend(
            found
                .attributes
                .map(|attributes| (found.entry.name, attributes)),
        );
        ControlFlow::Continue(())
    });
    from.releasedir(handle);
    listed.map(|()| entries)
}

fn copy_contents(
    from: &Arc<FileSystem>,
    to: &FileSystem,
    file: &Attributes,
    copy: Ino,
) -> Result<(), FsError> {
    from.check_whole(file.ino)?;
    let mut end = 0;
    loop {
        let mut at = match from.seek_exact(file.ino, end, Seek::Data) {
            Err(FsError::NoDataThere) => return Ok(()),
            found => found?,
        };
        end = from.seek_exact(file.ino, at, Seek::Hole)?;
        while at < end {
            let part_end = end.min(at + PART_BYTES);
            let extents = from
                .namespace()
                .extents(file.ino, at, part_end, usize::MAX)?;
            let (is_lost, bytes) = match extents.into_iter().find(FileExtent::is_lost) {
                Some(lost) if lost.start <= at => (true, lost.end().min(part_end) - at),
                Some(lost) => (false, lost.start - at),
                None => (false, part_end - at),
            };
            let mut data = vec![0; bytes.min(PART_BYTES) as usize];
            if !is_lost {
                let read = from.read(file.ino, at, &mut data)?;
                data = Handle::current()
                    .block_on(Arc::clone(from).complete_read(file.ino, at, data, read))?;
            }
            to.write(copy, at, &data, false, Caller::current())?;
            if is_lost {
                mark_lost(to, copy, at..at + bytes)?;
            }
            at += bytes;
        }
    }
}

/// Marks a range of a file as lost. It must have data, because only stored bytes can be marked.
fn mark_lost(filesystem: &FileSystem, file: Ino, range: Range<u64>) -> Result<(), FsError> {
    // The extents are listed again after each mark, because compaction may have moved the bytes just before it.
    loop {
        let namespace = filesystem.namespace();
        let extents = namespace.extents(file, range.start, range.end, usize::MAX)?;
        let Some(extent) = extents.into_iter().find(|extent| !extent.is_lost()) else {
            return Ok(());
        };
        let stored = |at: u64| extent.offset + at.clamp(extent.start, extent.end()) - extent.start;
        let lost = stored(range.start)..stored(range.end);
        filesystem.mark_lost(file, &extent, lost, Time::now())?;
    }
}

fn copy_attributes(
    from: &FileSystem,
    to: &FileSystem,
    file: &Attributes,
    copy: Ino,
) -> Result<(), FsError> {
    let kind = file.mode & libc::S_IFMT;
    let caller = Caller::current();
    let change = AttributeChange {
        mode: (kind != libc::S_IFLNK).then_some(file.mode),
        uid: Some(file.uid),
        gid: Some(file.gid),
        size: (kind == libc::S_IFREG).then_some(file.size),
        atime: Some(TimeChange::At(file.atime)),
        mtime: Some(TimeChange::At(file.mtime)),
    };
    to.setattr(copy, change, caller)?;
    for name in from
        .listxattr(file.ino)?
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        to.setxattr(
            copy,
            name,
            &from.getxattr(file.ino, name)?,
            XattrMode::Any,
            caller,
        )?;
    }
    if file.flags != 0 {
        to.set_flags(copy, file.flags, caller)?;
    }
    Ok(())
}
