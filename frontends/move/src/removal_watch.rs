//! Stops a move at the first original that something still uses after its removal.
//!
//! In a container, nothing tells the move beforehand what others have mounted. But the kernel reports
//! `IN_DELETE_SELF` (inotify(7)) only when a removed file has lost its last user, which may be a mount or an overlay.
//! At that time the copy has all of the contents, so nothing is lost if the owner stops that user. Of a file
//! with hard links, Linux 6.1 considers only the users of the last name.

use super::copied::MovedName;
use super::kept::{Kept, require};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// A program that only looks at a file, as `ls -l` does, has let it go after this time.
const RELEASE_WAIT: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Checks that removed originals are gone.
pub(super) struct RemovalWatch {
    /// One file is watched at a time, so that no thread reads the event of another one.
    events: Mutex<OwnedFd>,
    survivor: OnceLock<MovedName>,
    /// Whether the kernel has one inode for all hard links of a file. Through FUSE, it may have one for each.
    pub(super) knows_links: bool,
}

impl RemovalWatch {
    pub(super) fn new(knows_links: bool) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Self {
            events: Mutex::new(events),
            survivor: OnceLock::new(),
            knows_links,
        })
    }

    /// Returns the file that was removed, and that something still uses.
    pub(super) fn survivor(&self) -> Option<&MovedName> {
        self.survivor.get()
    }

    /// Lets `remove` take this name and all other names of a file, unless there is a survivor already.
    pub(super) fn remove(
        &self,
        name: &MovedName,
        remove: impl FnOnce() -> Result<(), Kept>,
    ) -> Result<(), Kept> {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        require(self.survivor().is_none(), Kept::Stopped)?;
        let flags = WatchFlags::DELETE_SELF | WatchFlags::DONT_FOLLOW;
        let watch = inotify::add_watch(&*events, &name.from, flags)
            .map_err(|errno| Kept::UnknownUse(errno.into()))?;
        // The kernel ends the watch of a deleted file by itself.
        remove().inspect_err(|_| {
            inotify::remove_watch(&*events, watch).ok();
        })?;
        if !is_deleted_in_time(&events, watch) {
            self.survivor.get_or_init(|| name.clone());
        }
        Ok(())
    }
}

fn is_deleted_in_time(events: &OwnedFd, watch: i32) -> bool {
    let mut buffer = [MaybeUninit::uninit(); 512];
    let mut reader = inotify::Reader::new(events, &mut buffer);
    let began = Instant::now();
    loop {
        match reader.next() {
            Ok(event) if event.wd() == watch && event.events().contains(ReadFlags::DELETE_SELF) => {
                return true;
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(Errno::AGAIN) if began.elapsed() < RELEASE_WAIT => std::thread::sleep(LOOK_EVERY),
            Err(_) => return false,
        }
    }
}
