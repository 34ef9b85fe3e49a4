//! Helpers that begin, use and kill sessions on a [`FakeCluster`].

use super::{Backup, FakeCluster};
use crate::control::Synced;
use crate::session::{Session, SessionParts, SyncError};
use crate::state::ClientFile;
use crate::store::layout::StateDir;
use qsfs_disk::media::DiskMedia;
use qsfs_fs::filesystem::{Caller, FsError};
use qsfs_fs::namespace::Ino;
pub use qsfs_wait::until;
use qsfs_zstor::id::{ClientId, ClusterId};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Returns the input of a writer with this state directory.
pub fn parts(cluster: &FakeCluster, dir: &Path, client: u8) -> SessionParts {
    let volume = cluster.volume_now();
    let dir = StateDir::new(dir);
    std::fs::create_dir_all(dir.root()).unwrap();
    let client = ClientId::from_bytes([client; 16]);
    let fresh = || {
        ClientFile::new(
            client,
            ClusterId::from_bytes([1; 16]),
            volume.id,
            &volume.name,
        )
    };
    let client_file = ClientFile::load(&dir).unwrap().unwrap_or_else(fresh);
    SessionParts {
        cluster: Arc::new(cluster.clone()),
        connector: Arc::new(cluster.clone()),
        key: FakeCluster::key(),
        dir,
        media: Arc::new(DiskMedia),
        client,
        client_file,
        takeover: false,
        read_only: false,
        cache_limit_bytes: None,
        founder: Caller::current(),
        snapshot: None,
        hide_snapshots: false,
        volume,
    }
}

/// Begins a session as the writer.
pub async fn begin(cluster: &FakeCluster, dir: &Path) -> Session {
    Session::begin(parts(cluster, dir, 1)).await.unwrap()
}

/// Ends a session like `kill -9`. Returns when no task uses the state directory any more.
pub async fn kill(session: Session) {
    let store = Arc::downgrade(session.local());
    drop(session);
    until("all tasks of the session have ended", async || {
        store.strong_count() == 0
    })
    .await;
}

/// Returns a deadline that only a hanging test reaches.
pub fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Returns bytes that depend only on the seed.
pub fn contents(seed: u64, bytes: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut out = Vec::with_capacity(bytes + 8);
    while out.len() < bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        // Half noise, half compressible.
        out.extend_from_slice(&state.to_le_bytes()[..4]);
        out.extend_from_slice(&[7; 4]);
    }
    out.truncate(bytes);
    out
}

/// Writes a file in the root directory, and creates it if necessary.
pub fn write(session: &Session, name: &str, data: &[u8]) -> Ino {
    let filesystem = &session.filesystem;
    let known = filesystem.lookup(Ino::ROOT, name.as_bytes()).unwrap();
    let ino = known.map_or_else(
        || {
            filesystem
                .mknod(
                    Ino::ROOT,
                    name.as_bytes(),
                    libc::S_IFREG | 0o644,
                    0,
                    Caller::current(),
                )
                .unwrap()
                .ino
        },
        |known| known.ino,
    );
    for (at, part) in (0_u64..).zip(data.chunks(1 << 17)) {
        filesystem
            .write(ino, at << 17, part, false, Caller::current())
            .unwrap();
    }
    ino
}

/// Reads a whole file in the root directory.
pub async fn read(session: &Session, name: &str) -> Result<Vec<u8>, FsError> {
    let filesystem = &session.filesystem;
    let found = filesystem
        .lookup(Ino::ROOT, name.as_bytes())?
        .ok_or(FsError::NotFound)?;
    let mut all = Vec::new();
    while (all.len() as u64) < found.size {
        let mut buffer = vec![0; 1 << 17];
        let read = filesystem.read(found.ino, all.len() as u64, &mut buffer)?;
        let whole = filesystem.complete(buffer, read.missing).await?;
        all.extend_from_slice(&whole[..read.bytes]);
    }
    Ok(all)
}

/// Pushes and commits everything.
pub async fn sync(session: &Session) -> Result<Synced, SyncError> {
    session.sync(soon(), false, &|_| {}).await
}

/// Returns a session and a backup of metad. The backup has the file `old` and lacks the file `new`.
pub async fn with_backup(cluster: &FakeCluster, dir: &Path) -> (Session, Backup) {
    let session = begin(cluster, dir).await;
    write(&session, "old", &contents(1, 4_000_000));
    sync(&session).await.unwrap();
    let backup = cluster.back_up();
    write(&session, "new", &contents(2, 4_000_000));
    sync(&session).await.unwrap();
    (session, backup)
}

/// Checks that each file has the 4 MB of [`contents`] for its seed.
pub async fn check_files(session: &Session, files: &[(&str, u64)]) {
    for (name, seed) in files {
        let data = read(session, name).await.unwrap();
        assert!(data == contents(*seed, 4_000_000), "{name}");
    }
}
