//! Notes that a damaged file was repaired, so that the owner learns of a failing disk.
//!
//! Any process may repair a file, also a command that ends a moment later. So the note is a file, `last-repair`, in the
//! directory of the repaired file. Every process that uses the directory afterwards finds the note, and reports it.

use crate::atomic_file;
use crate::media::Media;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The name of the note.
pub const NOTE_FILE: &str = "last-repair";
/// A repair is reported for this long.
const REPORTED_FOR: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The notes that this process has seen: the time of the repair in seconds since the epoch, and the repaired file.
static SEEN: Mutex<BTreeMap<PathBuf, (u64, PathBuf)>> = Mutex::new(BTreeMap::new());

pub(crate) fn now_s() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

/// Whether a note with this time is still reported.
pub(crate) fn is_recent(time_s: u64) -> bool {
    now_s().abs_diff(time_s) < REPORTED_FOR.as_secs()
}

/// Returns the time and the text of a note.
pub(crate) fn read_note(note: &Path) -> Option<(u64, String)> {
    note.symlink_metadata().ok().filter(Metadata::is_file)?;
    let line = std::fs::read_to_string(note).ok()?;
    let (time_s, text) = line.trim_end().split_once(' ')?;
    Some((time_s.parse().ok()?, text.to_owned()))
}

/// Logs and notes that a file was damaged. `remedy` says what was done about it.
pub fn note(media: &dyn Media, file: &Path, remedy: &str) {
    tracing::error!(
        path = %file.display(),
        "a file was damaged on its disk, and {remedy}; check that disk with `dmesg` and `smartctl -a`"
    );
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let note = file.with_file_name(NOTE_FILE);
    let time_s = now_s();
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    match atomic_file::replace_on(media, &note, format!("{time_s} {name}\n").as_bytes()) {
        // Root may have repaired the file of a service.
        Ok(()) => drop(atomic_file::give_to_directory_owner(&note)),
        Err(error) => {
            tracing::warn!(%error, "cannot note the repair, so the status does not show it")
        }
    }
    SEEN.lock().insert(note, (time_s, file));
}

/// Makes this process report the last repair in a directory.
pub fn look_in(dir: &Path) {
    let Ok(note) = std::path::absolute(dir.join(NOTE_FILE)) else {
        return;
    };
    if let Some((time_s, name)) = read_note(&note) {
        let file = note.with_file_name(name);
        SEEN.lock().insert(note, (time_s, file));
    }
}

/// Returns the file that was repaired last, unless that was long ago or the owner has deleted the note.
pub fn newest() -> Option<PathBuf> {
    let mut seen = SEEN.lock();
    seen.retain(|note, (time_s, _)| is_recent(*time_s) && note.exists());
    seen.values().max().map(|(_, file)| file.clone())
}
