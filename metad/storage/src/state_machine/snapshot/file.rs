//! An open snapshot file that openraft reads and writes as an async stream.

use super::{INCOMING, UNFINISHED, create};
use crate::environment::{self, BlockingPool, Environment};
use crate::state_machine::{PreparedState, StateMachineError};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_disk::media::{MediaFile, OpenMode};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};

/// Most bytes that openraft reads or writes at once.
const PIECE_BYTES: usize = 2 << 20;

/// An open snapshot file, as openraft streams it. Disk access runs in the blocking pool.
pub struct SnapshotFile {
    path: PathBuf,
    file: Arc<dyn MediaFile>,
    work: Arc<dyn BlockingPool>,
    position: u64,
    /// The state that was already built from it.
    prepared: Option<PreparedState>,
    /// The read or write in progress. It has a lock only because openraft requires the file to be `Sync`.
    busy: Mutex<Option<BoxFuture<'static, io::Result<Vec<u8>>>>>,
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SnapshotFile({})", self.path.display())
    }
}

impl SnapshotFile {
    fn new(env: &Environment, path: &Path, file: Box<dyn MediaFile>) -> Self {
        Self {
            path: path.to_owned(),
            file: file.into(),
            work: Arc::clone(&env.work),
            position: 0,
            prepared: None,
            busy: Mutex::default(),
        }
    }

    /// Opens a complete snapshot for reading.
    pub fn open(env: &Environment, path: &Path) -> Result<Self, StateMachineError> {
        let file = env.media.open(path, OpenMode::Read);
        let file = file.map_err(StateMachineError::io("open", path))?;
        Ok(Self::new(env, path, file))
    }

    /// Creates the file for a snapshot that is about to be received.
    pub fn create(env: &Environment, dir: &Path, number: u64) -> Result<Self, StateMachineError> {
        let path = dir
            .join("snapshot")
            .join(format!("{INCOMING}{number}.{UNFINISHED}"));
        let file = create(&*env.media, &path)?;
        Ok(Self::new(env, &path, file))
    }

    /// Opens a received snapshot from which a state was already built.
    pub fn prepared(
        env: &Environment,
        path: &Path,
        state: PreparedState,
    ) -> Result<Self, StateMachineError> {
        let mut file = Self::open(env, path)?;
        file.prepared = Some(state);
        Ok(file)
    }

    /// Takes the state that was already built from this snapshot, if there is one.
    pub fn take_prepared(&mut self) -> Option<PreparedState> {
        self.prepared.take()
    }

    /// Returns where the snapshot is stored.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Waits until everything written is durable. Returns the path.
    pub async fn finish(self) -> Result<PathBuf, StateMachineError> {
        let file = Arc::clone(&self.file);
        let synced = environment::run_blocking(&self.work, move || file.sync_data()).await;
        let synced = synced.unwrap_or_else(|lost| Err(io::Error::other(lost)));
        synced.map_err(StateMachineError::io("sync", &self.path))?;
        Ok(self.path)
    }

    /// Continues the read or write in progress, or starts `job`.
    fn poll_work(
        &mut self,
        cx: &mut Context<'_>,
        job: impl FnOnce(Arc<dyn MediaFile>, u64) -> JobOf,
    ) -> Poll<io::Result<Vec<u8>>> {
        let busy = self.busy.get_mut();
        let running = busy.get_or_insert_with(|| {
            let job = job(Arc::clone(&self.file), self.position);
            let work = Arc::clone(&self.work);
            Box::pin(async move {
                let done = environment::run_blocking(&work, job).await;
                done.unwrap_or_else(|lost| Err(io::Error::other(lost)))
            })
        });
        let ended = std::task::ready!(running.as_mut().poll(cx));
        *busy = None;
        Poll::Ready(ended)
    }
}

type JobOf = Box<dyn FnOnce() -> io::Result<Vec<u8>> + Send>;

impl AsyncRead for SnapshotFile {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let wanted = buf.remaining().min(PIECE_BYTES);
        let read = self.poll_work(cx, |file, position| {
            Box::new(move || {
                let mut bytes = vec![0; wanted];
                let read = file.read_at(&mut bytes, position)?;
                bytes.truncate(read);
                Ok(bytes)
            })
        });
        let mut bytes = std::task::ready!(read)?;
        // The buffer may be smaller than the one for which the read was started. The rest is read again.
        bytes.truncate(buf.remaining());
        self.position += bytes.len() as u64;
        buf.put_slice(&bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SnapshotFile {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.poll_work(cx, |file, position| {
            let bytes = buf[..buf.len().min(PIECE_BYTES)].to_vec();
            Box::new(move || {
                file.write_all_at(&bytes, position)?;
                Ok(bytes)
            })
        });
        let bytes = std::task::ready!(written)?;
        self.position += bytes.len() as u64;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // `poll_write` returns only when the bytes are in the file.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for SnapshotFile {
    fn start_seek(mut self: Pin<&mut Self>, position: io::SeekFrom) -> io::Result<()> {
        *self.busy.get_mut() = None;
        let (base, step) = match position {
            io::SeekFrom::Start(position) => (position, 0),
            io::SeekFrom::End(step) => (self.file.length()?, step),
            io::SeekFrom::Current(step) => (self.position, step),
        };
        let target = base.checked_add_signed(step);
        self.position = target.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}
