//! Carries out the operations of the workload with the requests that the kernel would send to a shared mount.

use crate::shared::history::{MountAnswer, MountOperation, NameCall};
use crate::shared::workload::{
    OBJECTS, directory_name, file_names, fixed_record, log_record, object_name, parse_records,
};
use qsfs_fs::filesystem::{AttributeChange, Caller};
use qsfs_fs::namespace::{Attributes, Ino, RenameMode};
use qsfs_shared::{
    Change, FileHandle, FileLock, LockFamily, NewFile, SharedError, SharedMount, WriteMode,
};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The size of each read.
const READ_BYTES: usize = 32 << 10;

type Result<T> = std::result::Result<T, SharedError>;

const fn refused<T>(errno: i32) -> Result<T> {
    Err(SharedError::Refused(errno))
}

const fn is_directory(file: &Attributes) -> bool {
    file.kind() == libc::S_IFDIR
}

const fn identify(file: &Attributes) -> MountAnswer {
    match is_directory(file) {
        true => MountAnswer::Directory,
        false => MountAnswer::File(file.ino.0),
    }
}

fn name_bytes(name: usize) -> Vec<u8> {
    name.to_string().into_bytes()
}

/// What the programs of one machine have in common.
pub(super) struct SimulatedKernel {
    pub(super) mount: Arc<SharedMount>,
    /// The kernel locks a directory from the lookups for a change until its answer.
    directories: [tokio::sync::Mutex<()>; OBJECTS],
}

impl SimulatedKernel {
    pub(super) fn new(mount: Arc<SharedMount>) -> Self {
        Self {
            mount,
            directories: Default::default(),
        }
    }

    /// Creates the directories and the files of the workload.
    pub(super) async fn prepare(&self) -> Result<()> {
        let directories =
            (0..OBJECTS).map(|number| (directory_name(number), NewFile::Directory(0o755.into())));
        let file = NewFile::Node {
            mode: (libc::S_IFREG | 0o644).into(),
            rdev: 0,
        };
        let all: Vec<_> = directories
            .chain(file_names().map(|name| (name, file.clone())))
            .collect();
        for (name, file) in all {
            let place = (Ino::ROOT, name.as_bytes());
            self.mount.create(place, file, Caller::current()).await?;
        }
        // Other machines would otherwise see only a prefix of the first changes in them.
        self.mount.recall_all().await
    }

    /// Returns when the leader has decided on a lock and has carried out a change. The history shows neither.
    pub(super) async fn probe(&self) -> Result<()> {
        let mount = &self.mount;
        let path = object_name(MountOperation::Read(0));
        let ino = self.find(Ino::ROOT, path.as_bytes()).await?.ino;
        let handle = mount.open(ino, libc::O_RDONLY).await?;
        let tested = mount.test_lock(&handle, whole_file(ino, 0, 0, true)).await;
        mount.release(&handle).await;
        tested?;
        let change = AttributeChange {
            mode: Some(0o755),
            ..AttributeChange::default()
        };
        let changing = mount.setattr((Ino::ROOT, change), Caller::current(), None);
        changing.await.map(drop)
    }

    async fn find(&self, parent: Ino, name: &[u8]) -> Result<Attributes> {
        let found = self.mount.lookup(parent, name).await?;
        found.map_or(refused(libc::ENOENT), Ok)
    }

    async fn check_missing(&self, parent: Ino, name: &[u8]) -> Result<()> {
        let found = self.mount.lookup(parent, name).await?;
        found.map_or(Ok(()), |_| refused(libc::EEXIST))
    }

    async fn change(&self, change: Change) -> Result<MountAnswer> {
        self.mount.change(change, Caller::current(), None).await?;
        Ok(MountAnswer::Done)
    }

    /// Closes a file. As in the kernel, the program does not wait for the release.
    pub(super) async fn close(&self, handle: FileHandle) -> Result<()> {
        // The locks of the workload belong to open files, so the process has none.
        let closed = self.mount.close(&handle, u64::MAX).await;
        let mount = Arc::clone(&self.mount);
        tokio::spawn(async move { mount.release(&handle).await });
        closed
    }

    pub(super) async fn read_all(&self, handle: &FileHandle) -> Result<Vec<u8>> {
        let mut contents = Vec::new();
        loop {
            let offset = contents.len() as u64;
            let part = self.mount.read(handle, offset, READ_BYTES).await?;
            if part.is_empty() {
                return Ok(contents);
            }
            contents.extend(part);
        }
    }

    async fn write(&self, handle: &FileHandle, offset: Option<u64>, data: &[u8]) -> Result<()> {
        let mode = WriteMode {
            offset,
            clear_privileges: false,
            is_synchronous: false,
        };
        self.mount.write(handle, mode, data).await
    }

    async fn read_file(&self, ino: Ino, encode: fn(u64) -> Vec<u8>) -> Result<MountAnswer> {
        let handle = self.mount.open(ino, libc::O_RDONLY).await?;
        let contents = self.read_all(&handle).await;
        self.close(handle).await?;
        Ok(parse_records(&contents?, encode))
    }

    pub(super) async fn write_file(
        &self,
        ino: Ino,
        offset: Option<u64>,
        data: &[u8],
    ) -> Result<MountAnswer> {
        let handle = self.mount.open(ino, libc::O_WRONLY).await?;
        let written = self.write(&handle, offset, data).await;
        written.and(self.close(handle).await)?;
        Ok(MountAnswer::Done)
    }

    async fn call_on_names(
        &self,
        (directory, parent): (usize, Ino),
        call: NameCall,
    ) -> Result<MountAnswer> {
        let _changing = match call {
            NameCall::Lookup(_) | NameCall::Resolve(_) => None,
            _ => Some(self.directories[directory].lock().await),
        };
        let caller = Caller::current();
        match call {
            NameCall::Lookup(name) | NameCall::Resolve(name) => {
                Ok(identify(&self.find(parent, &name_bytes(name)).await?))
            }
            NameCall::Create(name) => {
                let name = name_bytes(name);
                self.check_missing(parent, &name).await?;
                let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL;
                let creating = self
                    .mount
                    .create_open((parent, &name), 0o644.into(), flags, caller);
                let (file, handle) = creating.await?;
                self.close(handle).await?;
                Ok(identify(&file))
            }
            NameCall::Mkdir(name) => {
                let name = name_bytes(name);
                self.check_missing(parent, &name).await?;
                let file = NewFile::Directory(0o755.into());
                self.mount.create((parent, &name), file, caller).await?;
                Ok(MountAnswer::Done)
            }
            NameCall::Link { inode, to, .. } => {
                let name = name_bytes(to);
                self.check_missing(parent, &name).await?;
                match self.mount.link(Ino(inode), (parent, &name), caller).await {
                    // The inode is gone. For a path, the kernel would look the name up again.
                    Err(error) if error.errno() == libc::ESTALE => refused(libc::ENOENT),
                    linked => linked.map(|_| MountAnswer::Done),
                }
            }
            NameCall::Rmdir(name) => {
                let name = name_bytes(name);
                match is_directory(&self.find(parent, &name).await?) {
                    true => self.change(Change::Rmdir { parent, name }).await,
                    false => refused(libc::ENOTDIR),
                }
            }
            NameCall::Unlink(name) => {
                let name = name_bytes(name);
                match is_directory(&self.find(parent, &name).await?) {
                    true => refused(libc::EISDIR),
                    false => self.change(Change::Unlink { parent, name }).await,
                }
            }
            NameCall::Rename { from, to, replace } => {
                self.rename(parent, name_bytes(from), name_bytes(to), replace)
                    .await
            }
        }
    }

    async fn rename(
        &self,
        parent: Ino,
        from: Vec<u8>,
        to: Vec<u8>,
        replace: bool,
    ) -> Result<MountAnswer> {
        let source = self.find(parent, &from).await?;
        if let Some(target) = self.mount.lookup(parent, &to).await? {
            match (is_directory(&source), is_directory(&target)) {
                _ if !replace => return refused(libc::EEXIST),
                _ if source.ino == target.ino => return Ok(MountAnswer::Done),
                (true, false) => return refused(libc::ENOTDIR),
                (false, true) => return refused(libc::EISDIR),
                _ => {}
            }
        }
        let mode = match replace {
            true => RenameMode::Replace,
            false => RenameMode::NoReplace,
        };
        self.change(Change::Rename {
            from: (parent, from),
            to: (parent, to),
            mode,
            whiteout: false,
        })
        .await
    }
}

/// The file with number 0 is locked with `flock`, and others with OFD locks.
const fn whole_file(ino: Ino, file: usize, owner: u64, exclusive: bool) -> FileLock {
    FileLock {
        ino,
        family: match file {
            0 => LockFamily::Flock,
            _ => LockFamily::Fcntl,
        },
        owner,
        start: 0,
        end: u64::MAX,
        exclusive,
        pid: 1,
    }
}

/// The open files of one program.
pub(super) struct SimulatedProgram {
    kernel: Arc<SimulatedKernel>,
    /// Each open file has its own owner of locks.
    last_owner: u64,
    locked: Option<(FileHandle, FileLock)>,
}

impl SimulatedProgram {
    pub(super) fn new(kernel: Arc<SimulatedKernel>, number: usize) -> Self {
        Self {
            kernel,
            last_owner: (number as u64) << 32,
            locked: None,
        }
    }

    pub(super) async fn perform(&mut self, operation: MountOperation) -> MountAnswer {
        let mut result = self.try_to_perform(operation).await;
        // The kernel repeats a call with a path once after ESTALE.
        if matches!(&result, Err(error) if error.errno() == libc::ESTALE) {
            result = self.try_to_perform(operation).await;
        }
        result.unwrap_or_else(|error| MountAnswer::Error(error.errno()))
    }

    async fn try_to_perform(&mut self, operation: MountOperation) -> Result<MountAnswer> {
        let kernel = Arc::clone(&self.kernel);
        let path = object_name(operation);
        let ino = match (operation, &self.locked) {
            (MountOperation::Unlock { .. }, Some((handle, _))) => handle.ino(),
            _ => kernel.find(Ino::ROOT, path.as_bytes()).await?.ino,
        };
        match operation {
            MountOperation::Name(directory, call) => {
                kernel.call_on_names((directory, ino), call).await
            }
            MountOperation::ReadLog(_) => kernel.read_file(ino, log_record).await,
            MountOperation::Read(_) => kernel.read_file(ino, fixed_record).await,
            MountOperation::Append(_, record) => {
                kernel.write_file(ino, None, &log_record(record)).await
            }
            MountOperation::Write(_, record) => {
                kernel.write_file(ino, Some(0), &fixed_record(record)).await
            }
            MountOperation::Lock {
                file,
                exclusive,
                wait,
            } => {
                self.last_owner += 1;
                self.lock(whole_file(ino, file, self.last_owner, exclusive), wait)
                    .await
            }
            MountOperation::Unlock { write, .. } => self.unlock(write).await,
        }
    }

    async fn lock(&mut self, lock: FileLock, wait: bool) -> Result<MountAnswer> {
        let kernel = &self.kernel;
        let handle = kernel.mount.open(lock.ino, libc::O_RDWR).await?;
        let reading = async {
            let interrupted = CancellationToken::new();
            kernel.mount.lock(&handle, lock, wait, &interrupted).await?;
            kernel.read_all(&handle).await
        };
        let contents = reading.await;
        match contents {
            Ok(_) => self.locked = Some((handle, lock)),
            Err(_) => drop(kernel.close(handle).await),
        }
        Ok(parse_records(&contents?, fixed_record))
    }

    async fn unlock(&mut self, write: Option<u64>) -> Result<MountAnswer> {
        let kernel = &self.kernel;
        let Some((handle, lock)) = self.locked.take() else {
            return refused(libc::EBADF);
        };
        let unlocking = async {
            if let Some(record) = write {
                kernel
                    .write(&handle, Some(0), &fixed_record(record))
                    .await?;
            }
            kernel.mount.unlock(&handle, lock).await
        };
        let unlocked = unlocking.await;
        unlocked.and(kernel.close(handle).await)?;
        Ok(MountAnswer::Done)
    }
}
