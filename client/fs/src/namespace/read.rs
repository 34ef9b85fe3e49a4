//! Reads files, directories and datafiles of a namespace.

use super::extents::FileExtent;
use super::long_cuts::visible_extents;
use super::references::live_datafiles;
use super::rows::{
    self, CookieEntry, Dirent, Inode, cookie_key, dirent_key, held_key, inode_key, live_key,
    number_in, orphan_key, xattr_end, xattr_key,
};
use super::table::{ReadRows, TableError};
use super::{Attributes, Ino, Namespace, NamespaceEntry, NamespaceError};
use qsfs_zstor::id::DatafileId;
use std::ops::ControlFlow;
use std::path::Path;

impl Namespace {
    /// Bytes of the datafile that files and snapshots refer to.
    pub fn live_bytes(&self, datafile: DatafileId) -> Result<u64, NamespaceError> {
        let view = self.table.view();
        let bytes = |key| Ok::<u64, TableError>(view.get_as(key)?.unwrap_or_default());
        Ok(bytes(&live_key(datafile))?.saturating_add(bytes(&held_key(datafile))?))
    }

    /// Returns the datafiles of the data stream with their live bytes. This includes datafiles without live bytes that
    /// were not released yet.
    pub fn live_datafiles(&self) -> Result<Vec<(DatafileId, u64)>, NamespaceError> {
        let mut counted = live_datafiles(|| self.table.view())?;
        counted.remove(&super::extents::LOST_DATAFILE);
        Ok(counted.into_iter().collect())
    }

    /// Returns the attributes of an inode, or `None` if the inode does not exist.
    pub fn attributes(&self, ino: Ino) -> Result<Option<Attributes>, NamespaceError> {
        let view = self.attributes_at(ino)?;
        let inode = view.get_as::<Inode>(&inode_key(ino.today()))?;
        Ok(inode.map(|inode| Attributes::new(ino, &inode)))
    }

    /// Finds a name in a directory.
    pub fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Option<Attributes>, NamespaceError> {
        let view = self.view_at(parent)?;
        let Some(entry) = view.get_as::<Dirent>(&dirent_key(parent.today(), name))? else {
            return Ok(None);
        };
        let ino = Ino(entry.ino);
        let inode = view.get_as::<Inode>(&inode_key(ino))?;
        let ino = ino.in_snapshot(parent.snapshot());
        Ok(inode.map(|inode| Attributes::new(ino, &inode)))
    }

    /// Finds a path relative to the root. Symlinks are not followed and `..` is not supported.
    pub fn lookup_path(&self, path: &Path) -> Result<Option<Attributes>, NamespaceError> {
        let mut found = self.attributes(Ino::ROOT)?;
        for component in path.components() {
            if let (std::path::Component::Normal(name), Some(parent)) = (component, found) {
                found = self.lookup(parent.ino, name.as_encoded_bytes())?;
            }
        }
        Ok(found)
    }

    /// Parent of a directory; the root is its own parent.
    pub fn parent(&self, directory: Ino) -> Result<Option<Ino>, NamespaceError> {
        let view = self.view_at(directory)?;
        let inode = view.get_as::<Inode>(&inode_key(directory.today()))?;
        let parent = |inode: Inode| Ino(inode.parent).in_snapshot(directory.snapshot());
        Ok(inode.filter(Inode::is_dir).map(parent))
    }

    /// Returns the target of a symlink, or `None` if the inode does not exist or is not a symlink.
    pub fn target(&self, ino: Ino) -> Result<Option<Vec<u8>>, NamespaceError> {
        let view = self.view_at(ino)?;
        let inode = view.get_as::<Inode>(&inode_key(ino.today()))?;
        Ok(inode
            .filter(|inode| inode.kind() == libc::S_IFLNK)
            .map(|inode| inode.target))
    }

    /// Passes the entries with a cookie greater than `after` to `visit`, in the order of their cookies, until `visit`
    /// returns `Break`. Their attributes are included if `with_attributes` is set.
    pub fn entries(
        &self,
        directory: Ino,
        after: u64,
        with_attributes: bool,
        visit: &mut dyn FnMut(NamespaceEntry, Option<Attributes>) -> ControlFlow<()>,
    ) -> Result<(), NamespaceError> {
        let view = self.view_at(directory)?;
        let snapshot = directory.snapshot();
        let directory = directory.today();
        let from = cookie_key(directory, after.saturating_add(1));
        let to = cookie_key(directory, u64::MAX);
        view.scan(&from, &to, &mut |key, value| {
            let row: CookieEntry = rows::decode(key, value)?;
            let ino = Ino(row.ino).in_snapshot(snapshot);
            let attributes = if with_attributes {
                view.get_as::<Inode>(&inode_key(ino.today()))?
                    .map(|inode| Attributes::new(ino, &inode))
            } else {
                None
            };
            let entry = NamespaceEntry {
                name: row.name,
                ino,
                kind: row.kind,
                cookie: number_in(key, 9)?,
            };
            Ok(visit(entry, attributes))
        })?;
        Ok(())
    }

    /// Returns at most `limit` entries of a directory in the order of their names, from the name `first` on.
    pub fn entries_by_name(
        &self,
        directory: Ino,
        first: &[u8],
        limit: usize,
    ) -> Result<Vec<NamespaceEntry>, NamespaceError> {
        let from = dirent_key(directory.today(), first);
        let to = dirent_key(Ino(directory.today().0 + 1), b"");
        let mut entries = Vec::new();
        self.view_at(directory)?
            .scan(&from, &to, &mut |key, value| {
                if entries.len() == limit {
                    return Ok(ControlFlow::Break(()));
                }
                let Dirent { ino, kind, cookie } = rows::decode(key, value)?;
                let ino = Ino(ino).in_snapshot(directory.snapshot());
                entries.push(NamespaceEntry {
                    name: key[9..].to_vec(),
                    ino,
                    kind,
                    cookie,
                });
                Ok(ControlFlow::Continue(()))
            })?;
        Ok(entries)
    }

    /// Greatest cookie assigned so far.
    pub(crate) fn newest_cookie(&self) -> u64 {
        rows::newest_cookie(self.applied_sequence())
    }

    /// Returns at most `limit` extents that overlap `start..end`, in order.
    pub fn extents(
        &self,
        ino: Ino,
        start: u64,
        end: u64,
        limit: usize,
    ) -> Result<Vec<FileExtent>, NamespaceError> {
        let view = self.view_at(ino)?;
        Ok(visible_extents(&view, ino.today(), (start, end), limit)?)
    }

    /// All extents of a file, in order.
    pub fn extents_of(&self, ino: Ino) -> Result<Vec<FileExtent>, NamespaceError> {
        self.extents(ino, 0, u64::MAX, usize::MAX)
    }

    /// Returns the size of a regular file and its extents in `start..end`, both from the same moment. Returns `None` if
    /// there is no such regular file.
    pub(crate) fn contents(
        &self,
        ino: Ino,
        start: u64,
        end: u64,
    ) -> Result<Option<(u64, Vec<FileExtent>)>, NamespaceError> {
        let view = self.view_at(ino)?;
        let ino = ino.today();
        let Some(inode) = view
            .get_as::<Inode>(&inode_key(ino))?
            .filter(Inode::is_file)
        else {
            return Ok(None);
        };
        if inode.allocated == 0 || start >= inode.size {
            return Ok(Some((inode.size, Vec::new())));
        }
        let extents = visible_extents(&view, ino, (start, end.min(inode.size)), usize::MAX)?;
        Ok(Some((inode.size, extents)))
    }

    /// Returns the value of an extended attribute, or `None` if the attribute does not exist.
    pub fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>, NamespaceError> {
        let value = self
            .attributes_at(ino)?
            .get(&xattr_key(ino.today(), name))?;
        Ok(value.map(|value| value.to_vec()))
    }

    /// Names of all extended attributes.
    pub fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>, NamespaceError> {
        let view = self.view_at(ino)?;
        let ino = ino.today();
        let mut names = Vec::new();
        view.scan(&xattr_key(ino, b""), &xattr_end(ino), &mut |key, _| {
            names.push(key[9..].to_vec());
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(names)
    }

    /// Returns the inodes without a name that still exist because they are open, or were open when the last mount
    /// ended.
    pub fn orphans(&self) -> Result<Vec<Ino>, NamespaceError> {
        let mut found = Vec::new();
        self.table.view().scan(b"o", b"p", &mut |key, _| {
            found.push(Ino(number_in(key, 1)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    pub(crate) fn is_orphan(&self, ino: Ino) -> Result<bool, NamespaceError> {
        Ok(self.table.view().get(&orphan_key(ino))?.is_some())
    }

    /// Returns the inodes that have this extended attribute. It reads the attributes of all files.
    #[doc(hidden)]
    pub fn inodes_with_xattr(&self, name: &[u8]) -> Result<Vec<Ino>, NamespaceError> {
        let mut found = Vec::new();
        self.table.view().scan(b"x", b"y", &mut |key, _| {
            if key.get(9..) == Some(name) {
                found.push(Ino(number_in(key, 1)?));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Visits all inode numbers.
    pub fn all_inodes(&self, visit: &mut dyn FnMut(Ino)) -> Result<(), NamespaceError> {
        self.table.view().scan(b"i", b"j", &mut |key, _| {
            visit(Ino(number_in(key, 1)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(())
    }
}
