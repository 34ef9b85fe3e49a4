//! Remembers names that the writer has removed just after it pointed a path elsewhere. Pure: no I/O, no clock.
//!
//! A new version of a site is often published by replacing a symlink or exchanging a directory, and the old version is
//! deleted right away. The kernel of a follower still takes the old path for a moment, and would find the old directory
//! empty, although the file existed under its path all the time. So while the kernel may have the old path, lookups
//! also find the names that are removed. Telling the kernel about the new path would not help a lookup that has begun.

use crate::namespace::Ino;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Time allowed for a path lookup that began with a cached name to reach the end of its path.
const WALK_TIME: Duration = Duration::from_millis(300);
/// Maximum number of entries in each map of `Names`.
const ENTRIES_MAX: usize = 1 << 17;

#[derive(Debug, Default)]
struct Names {
    /// Directories and symlinks whose names the kernel may have cached, with the time until which it may use the cached
    /// name.
    shown: HashMap<Ino, Instant>,
    /// Until this time, the kernel may follow a cached path that now leads elsewhere.
    redirected_until: Option<Instant>,
    /// For each removed name: its inode, and the time until which lookups still find it.
    removed: HashMap<(Ino, Vec<u8>), (Ino, Instant)>,
}

/// Remembers removed names for as long as the kernel may reach them through an outdated path.
#[derive(Debug)]
pub(super) struct RemovedNames {
    name_ttl: Duration,
    names: Mutex<Names>,
}

impl RemovedNames {
    pub(super) fn new(name_ttl: Duration) -> Self {
        Self {
            name_ttl,
            names: Mutex::default(),
        }
    }

    /// Notes that the kernel may cache the name of this directory or symlink.
    pub(super) fn note_shown(&self, ino: Ino, now: Instant) {
        let shown = &mut self.names.lock().shown;
        if shown.len() < ENTRIES_MAX {
            shown.insert(ino, now + self.name_ttl + WALK_TIME);
        }
    }

    /// Notes that this inode loses its name. If the kernel may have cached that name, removed names are remembered for
    /// a while.
    pub(super) fn redirect(&self, ino: Ino, now: Instant) {
        let mut names = self.names.lock();
        if names.shown.get(&ino).is_some_and(|until| *until > now) {
            names.redirected_until = Some(now + self.name_ttl + WALK_TIME);
        }
    }

    /// Remembers a name that is being removed, but only if the kernel may currently follow an outdated path.
    pub(super) fn add(&self, parent: Ino, name: &[u8], ino: Ino, now: Instant) {
        let mut names = self.names.lock();
        if let Some(until) = names.redirected_until.filter(|until| *until > now)
            && names.removed.len() < ENTRIES_MAX
        {
            names.removed.insert((parent, name.to_vec()), (ino, until));
        }
    }

    pub(super) fn find(&self, parent: Ino, name: &[u8], now: Instant) -> Option<Ino> {
        let names = self.names.lock();
        let (ino, until) = names.removed.get(&(parent, name.to_vec()))?;
        (*until > now).then_some(*ino)
    }

    /// Frees the memory of entries whose time is over.
    pub(super) fn expire(&self, now: Instant) {
        let mut names = self.names.lock();
        names.shown.retain(|_, until| *until > now);
        names.removed.retain(|_, (_, until)| *until > now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_name_is_found_only_while_the_kernel_may_have_an_outdated_path() {
        let ttl = Duration::from_secs(1);
        let now = Instant::now();
        let names = RemovedNames::new(ttl);
        let link = Ino(2);
        let directory = Ino(3);
        let file = Ino(4);
        names.redirect(link, now);
        names.add(directory, b"a", file, now);
        assert_eq!(names.find(directory, b"a", now), None);

        names.note_shown(link, now);
        names.redirect(link, now);
        names.add(directory, b"b", file, now);
        assert_eq!(names.find(directory, b"b", now + ttl), Some(file));
        assert_eq!(names.find(directory, b"b", now + 2 * ttl), None);
    }
}
