//! Saves the progress of a backend's scrub and its known orphans, in two small files in the agent's data directory.
//!
//! ```text
//! scrub-7.toml     the cursor
//! orphans-7        one line per orphan: volume datafile salt shard first-seen-ms
//! ```
//!
//! Both are replaced atomically. When a file is lost, the scrub starts over, or the grace period of the orphans does. A
//! file that cannot be read is therefore only logged and ignored.

use crate::jobs::ShardKey;
use crate::scrub::ScrubCursor;
use crate::scrub::orphans::Orphans;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_zstor::id::{BackendId, DatafileId};
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

/// Why one of the two files cannot be used.
#[derive(Debug, thiserror::Error)]
enum StateFileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Cursor(#[from] toml::de::Error),
    #[error("{0:?} is not an orphan")]
    NotAnOrphan(String),
}

/// Paths of the two files.
#[derive(Debug, Clone)]
pub(crate) struct ScrubStateFile {
    cursor: PathBuf,
    orphans: PathBuf,
}

impl ScrubStateFile {
    /// The files of a backend in the agent's data directory.
    pub(crate) fn new(data: &Path, backend: BackendId) -> Self {
        Self {
            cursor: data.join(format!("scrub-{backend}.toml")),
            orphans: data.join(format!("orphans-{backend}")),
        }
    }

    /// Reads both files. A file that is missing or unreadable gives the default.
    pub(crate) fn load(&self) -> (ScrubCursor, Orphans) {
        let cursor = read(&self.cursor).and_then(|text| match text.as_str() {
            "" => Ok(ScrubCursor::default()),
            text => Ok(toml::from_str(text)?),
        });
        let orphans = read(&self.orphans).and_then(|text| parse(&text));
        (
            or_default(&self.cursor, cursor),
            or_default(&self.orphans, orphans),
        )
    }

    /// Saves the cursor.
    pub(crate) fn save_cursor(&self, cursor: &ScrubCursor) {
        let text = toml::to_string(cursor).expect("a cursor is a plain table");
        save(&self.cursor, &text);
    }

    /// Saves the known orphans.
    pub(crate) fn save_orphans(&self, orphans: &Orphans) {
        let mut text = String::new();
        for (key, seen_ms) in orphans.entries() {
            let ShardKey {
                volume,
                datafile,
                salt,
                shard,
            } = key;
            writeln!(text, "{volume} {datafile} {salt} {shard} {seen_ms}")
                .expect("strings take everything");
        }
        save(&self.orphans, &text);
    }
}

fn read(path: &Path) -> Result<String, StateFileError> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        other => Ok(other?),
    }
}

fn or_default<T: Default>(path: &Path, read: Result<T, StateFileError>) -> T {
    read.unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "cannot read the saved state of a scrub; it starts over");
        T::default()
    })
}

fn save(path: &Path, text: &str) {
    if let Err(error) = atomic_file::replace(path, text.as_bytes(), FileMode::Private) {
        tracing::warn!(
            path = %path.display(),
            error = %error.source,
            "cannot save the state of a scrub; after a restart it continues at an earlier point"
        );
    }
}

fn parse(text: &str) -> Result<Orphans, StateFileError> {
    let entries: Result<Vec<(ShardKey, u64)>, StateFileError> =
        text.lines().map(parse_line).collect();
    Ok(Orphans::new(entries?))
}

fn parse_line(line: &str) -> Result<(ShardKey, u64), StateFileError> {
    let bad = || StateFileError::NotAnOrphan(line.to_owned());
    let fields: Vec<&str> = line.split(' ').collect();
    let [volume, datafile, salt, shard, seen_ms] = fields[..] else {
        return Err(bad());
    };
    let key = ShardKey {
        volume: volume.parse().map_err(|_| bad())?,
        datafile: DatafileId(datafile.parse().map_err(|_| bad())?),
        salt: salt.parse().map_err(|_| bad())?,
        shard: shard.parse().map_err(|_| bad())?,
    };
    Ok((key, seen_ms.parse().map_err(|_| bad())?))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::scrub::orphans::ShardClaim;
    use crate::testing::record;

    #[test]
    fn saved_state_round_trips_and_damaged_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = ScrubStateFile::new(dir.path(), BackendId(7));
        assert_eq!(file.load(), (ScrubCursor::default(), Orphans::default()));
        let cursor = ScrubCursor {
            touring: true,
            volume: Some(record(3, 4).volume),
            datafile: DatafileId(3),
            bytes: 9,
            ..ScrubCursor::default()
        };
        let mut orphans = Orphans::default();
        orphans.judge(
            ShardKey::of(&record(1, 4), 2),
            5,
            ShardClaim::Released,
            6,
            7,
        );
        file.save_cursor(&cursor);
        file.save_orphans(&orphans);
        assert_eq!(file.load(), (cursor, orphans));
        std::fs::write(dir.path().join("scrub-7.toml"), "touring = 3").unwrap();
        std::fs::write(dir.path().join("orphans-7"), "x y").unwrap();
        assert_eq!(file.load(), (ScrubCursor::default(), Orphans::default()));
    }
}
