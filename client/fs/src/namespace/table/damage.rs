//! Remembers that the files of fjall are damaged, or that rows have changed in memory.
//!
//! fjall verifies a block only when it reads it, and a start reads few of them. Without a mark, every later mount would
//! use the damaged files again, although the journal can rebuild them.

use super::TableError;
use fjall::LsmError;
use nix::errno::Errno;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An empty file beside those of fjall. It goes when they are removed.
const MARK_FILE: &str = "damaged";

/// The mark of one table. Clones share it.
#[derive(Debug, Clone)]
pub(in crate::namespace) struct DamageMark(Arc<Marks>);

#[derive(Debug, Default)]
struct Marks {
    path: PathBuf,
    is_set: AtomicBool,
    /// It needs no file, because the stored sum of the rows stays wrong.
    has_memory_error: AtomicBool,
}

impl DamageMark {
    /// Fails if the table in this directory is known to be damaged.
    pub(super) fn open(dir: &Path) -> Result<Self, TableError> {
        let path = dir.join(MARK_FILE);
        match path.exists() {
            true => Err(TableError::Failed(
                "an earlier mount has found damage in it".to_owned(),
            )),
            false => Ok(Self(Arc::new(Marks {
                path,
                ..Marks::default()
            }))),
        }
    }

    pub(in crate::namespace) fn is_set(&self) -> bool {
        self.0.is_set.load(Ordering::Acquire)
    }

    pub(in crate::namespace) fn set(&self) {
        match std::fs::write(&self.0.path, []) {
            Ok(()) => self.0.is_set.store(true, Ordering::Release),
            Err(error) => tracing::warn!(%error, "cannot note that the namespace store is damaged"),
        }
    }

    pub(in crate::namespace) fn has_memory_error(&self) -> bool {
        self.0.has_memory_error.load(Ordering::Acquire)
    }

    pub(in crate::namespace) fn set_memory_error(&self, has_error: bool) {
        self.0.has_memory_error.store(has_error, Ordering::Release);
    }

    /// Converts the error of a read, and sets the mark if the cause is damage.
    pub(in crate::namespace) fn failed(
        &self,
        step: &'static str,
        source: fjall::Error,
    ) -> TableError {
        if is_damage(&source) && !self.is_set() {
            self.set();
        }
        TableError::Storage { step, source }
    }
}

/// Other errors, such as too many open files, say nothing about what is stored.
fn is_damage(error: &fjall::Error) -> bool {
    let is_bad = |error: &io::Error| {
        error.raw_os_error() == Some(Errno::EIO as i32)
            || matches!(
                error.kind(),
                ErrorKind::InvalidData | ErrorKind::UnexpectedEof
            )
    };
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => is_bad(error),
        fjall::Error::Storage(_) => true,
        _ => false,
    }
}
