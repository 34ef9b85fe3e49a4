//! Notes that bytes have changed in memory, so that the owner learns of a failing module.
//!
//! A process may stop because of such an error. So the note is also a file, `last-memory-error`, in the directory of
//! the process. The next process that uses the directory reports it.

use crate::atomic_file;
use crate::media::DiskMedia;
use crate::repair_notes::{is_recent, now_s, read_note};
use parking_lot::Mutex;
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// The name of the note.
pub const NOTE_FILE: &str = "last-memory-error";

struct Notes {
    path: Option<PathBuf>,
    /// The time in seconds since the epoch, and what was damaged.
    newest: Option<(u64, String)>,
    /// Whether the file has the newest error. If it is gone then, the owner has deleted it.
    is_stored: bool,
}

static NOTES: Mutex<Notes> = Mutex::new(Notes {
    path: None,
    newest: None,
    is_stored: false,
});

/// Keeps the note of this process in a directory, and reports the note that is there.
pub fn keep_in(dir: &Path) {
    let Ok(path) = std::path::absolute(dir.join(NOTE_FILE)) else {
        return;
    };
    let mut notes = NOTES.lock();
    let found = read_note(&path);
    notes.is_stored = found.is_some() && found >= notes.newest;
    notes.newest = notes.newest.take().max(found);
    notes.path = Some(path);
}

/// Logs and notes an error that a check has caught. `what` is a clause in the past tense.
pub fn note(what: &dyn Display) {
    tracing::error!("{what}; the memory of this machine may be faulty, so test it");
    let mut notes = NOTES.lock();
    let time_s = now_s();
    // A damaged table fails at every use, and must not cost a write each time.
    let newest = notes.newest.as_ref().filter(|_| notes.is_stored);
    let what = what.to_string();
    if newest.is_some_and(|(noted_s, noted)| time_s.abs_diff(*noted_s) < 60 && *noted == what) {
        return;
    }
    let line = format!("{time_s} {what}\n");
    let store = |path: &PathBuf| atomic_file::replace_on(&DiskMedia, path, line.as_bytes()).is_ok();
    notes.is_stored = notes.path.as_ref().is_some_and(store);
    notes.newest = Some((time_s, what));
}

/// Returns the last error, unless that was long ago or the owner has deleted the note.
pub fn newest() -> Option<String> {
    let mut notes = NOTES.lock();
    let (time_s, _) = notes.newest.as_ref()?;
    let is_deleted = notes.is_stored && !notes.path.as_ref().is_some_and(|path| path.exists());
    if is_deleted || !is_recent(*time_s) {
        notes.newest = None;
    }
    notes.newest.as_ref().map(|(_, what)| what.clone())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_error_is_reported_after_a_restart_until_its_note_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        keep_in(dir.path());
        assert_eq!(newest(), None);
        note(&"a row changed");
        NOTES.lock().newest = None;
        keep_in(dir.path());
        assert_eq!(newest().as_deref(), Some("a row changed"));
        std::fs::remove_file(dir.path().join(NOTE_FILE)).unwrap();
        assert_eq!(newest(), None);
    }
}
