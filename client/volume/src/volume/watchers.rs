//! Answers `qsfs watch` from the feed of the namespace.

use super::control_handler::failed;
use crate::control::server::Refusal;
use crate::control::watch::{WatchedChange, WatchedPath, WatchedPaths};
use crate::pins::resolve;
use crate::session::{FOLLOWER_CACHE_MAX, Session};
use parking_lot::Mutex;
use qsfs_fs::internal::{FeedPosition, KnownPaths, PathEvent};
use qsfs_fs::namespace::Ino;
use qsfs_proto::ErrorKind;
use qsfs_zstor::random::os_random;
use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until};

/// Time between two looks for new operations.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A request is answered after this time even without changes, so that a client that has gone frees its connection.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The number of directories for which paths are remembered.
const DIRECTORIES_MAX: usize = 16;
/// Finding paths is followed by a pause that is this many times as long, because it may walk a large directory.
const PAUSE_FACTOR: u32 = 3;
/// More changes are answered with "scan again", because they might not fit into one answer.
const ANSWER_BYTES_MAX: usize = crate::control::LINE_BYTES_MAX / 8;

/// What is known for one directory, and the end of the pause after its last answer.
type Watched = Arc<tokio::sync::Mutex<(KnownPaths, Option<Instant>)>>;

#[derive(Default)]
pub(super) struct Watchers(Mutex<HashMap<Ino, Watched>>);

/// Returns the present position for the directory at this path.
fn position_of(session: &Session, path: &Path) -> Result<(Ino, FeedPosition), Refusal> {
    let filesystem = &session.filesystem;
    let found = block_in_place(|| resolve(filesystem, path)).ok().flatten();
    let directory = found
        .filter(|file| file.kind() == libc::S_IFDIR)
        .ok_or_else(|| {
            let why = format!("no such directory in the volume: /{}", path.display());
            Refusal::new("NOT_FOUND", ErrorKind::NotFound, why)
        })?;
    let position = block_in_place(|| {
        filesystem
            .namespace()
            .feed_position(directory.ino, os_random())
    });
    Ok((directory.ino, position))
}

impl Watchers {
    fn of(&self, directory: Ino) -> Watched {
        let mut all = self.0.lock();
        if all.len() >= DIRECTORIES_MAX && !all.contains_key(&directory) {
            all.retain(|_, watched| Arc::strong_count(watched) > 1);
        }
        Arc::clone(all.entry(directory).or_default())
    }

    /// Waits for changes below a directory since a position.
    pub(super) async fn next(
        &self,
        session: &Session,
        path: &Path,
        since: Option<String>,
        waits: bool,
    ) -> Result<WatchedPaths, Refusal> {
        let since = since.map(|text| text.parse::<FeedPosition>()).transpose();
        let since = since.map_err(|error| Refusal::new("FAILED", ErrorKind::Usage, error))?;
        let (directory, first) = position_of(session, path)?;
        let (namespace, watched) = (session.filesystem.namespace(), self.of(directory));
        let deadline = Instant::now() + WAIT_MAX;
        while waits
            && since == Some(first)
            && namespace.applied_sequence() == first.sequence()
            && Instant::now() < deadline
        {
            sleep(LOOK_EVERY).await;
        }
        let (known, paused_until) = &mut *watched.lock().await;
        sleep_until(paused_until.unwrap_or_else(Instant::now)).await;
        let (_, position) = position_of(session, path)?;
        let begun = Instant::now();
        let page =
            block_in_place(|| namespace.read_feed((since.unwrap_or(position), position), known));
        *paused_until = Some(Instant::now() + (begun.elapsed() * PAUSE_FACTOR).max(LOOK_EVERY));
        let bytes = |changes: &Vec<(_, Vec<u8>)>| {
            changes
                .iter()
                .map(|(_, path)| path.len() + 8)
                .sum::<usize>()
        };
        let changes = page
            .map_err(failed)?
            .filter(|changes| bytes(changes) <= ANSWER_BYTES_MAX);
        // A program that looks at a path must not get what the kernel has cached from before the change.
        if !session.filesystem.is_exclusive()
            && changes.as_ref().is_none_or(|changes| !changes.is_empty())
        {
            sleep(FOLLOWER_CACHE_MAX).await;
        }
        let describe = |(event, path)| WatchedPath {
            change: match event {
                PathEvent::Created => WatchedChange::Created,
                PathEvent::Modified => WatchedChange::Modified,
                PathEvent::Removed => WatchedChange::Removed,
            },
            path: OsString::from_vec(path).into(),
        };
        Ok(WatchedPaths {
            position: position.to_string(),
            scan_again: changes.is_none(),
            changes: changes.into_iter().flatten().map(describe).collect(),
        })
    }
}
