//! Data directory of a 0-db. A marker file distinguishes it from other directories, and from incomplete copies.
//!
//! ```text
//! qsfs-zdb      marker: "... layout 1" once the data was served, "... layout 2" for an import that was not served yet
//! import.toml   source of the import, and whether the copy is complete
//! namespaces/   the namespaces
//! ```
//!
//! When a server opens a complete copy, it changes the marker to layout 1. After that, no import writes to the
//! directory, because it would delete what clients have stored since. Layout 2 also keeps older programs, which
//! do not know imports, from serving an incomplete copy.

use qsfs_disk::atomic_file::{self, FileMode};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const MARKER: &str = "qsfs-zdb";
/// Where [`atomic_file`] writes a new marker first.
const MARKER_TEMPORARY: &str = "qsfs-zdb.new";
const SERVED: &str = "Data of `qsfs zdb serve`, layout 1.\n";
const IMPORTED: &str = "Data of `qsfs zdb serve`, layout 2.\n";
/// The highest layout that this program supports.
const LAYOUT_MAX: u32 = 2;
const IMPORT: &str = "import.toml";
/// Where [`atomic_file`] writes a new `import.toml` first.
const IMPORT_TEMPORARY: &str = "import.toml.new";

/// Why a directory cannot be served, or cannot take an import.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// An import into the directory has not finished.
    #[error(
        "{data} is not a complete copy of {origin}: run `qsfs zdb import {origin} --data {data}` until it succeeds, \
         then serve the copy"
    )]
    Incomplete {
        /// The data directory.
        data: PathBuf,
        /// Address of the 0-db that is being copied.
        origin: String,
    },
    /// Clients may have stored data in the directory.
    #[error(
        "{0} belongs to a 0-db that has already been served, and an import would delete its data; give a new \
         directory with --data"
    )]
    Served(PathBuf),
    /// The directory holds an import from another 0-db.
    #[error(
        "{data} holds a copy of {found}: give that address, or a new directory for a copy of {wanted}"
    )]
    OtherSource {
        /// The data directory.
        data: PathBuf,
        /// Address of the earlier import.
        found: String,
        /// Address of the import that was refused.
        wanted: String,
    },
    /// The marker has a layout that this version does not know.
    #[error(
        "{0} was created by a newer version of qsfs; use that version, or give another directory with --data"
    )]
    NewerLayout(PathBuf),
    /// The directory has no marker and is not empty.
    #[error(
        "{data} is not the data directory of a 0-db: it contains {entry}; give an empty directory, or one created by \
         `qsfs zdb serve`, with --data"
    )]
    Foreign {
        /// The directory that was given.
        data: PathBuf,
        /// Name of the first entry that a 0-db would not have created.
        entry: PathBuf,
    },
    /// The marker belongs to an import, but `import.toml` is missing or damaged.
    #[error(
        "cannot read {}, which names the source of the copy in {data}; remove that directory and import again",
        data.join(IMPORT).display()
    )]
    ImportState {
        /// The data directory.
        data: PathBuf,
        /// The error of reading or parsing the file.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The disk returned an error.
    #[error("{step} {path}")]
    Io {
        /// What was being done, such as `writing`.
        step: &'static str,
        /// The file or directory that the step used.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

fn io_error(step: &'static str, path: &Path) -> impl Fn(std::io::Error) -> DataDirError {
    move |source| DataDirError::Io {
        step,
        path: path.to_owned(),
        source,
    }
}

/// Source and progress of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ImportState {
    source: String,
    complete: bool,
}

/// Directory with the namespaces.
pub fn namespaces(data: &Path) -> PathBuf {
    data.join("namespaces")
}

/// State of a directory according to its marker file.
enum Marker {
    Nothing,
    Served,
    Imported,
    /// The marker is damaged. That does not affect the data, because every datafile identifies itself.
    Damaged,
}

/// Prepares a directory for serving. An empty directory becomes a data directory, and a directory with other contents
/// is refused.
pub fn prepare(data: &Path) -> Result<(), DataDirError> {
    match read_marker(data)? {
        Marker::Served => Ok(()),
        Marker::Nothing => write_marker(data, SERVED),
        Marker::Damaged => {
            tracing::warn!(
                data = %data.display(),
                "the marker file of the data directory is damaged; writing it again"
            );
            write_marker(data, SERVED)
        }
        Marker::Imported => {
            let import = read_import(data)?;
            if !import.complete {
                return Err(DataDirError::Incomplete {
                    data: data.to_owned(),
                    origin: import.source,
                });
            }
            write_marker(data, SERVED)?;
            // The file is no longer needed.
            let _ = fs::remove_file(data.join(IMPORT));
            Ok(())
        }
    }
}

/// Prepares a directory for an import from `source`. The directory must be new, or hold an earlier import from the same
/// source that was not served yet.
pub fn begin_import(data: &Path, source: &str) -> Result<(), DataDirError> {
    match read_marker(data)? {
        Marker::Served | Marker::Damaged => Err(DataDirError::Served(data.to_owned())),
        Marker::Nothing => {
            write_import(data, source, false)?;
            write_marker(data, IMPORTED)
        }
        Marker::Imported => {
            let before = read_import(data)?;
            if before.source != source {
                return Err(DataDirError::OtherSource {
                    data: data.to_owned(),
                    found: before.source,
                    wanted: source.to_owned(),
                });
            }
            write_import(data, source, false)
        }
    }
}

/// Marks the copy as complete, so that it can be served.
pub fn end_import(data: &Path, source: &str) -> Result<(), DataDirError> {
    write_import(data, source, true)
}

fn read_marker(data: &Path) -> Result<Marker, DataDirError> {
    fs::create_dir_all(data).map_err(io_error("creating the data directory", data))?;
    let marker = data.join(MARKER);
    match fs::read(&marker) {
        Ok(text) if text == SERVED.as_bytes() => return Ok(Marker::Served),
        Ok(text) if text == IMPORTED.as_bytes() => return Ok(Marker::Imported),
        Ok(text) if is_newer_layout(&text) => {
            return Err(DataDirError::NewerLayout(data.to_owned()));
        }
        Ok(_) if data.join(IMPORT).exists() => return Ok(Marker::Imported),
        Ok(_) => return Ok(Marker::Damaged),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(io_error("reading", &marker)(error)),
    }
    let unreadable = io_error("reading the data directory", data);
    for entry in fs::read_dir(data).map_err(&unreadable)? {
        let name = entry.map_err(&unreadable)?.file_name();
        // Ignore what filesystems create themselves, and the remains of an interrupted start.
        let is_ours = [MARKER_TEMPORARY, IMPORT, IMPORT_TEMPORARY]
            .iter()
            .any(|ours| name == *ours);
        if name != "lost+found" && !is_ours {
            return Err(DataDirError::Foreign {
                data: data.to_owned(),
                entry: name.into(),
            });
        }
    }
    Ok(Marker::Nothing)
}

/// Whether this is an intact marker with a higher layout number, written by a newer program.
fn is_newer_layout(text: &[u8]) -> bool {
    let number = std::str::from_utf8(text).ok().and_then(|text| {
        let (before, after) = SERVED.split_once('1')?;
        text.strip_prefix(before)?.strip_suffix(after)
    });
    number.is_some_and(|number| {
        let number = number.parse::<u32>();
        number.is_ok_and(|number| number > LAYOUT_MAX)
    })
}

fn read_import(data: &Path) -> Result<ImportState, DataDirError> {
    let path = data.join(IMPORT);
    let read = || Ok(toml::from_str(&fs::read_to_string(&path)?)?);
    read().map_err(|source| DataDirError::ImportState {
        data: data.to_owned(),
        source,
    })
}

fn write_import(data: &Path, source: &str, complete: bool) -> Result<(), DataDirError> {
    let import = ImportState {
        source: source.to_owned(),
        complete,
    };
    let text = toml::to_string(&import).expect("a string and a flag always encode");
    replace(&data.join(IMPORT), &text)
}

fn write_marker(data: &Path, text: &str) -> Result<(), DataDirError> {
    replace(&data.join(MARKER), text)
}

fn replace(path: &Path, text: &str) -> Result<(), DataDirError> {
    atomic_file::replace(path, text.as_bytes(), FileMode::Umask)
        .map_err(|error| io_error("writing", path)(error.source))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn only_a_later_layout_is_refused() {
        assert!(is_newer_layout(b"Data of `qsfs zdb serve`, layout 3.\n"));
        for other in [
            SERVED.as_bytes(),
            IMPORTED.as_bytes(),
            b"Data of `qsfs zdb serve`, layout q.\n",
            b"Data of `qsgs zdb serve`, layout 1.\n",
            b"",
            &[0; 36],
        ] {
            assert!(!is_newer_layout(other));
        }
    }

    #[test]
    fn incomplete_copies_are_not_served_and_served_ones_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        begin_import(&data, "a:1").unwrap();
        let refused = prepare(&data).unwrap_err().to_string();
        assert!(refused.contains("qsfs zdb import a:1"), "{refused}");
        assert!(begin_import(&data, "b:1").is_err());
        fs::write(data.join(MARKER), "rot").unwrap();
        assert!(prepare(&data).is_err());
        begin_import(&data, "a:1").unwrap();
        end_import(&data, "a:1").unwrap();
        // Changes at the source can be copied again, as long as the copy was not served.
        begin_import(&data, "a:1").unwrap();
        assert!(prepare(&data).is_err());
        end_import(&data, "a:1").unwrap();
        prepare(&data).unwrap();
        prepare(&data).unwrap();
        assert!(begin_import(&data, "a:1").is_err());
    }
}
