//! The calls of programs that concern names and attributes.

use super::calls::ChangeCall;
use super::catching_up::Need;
use super::contact::View;
use super::files::FileHandle;
use super::programs::calling_thread;
use super::replica::Subject;
use super::space_waits::Waiter;
use super::{Result, SharedMount};
use crate::change::{Change, NewFile};
use crate::error::SharedError;
use crate::protocol::Call;
use qsfs_fs::filesystem::{AttributeChange, Caller, FileSystem, FsError, NewMode};
use qsfs_fs::internal::ends_mark;
use qsfs_fs::namespace::{Attributes, Ino, Time};
use std::sync::Arc;

impl SharedMount {
    /// Finds a name. The result is linearizable with the changes of all mounts, and has the size and the times of all
    /// that was closed before.
    pub async fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Option<Attributes>> {
        let found = self.find_file(parent, name).await?;
        if let Some(file) =
            found.filter(|file| !matches!(file.kind(), libc::S_IFREG | libc::S_IFDIR))
        {
            self.note_source(file.ino);
        }
        // The kernel opens a file handle with the lookup of `.`. A removed file stays for the other machines only.
        Ok(found
            .filter(|file| name != b"." || file.nlink > 0 || self.open_file(file.ino).is_some()))
    }

    async fn find_file(&self, parent: Ino, name: &[u8]) -> Result<Option<Attributes>> {
        // Only the replica knows what lies above a tree.
        if let Some(tree) = self.own_tree(parent).await?
            && (parent != tree.root || name != b"..")
        {
            return Ok(tree.filesystem.lookup(parent, name)?);
        }
        let of_name = self.catch_up(parent, Need::Name(name)).await?;
        loop {
            let (view, Some(found)) = self.find_name(parent, name).await? else {
                return Ok(None);
            };
            self.recent_parents.lock().note(found.ino, parent);
            if let Some(tree) = self.own_tree(found.ino).await? {
                return Ok(Some(tree.filesystem.getattr(found.ino)?));
            }
            let of_owner = match of_name.attributes(found.ino) {
                None => self
                    .catch_up(found.ino, Need::Attributes)
                    .await?
                    .attributes(found.ino),
                known => known,
            };
            if of_owner.is_some() {
                return Ok(of_owner);
            }
            if self.until_current(&view, Subject::File(found.ino)).await? {
                return Ok(Some(
                    self.attributes(&view.filesystem, found.ino)
                        .unwrap_or(found),
                ));
            }
        }
    }

    /// As [`Self::lookup`], for a directory on the way to a file. It does not wait for changes of the attributes.
    pub async fn lookup_on_path(&self, parent: Ino, name: &[u8]) -> Result<Option<Attributes>> {
        if self.own_tree(parent).await?.is_some() {
            return self.lookup(parent, name).await;
        }
        self.catch_up(parent, Need::Name(name)).await?;
        Ok(self.find_name(parent, name).await?.1)
    }

    async fn find_name(&self, parent: Ino, name: &[u8]) -> Result<(View, Option<Attributes>)> {
        let subject = Subject::Name(parent, name);
        loop {
            let view = self.view_of(subject).await?;
            let found = view.filesystem.lookup(parent, name)?;
            // The replica may have shown a newer operation, which another mount does not know yet.
            if self.until_current(&view, subject).await? {
                return Ok((view, found));
            }
        }
    }

    /// Returns the attributes of a file, including what programs here have written.
    pub async fn getattr(&self, ino: Ino) -> Result<Attributes> {
        if let Some(tree) = self.own_tree(ino).await? {
            return Ok(self.attributes(&tree.filesystem, ino)?);
        }
        if let Some(of_owner) = self.catch_up(ino, Need::Attributes).await?.attributes(ino) {
            return Ok(of_owner);
        }
        let filesystem = self.view().await?.filesystem;
        Ok(self.attributes(&filesystem, ino)?)
    }

    /// Returns the filesystem that has every change of the subject: the replica, unless this mount owns the subject.
    pub(crate) async fn replica_of(&self, subject: Option<Subject<'_>>) -> Result<Arc<FileSystem>> {
        if let Some(ino) = subject.and_then(Subject::ino)
            && let Some(tree) = self.own_tree(ino).await?
        {
            return Ok(tree.filesystem);
        }
        if let Some(Subject::Listing(ino) | Subject::File(ino)) = subject {
            self.catch_up(ino, Need::Contents).await?;
        }
        let view = match subject {
            None | Some(Subject::Owner(_)) => self.view().await?,
            Some(subject) => self.view_of(subject).await?,
        };
        Ok(view.filesystem)
    }

    /// Runs `read` on the replica once the mount may answer reads. `read` must not change anything.
    pub async fn inspect<T>(
        &self,
        read: impl FnOnce(&Arc<FileSystem>) -> std::result::Result<T, FsError>,
    ) -> Result<T> {
        Ok(read(&self.view().await?.filesystem)?)
    }

    /// As [`Self::inspect`], once the replica lists every name of this directory whose creation was answered anywhere.
    pub async fn list<T>(
        &self,
        directory: Ino,
        read: impl FnOnce(&Arc<FileSystem>) -> std::result::Result<T, FsError>,
    ) -> Result<T> {
        Ok(read(
            &self.replica_of(Some(Subject::Listing(directory))).await?,
        )?)
    }

    /// As [`Self::inspect`], once the replica has every change of this file that was answered anywhere.
    pub async fn inspect_file<T>(
        &self,
        ino: Ino,
        read: impl FnOnce(&Arc<FileSystem>) -> std::result::Result<T, FsError>,
    ) -> Result<T> {
        Ok(read(&self.replica_of(Some(Subject::File(ino))).await?)?)
    }

    /// As [`Self::inspect`], once the replica has every change that was answered anywhere.
    pub async fn inspect_all<T>(
        &self,
        read: impl FnOnce(&Arc<FileSystem>) -> std::result::Result<T, FsError>,
    ) -> Result<T> {
        Ok(read(&self.view_of(Subject::Everything).await?.filesystem)?)
    }

    /// Has the leader carry out a change, and returns the number of a new inode or of the copied bytes. `through` is
    /// the open file with which the program makes the change, if any.
    pub async fn change(
        self: &Arc<Self>,
        change: Change,
        caller: Caller,
        through: Option<&FileHandle>,
    ) -> Result<u64> {
        if let Change::Copy { from, .. } = &change {
            self.note_source(from.0);
        }
        let removed = self.removed_by(&change);
        let destroys = match &change {
            Change::SetAttr { ino, change } if change.size.is_some() => Some(*ino),
            Change::Fallocate { ino, mode, .. } if mode & !libc::FALLOC_FL_KEEP_SIZE != 0 => {
                Some(*ino)
            }
            Change::Copy { to, .. } if self.overwrites_source(to.0, Some(to.1)) => Some(to.0),
            _ => removed.map(|file| file.ino),
        };
        if let (Change::Rmdir { .. }, Some(directory)) = (&change, destroys) {
            self.clear_blocked_root(directory, caller).await?;
        }
        let result = match self
            .change_in_tree(&change, (caller, through), destroys)
            .await?
        {
            Some(result) => result,
            None => {
                self.change_at_leader(change, (caller, through), destroys)
                    .await?
            }
        };
        // The kernel may still use the inode, and says when it has forgotten it.
        if let Some(file) = removed.filter(|_| calling_thread().is_some()) {
            self.for_each_filesystem(file.ino, |filesystem| {
                filesystem.note_removed(&file, caller)
            });
        }
        Ok(result)
    }

    /// Returns the inode that loses its last name by a change. The kernel has just looked that name up.
    fn removed_by(&self, change: &Change) -> Option<Attributes> {
        let (parent, name) = change.removed_name()?;
        let file = self.filesystem_of(parent)?.lookup(parent, name).ok()??;
        (file.nlink <= 1 || file.kind() == libc::S_IFDIR).then_some(file)
    }

    /// Runs `visit` on the replica, and on the local filesystem if this mount owns the inode.
    fn for_each_filesystem(&self, ino: Ino, visit: impl Fn(&FileSystem)) {
        let filesystems = [self.filesystem(), self.filesystem_of(ino)];
        filesystems
            .iter()
            .flatten()
            .for_each(|filesystem| visit(filesystem));
    }

    /// Whether a program on this machine has this file open.
    #[doc(hidden)]
    pub fn is_open(&self, ino: Ino) -> bool {
        let filesystems = [self.filesystem(), self.filesystem_of(ino)];
        (filesystems.iter().flatten()).any(|filesystem| filesystem.is_open(ino))
    }

    /// Notes that the kernel no longer uses an inode.
    #[doc(hidden)]
    pub fn forget(&self, ino: Ino) {
        self.for_each_filesystem(ino, |filesystem| filesystem.forget(ino));
    }

    pub(super) async fn change_at_leader(
        self: &Arc<Self>,
        change: Change,
        (caller, through): (Caller, Option<&FileHandle>),
        destroys: Option<Ino>,
    ) -> Result<u64> {
        self.prepare_publishing(&change).await?;
        let new_place = match &change {
            Change::Create { parent, name, .. } if self.options.write_behind => {
                Some((*parent, name.clone()))
            }
            _ => None,
        };
        for ino in change.files() {
            self.flush_inode(ino).await;
        }
        let thread = calling_thread();
        if let Some(waiter) = Waiter::of(thread).filter(|_| change.may_free_space()) {
            self.space_waits.end(waiter);
        }
        let content_bytes = change.content_bytes();
        let call = ChangeCall {
            mount: self,
            call: Call::Change {
                change,
                uid: caller.uid,
                gid: caller.gid,
            },
            thread,
            destroys,
        };
        let result = match content_bytes {
            0 => {
                self.call(call, through.map(|handle| &handle.witness))
                    .await?
            }
            bytes => self.change_with_contents(call, bytes).await?,
        };
        if let Some(place) = new_place {
            self.begin_tree(place, Ino(result));
        }
        Ok(result)
    }

    /// Changes attributes, and returns all attributes of the file.
    pub async fn setattr(
        self: &Arc<Self>,
        (ino, change): (Ino, AttributeChange),
        caller: Caller,
        through: Option<&FileHandle>,
    ) -> Result<Attributes> {
        if change != AttributeChange::default() {
            let changed = self
                .change(Change::SetAttr { ino, change }, caller, through)
                .await;
            if changed
                .as_ref()
                .is_err_and(|error| matches!(error.errno(), libc::ENOENT | libc::ESTALE))
                && let Some(removed) = self
                    .filesystem()
                    .and_then(|replica| replica.change_removed(ino, &change, caller))
            {
                return Ok(removed);
            }
            changed?;
            if ends_mark(change) {
                self.end_mark(ino, caller).await?;
            }
        }
        if change.size == Some(0) {
            self.failed_files.lock().take(ino);
            self.forget_stranded(ino);
        }
        self.getattr(ino).await
    }

    /// Creates a file, a directory or a symlink.
    pub async fn create(
        self: &Arc<Self>,
        (parent, name): (Ino, &[u8]),
        file: NewFile,
        caller: Caller,
    ) -> Result<Attributes> {
        let mode = match &file {
            NewFile::Node { mode, .. } => mode.mode,
            NewFile::Directory(_) => libc::S_IFDIR,
            NewFile::Symlink(_) => libc::S_IFLNK,
            NewFile::Unnamed(_) => libc::S_IFREG,
        };
        let ino = Ino(self
            .change(
                Change::Create {
                    parent,
                    name: name.to_vec(),
                    file,
                },
                caller,
                None,
            )
            .await?);
        self.recent_parents.lock().note(ino, parent);
        match self.getattr(ino).await {
            // The call has succeeded even if another machine has removed the new directory at once.
            Err(SharedError::Local(FsError::NotFound | FsError::Stale)) => {
                Ok(removed(ino, mode, caller))
            }
            found => found,
        }
    }

    /// Creates a regular file and opens it, as `open(2)` with `O_CREAT` and these flags does after it has found the
    /// name missing.
    ///
    /// Without `O_EXCL`, another machine may have been quicker. Its file is then opened if the caller plainly may do
    /// that. Otherwise the error is ESTALE, on which the kernel starts again and checks the permissions itself.
    pub async fn create_open(
        self: &Arc<Self>,
        (parent, name): (Ino, &[u8]),
        mode: NewMode,
        flags: i32,
        caller: Caller,
    ) -> Result<(Attributes, FileHandle)> {
        let mode = NewMode {
            mode: libc::S_IFREG | (mode.mode & 0o7777),
            ..mode
        };
        loop {
            match self
                .create((parent, name), NewFile::Node { mode, rdev: 0 }, caller)
                .await
            {
                Ok(file) => return Ok((file, self.open_created(file.ino, flags).await?)),
                Err(error) if error.errno() == libc::EEXIST && flags & libc::O_EXCL == 0 => {}
                Err(error) => return Err(error),
            }
            let Some(file) = self.lookup(parent, name).await? else {
                continue;
            };
            let may_use = caller.uid == 0 || (caller.uid == file.uid && file.mode & 0o600 == 0o600);
            if file.kind() != libc::S_IFREG || !may_use {
                return Err(FsError::Stale.into());
            }
            self.inspect_file(file.ino, |filesystem| {
                filesystem.check_open(file.ino, flags)
            })
            .await?;
            let size = (flags & libc::O_TRUNC != 0).then_some(0);
            let file = self
                .setattr(
                    (
                        file.ino,
                        AttributeChange {
                            size,
                            ..Default::default()
                        },
                    ),
                    caller,
                    None,
                )
                .await?;
            return Ok((file, self.open(file.ino, flags).await?));
        }
    }

    /// Opens a file that was just created with these flags. If this mount was cut off meanwhile, another machine may
    /// have removed the file for good.
    async fn open_created(self: &Arc<Self>, ino: Ino, flags: i32) -> Result<FileHandle> {
        match self.open(ino, libc::O_RDONLY).await {
            // After ESTALE the kernel would repeat the call, which would then win its race twice, or lose it as well.
            Err(SharedError::Local(FsError::NotFound | FsError::Stale))
                if flags & libc::O_EXCL != 0 =>
            {
                let why = "another machine has removed the new file while this mount was cut off";
                Err(SharedError::Unavailable(why.to_owned()))
            }
            opened => opened,
        }
    }

    /// Creates a regular file without a name and opens it.
    pub async fn create_unnamed(
        self: &Arc<Self>,
        parent: Ino,
        mode: NewMode,
        caller: Caller,
    ) -> Result<(Attributes, FileHandle)> {
        let file = self
            .create((parent, b""), NewFile::Unnamed(mode), caller)
            .await?;
        let handle = self.open(file.ino, libc::O_RDONLY).await?;
        handle.file.mark_unnamed(true);
        Ok((file, handle))
    }

    /// Adds a name to a file.
    pub async fn link(
        self: &Arc<Self>,
        ino: Ino,
        (parent, name): (Ino, &[u8]),
        caller: Caller,
    ) -> Result<Attributes> {
        let open = self.open_file(ino).filter(|file| file.is_unnamed());
        let link = Change::Link {
            ino,
            parent,
            name: name.to_vec(),
            is_unnamed: open.is_some(),
        };
        self.change(link, caller, None).await?;
        if let Some(file) = open {
            file.mark_unnamed(false);
        }
        self.getattr(ino).await
    }
}

/// Returns the attributes of an inode that does not exist any more.
fn removed(ino: Ino, mode: u32, caller: Caller) -> Attributes {
    let time = Time::now();
    Attributes {
        ino,
        mode,
        nlink: 0,
        uid: caller.uid,
        gid: caller.gid,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        flags: 0,
    }
}
