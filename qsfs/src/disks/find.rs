//! Finds the directories of backends. A user may give such a directory, or the place where its disk is mounted.

use anyhow::{Context as _, bail};
use qsfs_agent::internal::{BackendMarker, MARKER_FILE, PIECES_DIR, TAILS_DIR};
use qsfs_proto::api::Backend;
use qsfs_recovery::internal::{BackendFiles, DiskError};
use qsfs_zdb::internal::ReadOnlyNamespace;
use std::collections::VecDeque;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// How far below a given directory backends are looked for.
const DEPTH_MAX: usize = 4;
/// The search ends after so many directories, because a disk may also hold millions of other files.
const DIRECTORIES_MAX: usize = 10_000;

/// The directory of a hosted backend, or that of a namespace of `qsfs zdb serve`.
#[derive(Debug, Clone)]
pub(crate) struct FoundBackend {
    pub(crate) dir: PathBuf,
    pieces: PathBuf,
    /// `None` if the file is lost or damaged. The pieces can be read without it.
    pub(crate) marker: Option<BackendMarker>,
}

impl FoundBackend {
    pub(crate) fn files(&self) -> BackendFiles {
        BackendFiles {
            pieces: self.pieces.clone(),
            tails: self.dir.join(TAILS_DIR),
        }
    }

    /// Whether this is the directory of a backend of the label.
    pub(crate) fn is(&self, backend: &Backend) -> bool {
        let marker = self.marker.as_ref();
        marker.is_some_and(|marker| marker.namespace == backend.address.namespace)
    }

    /// Returns the backend whose directory this is, if it is one.
    pub(crate) fn at(dir: &Path) -> io::Result<Option<Self>> {
        let marker = match fs::read(dir.join(MARKER_FILE)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error),
            read => read.ok(),
        };
        let pieces = dir.join(PIECES_DIR);
        if (marker.is_some() && pieces.is_dir()) || has_datafiles(&pieces) {
            return Ok(Some(Self {
                dir: dir.to_owned(),
                pieces,
                marker: marker.and_then(|bytes| toml::from_slice(&bytes).ok()),
            }));
        }
        Ok(has_datafiles(dir).then(|| Self {
            dir: dir.to_owned(),
            pieces: dir.to_owned(),
            marker: None,
        }))
    }
}

fn has_datafiles(dir: &Path) -> bool {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let mut names = entries.map_while(Result::ok).map(|entry| entry.file_name());
    names.any(|name| name.to_str().is_some_and(ReadOnlyNamespace::is_datafile))
}

/// Returns the backends in and below a directory.
pub(crate) fn below(given: &Path) -> anyhow::Result<Vec<FoundBackend>> {
    let context = || format!("looking for backends in {}", given.display());
    let mut top = given.canonicalize().with_context(context)?;
    if top.ends_with(PIECES_DIR) && top.with_file_name(MARKER_FILE).exists() {
        top.pop();
    }
    let mut found = Vec::new();
    let mut refused = None;
    let mut queue = VecDeque::from([(top, 0)]);
    let mut seen = 0;
    while let Some((dir, depth)) = queue.pop_front() {
        let entries = match FoundBackend::at(&dir) {
            Ok(Some(backend)) => {
                found.push(backend);
                continue;
            }
            Ok(None) if is_mirror(&dir) => continue,
            Ok(None) => fs::read_dir(&dir),
            Err(error) => Err(error),
        };
        let entries = match entries {
            Ok(entries) => entries.map_while(Result::ok),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                // Only root can read this directory of a filesystem, and it is no backend.
                refused = refused.or(Some(dir).filter(|dir| !dir.ends_with("lost+found")));
                continue;
            }
            Err(error) if depth == 0 => return Err(error).with_context(context),
            Err(_) => continue,
        };
        let is_directory = |entry: &fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
        let room = if depth < DEPTH_MAX {
            DIRECTORIES_MAX - seen
        } else {
            0
        };
        for child in entries.filter(is_directory).take(room) {
            seen += 1;
            queue.push_back((child.path(), depth + 1));
        }
    }
    if let Some(dir) = refused.filter(|_| found.is_empty()) {
        return Err(super::failure(DiskError::NoAccess(dir)));
    }
    found.sort_by(|one, other| one.dir.cmp(&other.dir));
    Ok(found)
}

/// Returns the backends in all given directories, each once. Every directory must have one.
pub(crate) fn in_all(given: &[PathBuf]) -> anyhow::Result<Vec<FoundBackend>> {
    let mut all = Vec::new();
    for dir in given {
        let found = below(dir)?;
        if found.is_empty() {
            bail!(
                "{} has no backend of QSFS, and no mirror of the volume of this kit; mount the disk, and give the \
                 directory that has the file {MARKER_FILE}, or the target of the mirror",
                dir.display()
            );
        }
        add_new(&mut all, found);
    }
    Ok(all)
}

/// Returns the backends in a directory that has a mirror, and therefore need not have any.
pub(super) fn beside_mirror(dir: &Path) -> Vec<FoundBackend> {
    below(dir).unwrap_or_else(|error| {
        crate::output::notice(&format!(
            "disks beside the mirror may have been missed: {error:#}"
        ));
        Vec::new()
    })
}

/// A mirror has no backends, and may have a million files.
fn is_mirror(dir: &Path) -> bool {
    ["states", "lists", "objects"]
        .iter()
        .all(|name| dir.join(name).is_dir())
}

/// Fails if a source of `qsfs recover --from-backends` is a bucket, or has a mirror instead of backends.
pub(crate) fn refuse_mirror(given: &Path) -> anyhow::Result<()> {
    let children = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        Vec::from_iter(entries.take(DIRECTORIES_MAX).map(|entry| entry.path()))
    };
    let has_mirror =
        |dir: &Path| is_mirror(dir) || children(dir).iter().any(|child| is_mirror(child));
    let is_bucket = given.to_string_lossy().to_lowercase().starts_with("s3://");
    if is_bucket
        || (below(given)?.is_empty()
            && (has_mirror(given) || children(given).iter().any(|dir| has_mirror(dir))))
    {
        bail!(
            "{0} has a mirror, and no disk of a cluster; `qsfs recover mirror {0} --kit FILE` brings its volume back",
            given.display()
        );
    }
    Ok(())
}

/// Adds the backends whose directories are not in the list yet.
pub(crate) fn add_new(all: &mut Vec<FoundBackend>, found: Vec<FoundBackend>) {
    for backend in found {
        if all.iter().all(|known| known.dir != backend.dir) {
            all.push(backend);
        }
    }
}

/// Refuses to write to a place that lies in one of the backends.
pub(crate) fn check_outside(path: &Path, backends: &[FoundBackend]) -> anyhow::Result<()> {
    let absolute = std::path::absolute(path)?;
    let existing = absolute.ancestors().find_map(|dir| dir.canonicalize().ok());
    let existing = existing.unwrap_or(absolute);
    match backends
        .iter()
        .find(|found| existing.starts_with(&found.dir))
    {
        Some(found) => bail!(
            "{} lies in the backend {}, which must not be changed; choose another directory",
            path.display(),
            found.dir.display()
        ),
        None => Ok(()),
    }
}
