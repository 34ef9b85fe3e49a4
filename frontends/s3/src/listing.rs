//! Lists the keys of a bucket in the order of their bytes.
//!
//! The names of a directory are stored in order, so a page begins with one seek for each level of its first key, and
//! reads the same rows in a bucket of any size. The key of a directory ends with a slash, so `a/` comes after
//! `a.txt`, although the name `a` comes before it.

use crate::key::KEY_BYTES_MAX;
use crate::metadata::StoredObject;
use crate::protocol::xml;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{Ino, Namespace, NamespaceEntry};
use std::collections::VecDeque;

/// The number of names that are read after a seek. It doubles with each further read, up to the maximum.
const READ_NAMES_MIN: usize = 8;
const READ_NAMES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ListQuery<'a> {
    pub(crate) prefix: &'a str,
    /// Empty if keys are not grouped.
    pub(crate) delimiter: &'a str,
    /// Only keys and common prefixes after this text are listed.
    pub(crate) after: &'a str,
    /// Whether the keys go into XML without an encoding.
    pub(crate) is_plain_xml: bool,
}

impl ListQuery<'_> {
    /// No request could name a longer key, and one character that XML lacks would break the whole page.
    pub(crate) fn can_show(&self, key: &str) -> bool {
        key.len() <= KEY_BYTES_MAX && (!self.is_plain_xml || key.chars().all(xml::is_allowed))
    }

    /// Returns the common prefix under which this key is listed, if there is one.
    pub(crate) fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        let rest = key
            .strip_prefix(self.prefix)
            .filter(|_| !self.delimiter.is_empty())?;
        Some(&key[..self.prefix.len() + rest.find(self.delimiter)? + self.delimiter.len()])
    }

    /// Returns the least text that can be listed after this key.
    fn next_after(&self, key: &str) -> Vec<u8> {
        match self
            .common_prefix(key)
            .and_then(|prefix| prefix.as_bytes().split_last())
        {
            // UTF-8 never has the byte 255.
            Some((last, first)) => [first, &[last + 1]].concat(),
            None => [key.as_bytes(), &[0]].concat(),
        }
    }
}

/// The entries of one directory in the order of their keys.
struct SortedDirectory {
    ino: Ino,
    /// The key of the directory itself.
    key: String,
    read: VecDeque<NamespaceEntry>,
    /// The first name that is not read yet, and the number of names to read next.
    unread: Option<(Vec<u8>, usize)>,
    /// The subdirectories whose names have been passed, each with its slash. The last one is due first.
    waiting: Vec<(Vec<u8>, Ino)>,
}

impl SortedDirectory {
    /// Begins at the entry that has or contains the first key from `first` on.
    fn seek(namespace: &Namespace, ino: Ino, key: String, first: &[u8]) -> Result<Self, FsError> {
        let start = first.strip_prefix(key.as_bytes()).unwrap_or_default();
        let mut waiting = Vec::new();
        for (length, byte) in start.iter().enumerate().filter(|(_, byte)| **byte <= b'/') {
            let name = &start[..length];
            let directory = namespace
                .lookup(ino, name)?
                .filter(|found| found.kind() == libc::S_IFDIR);
            waiting.extend(directory.map(|found| ([name, b"/"].concat(), found.ino)));
            if *byte == b'/' {
                break;
            }
        }
        Ok(Self {
            ino,
            key,
            read: VecDeque::new(),
            unread: Some((start.to_vec(), READ_NAMES_MIN)),
            waiting,
        })
    }

    fn next(&mut self, namespace: &Namespace) -> Result<Option<(Vec<u8>, Ino)>, FsError> {
        loop {
            if let Some((first, count)) = self.unread.take_if(|_| self.read.is_empty()) {
                self.read = namespace.entries_by_name(self.ino, &first, count)?.into();
                let last = self.read.get(count - 1);
                self.unread = last.map(|last| {
                    (
                        [&last.name[..], &[0]].concat(),
                        READ_NAMES_MAX.min(2 * count),
                    )
                });
            }
            let is_due = |entry: &mut NamespaceEntry| {
                self.waiting
                    .last()
                    .is_none_or(|(name, _)| entry.name < *name)
            };
            match self.read.pop_front_if(is_due) {
                None => return Ok(self.waiting.pop()),
                Some(entry) if entry.kind == libc::S_IFREG => {
                    return Ok(Some((entry.name, entry.ino)));
                }
                Some(entry) if entry.kind == libc::S_IFDIR => self
                    .waiting
                    .push(([&entry.name[..], b"/"].concat(), entry.ino)),
                Some(_) => {}
            }
        }
    }
}

/// Returns at most `count` keys, each with its object, or with `None` if it is a common prefix. `visit` gets
/// the inodes on which the page depends. Blocking.
pub(crate) fn list(
    filesystem: &FileSystem,
    root: Ino,
    query: ListQuery<'_>,
    count: usize,
    mut visit: impl FnMut(Ino),
) -> Result<Vec<(String, Option<StoredObject>)>, FsError> {
    let namespace = filesystem.namespace();
    let mut first = query.next_after(query.after).max(query.prefix.into());
    let seek_root = |first: &[u8]| SortedDirectory::seek(namespace, root, String::new(), first);
    let mut open = vec![seek_root(&first)?];
    let mut listed = Vec::new();
    visit(root);
    while let Some(directory) = open.last_mut().filter(|_| listed.len() < count) {
        let Some((name, ino)) = directory.next(namespace)? else {
            open.pop();
            continue;
        };
        let key = str::from_utf8(&name)
            .ok()
            .map(|name| [&directory.key, name].concat());
        let Some(key) = key.filter(|key| query.can_show(key)) else {
            continue;
        };
        let is_directory = key.ends_with('/');
        if key.as_bytes() < &first[..] {
            if !(is_directory && first.starts_with(key.as_bytes())) {
                // The key is in the common prefix that was listed last, and many more may be.
                open = vec![seek_root(&first)?];
                continue;
            }
        } else if !key.starts_with(query.prefix) {
            break;
        } else if let Some(prefix) = query.common_prefix(&key) {
            first = query.next_after(prefix);
            listed.push((prefix.to_owned(), None));
            continue;
        } else if let Some(file) = namespace.attributes(ino)?
            && let Some(mut object) = StoredObject::read(filesystem, file)?
        {
            // These can be large, and no list shows them.
            (object.metadata.headers, object.metadata.upload) = Default::default();
            listed.push((key.clone(), Some(object)));
        }
        visit(ino);
        if is_directory {
            open.push(SortedDirectory::seek(namespace, ino, key, &first)?);
        }
    }
    Ok(listed)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::key::ObjectPath;
    use crate::metadata::{ObjectMetadata, xattr};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use qsfs_fs::filesystem::testing::{MemoryStore, at, replayed, scratch};
    use qsfs_fs::filesystem::{ExpectedFile, FileSystemOptions, PathContents, PathTarget, PutPath};
    use qsfs_fs::internal::OBJECT_XATTR;
    use std::collections::BTreeSet;
    use std::sync::Arc;

    /// Returns whether the key could be stored.
    fn put(filesystem: &FileSystem, key: &str) -> bool {
        let Ok(ObjectPath {
            names,
            is_directory,
        }) = ObjectPath::parse(key)
        else {
            return false;
        };
        let put = PutPath {
            target: PathTarget {
                root: Ino::ROOT,
                names,
                expected: ExpectedFile::Any,
            },
            contents: if is_directory {
                PathContents::Directory
            } else {
                PathContents::Bytes("x".into())
            },
            umask: 0,
            mtime: at(1).now,
            xattrs: vec![xattr(OBJECT_XATTR, &ObjectMetadata::default())],
        };
        filesystem.put_path(&put, at(1)).is_ok()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_page_is_a_part_of_the_sorted_keys(
            keys in vec("[a.!0é]{1,2}(/[a.!0é]{1,2}){0,2}/?", 0..150),
            queries in vec(("[a.!0/]{0,3}", "/|[a./]{0,2}", "[a.!0/]{0,5}", 1..60_usize), 200),
        ) {
            let dir = scratch();
            let namespace = Arc::new(replayed(dir.path(), &[]));
            let store = Arc::new(MemoryStore::new(1000));
            let filesystem = FileSystem::new(namespace, store, FileSystemOptions::default(), at(0)).unwrap();
            let keys: Vec<_> = keys.into_iter().filter(|key| put(&filesystem, key)).collect();
            for (prefix, delimiter, after, count) in &queries {
                let query = ListQuery { prefix, delimiter, after, is_plain_xml: true };
                let matching = keys.iter().filter(|key| key.starts_with(prefix));
                let sorted: BTreeSet<_> = matching.map(|key| query.common_prefix(key).unwrap_or(key)).collect();
                let expected: Vec<_> = sorted.into_iter().filter(|key| *key > query.after).take(*count).collect();
                let listed = list(&filesystem, Ino::ROOT, query, *count, drop).unwrap();
                prop_assert_eq!(Vec::from_iter(listed.iter().map(|(key, _)| key)), expected, "{:?}", query);
            }
        }
    }
}
