//! The file `written` in the work directory, which says what in the target is the work of an extraction. It has 16
//! bytes of a hash for each path. It may lose its end, which only makes the next run compare those files.

use super::work_dir::ExtractDir;
use crate::disks::DiskError;
use crate::scratch_table::ScratchTable;
use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const HASH_BYTES: usize = 16;

/// A path in the target that an extraction answers for.
#[derive(Debug, Clone, Copy)]
pub(super) enum WrittenPath<'a> {
    /// A directory that it has created or was about to create, for any state. Once an extraction has ended, the owner
    /// may change its directories, so later ones do not count them.
    Directory(&'a Path),
    /// A file that it has written or compared, for the state of this run.
    File(&'a Path),
}

pub(super) struct WrittenPaths {
    path: PathBuf,
    file: File,
    state: Vec<u8>,
    attempt: String,
    /// Has the hashes of earlier runs as rows of the kind [`super::plan::WRITTEN`].
    plan: Arc<ScratchTable>,
    has_earlier: bool,
    waiting: Vec<u8>,
}

fn key(hash: &[u8; HASH_BYTES]) -> Vec<u8> {
    [&[super::plan::WRITTEN][..], hash].concat()
}

impl WrittenPaths {
    /// Reads what earlier runs have written. `state` identifies the state that this run extracts.
    pub(super) fn open(
        dir: &ExtractDir,
        state: Vec<u8>,
        plan: Arc<ScratchTable>,
    ) -> Result<Self, DiskError> {
        let path = dir.written_file();
        let failed = || DiskError::io("use", &path);
        let mut options = File::options();
        options
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW);
        let file = options.open(&path).map_err(failed())?;
        let bytes = file.metadata().map_err(failed())?.len();
        let count = bytes / HASH_BYTES as u64;
        if count * (HASH_BYTES as u64) < bytes {
            file.set_len(count * HASH_BYTES as u64).map_err(failed())?;
        }
        let mut reader = BufReader::new(&file);
        for _ in 0..count {
            let mut hash = [0; HASH_BYTES];
            reader.read_exact(&mut hash).map_err(failed())?;
            plan.insert(&key(&hash), &())?;
        }
        Ok(Self {
            path,
            file,
            state,
            attempt: dir.begin_attempt()?,
            plan,
            has_earlier: count > 0,
            waiting: Vec::new(),
        })
    }

    fn hash(&self, written: WrittenPath<'_>) -> [u8; HASH_BYTES] {
        let (state, path): (&[u8], _) = match written {
            WrittenPath::Directory(path) => (self.attempt.as_bytes(), path),
            WrittenPath::File(path) => (&self.state, path),
        };
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(blake3::hash(state).as_bytes())
            .update(path.as_os_str().as_bytes());
        let mut hash = [0; HASH_BYTES];
        hasher.finalize_xof().fill(&mut hash);
        hash
    }

    /// Whether an earlier run has added this path.
    pub(super) fn has(&self, written: WrittenPath<'_>) -> Result<bool, DiskError> {
        Ok(self.has_earlier && self.plan.get::<()>(&key(&self.hash(written)))?.is_some())
    }

    /// Adds a path, which the file gets with the next flush.
    pub(super) fn add(&mut self, written: WrittenPath<'_>) {
        self.waiting.extend(self.hash(written));
    }

    pub(super) fn flush(&mut self) -> Result<(), DiskError> {
        let written = self.file.write_all(&std::mem::take(&mut self.waiting));
        written.map_err(DiskError::io("write", &self.path))
    }
}
