//! Remembers the stripes that a check has found intact, so that an interrupted check continues. All other stripes are
//! checked again.

use qsfs_proto::clock::now_ms;
use qsfs_shards::internal::ProgressFile;
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::random::os_random;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

/// A check is begun anew if it has not advanced for this long, because its results are then too old.
const PAUSE_MS_MAX: u64 = 7 * 24 * 3_600_000;

#[derive(Serialize, Deserialize)]
enum SavedStep {
    Begun { read_percent: f64, sample_seed: u64 },
    Intact { datafile: DatafileId, time_ms: u64 },
}

/// The progress of a check of one volume. The default saves nothing.
#[derive(Debug)]
pub struct FsckProgress {
    /// The file, its path, and a lock that keeps other checks out.
    saved: Option<(ProgressFile, PathBuf, File)>,
    /// Decides which datafiles are read.
    pub(super) sample_seed: u64,
    intact: BTreeSet<DatafileId>,
}

impl Default for FsckProgress {
    fn default() -> Self {
        Self {
            saved: None,
            sample_seed: os_random(),
            intact: BTreeSet::new(),
        }
    }
}

impl FsckProgress {
    /// Continues the check that is saved at `path` if it read the same share of the data, unless `restart` is set. If
    /// the file cannot be used, or another check uses it, nothing is saved.
    pub fn open(path: &Path, read_percent: f64, restart: bool) -> Self {
        Self::try_open(path, read_percent, restart).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "this check cannot continue after an interruption");
            Self::default()
        })
    }

    fn try_open(
        path: &Path,
        read_percent: f64,
        restart: bool,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let lock = File::create(path.with_added_extension("lock"))?;
        lock.try_lock()?;
        let mut progress = Self::default();
        let mut is_same_check = false;
        let mut advanced_ms = 0;
        let mut file = ProgressFile::open(path, |step| match step {
            SavedStep::Begun {
                read_percent: saved,
                sample_seed,
            } => {
                is_same_check = saved.total_cmp(&read_percent).is_eq();
                progress.sample_seed = sample_seed;
            }
            SavedStep::Intact { datafile, time_ms } => {
                progress.intact.insert(datafile);
                advanced_ms = time_ms;
            }
        })?;
        if restart || !is_same_check || now_ms().abs_diff(advanced_ms) > PAUSE_MS_MAX {
            progress = Self::default();
            std::fs::remove_file(path)?;
            file = ProgressFile::open(path, drop::<SavedStep>)?;
            let sample_seed = progress.sample_seed;
            file.save(&SavedStep::Begun {
                read_percent,
                sample_seed,
            })?;
        }
        progress.saved = Some((file, path.to_owned(), lock));
        Ok(progress)
    }

    /// Returns the number of datafiles that an earlier run has found intact.
    pub fn datafiles(&self) -> usize {
        self.intact.len()
    }

    pub(super) fn is_intact(&self, datafile: DatafileId) -> bool {
        self.intact.contains(&datafile)
    }

    pub(super) fn note_intact(&mut self, datafile: DatafileId) {
        if let Some((file, ..)) = &mut self.saved {
            // After a failure, a repeated check only does more work.
            let _ = file.save(&SavedStep::Intact {
                datafile,
                time_ms: now_ms(),
            });
        }
    }

    /// Removes the saved progress, so that the next check begins anew.
    pub(super) fn finish(self) {
        if let Some((_, path, _)) = &self.saved
            && let Err(error) = std::fs::remove_file(path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove the progress of a check; use --restart");
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn only_the_same_unfinished_check_is_continued() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("progress");
        let interrupted = || {
            let mut progress = FsckProgress::open(&path, 10.0, true);
            progress.note_intact(DatafileId(7));
            progress.sample_seed
        };
        let seed = interrupted();
        let continued = FsckProgress::open(&path, 10.0, false);
        assert_eq!(
            (continued.sample_seed, continued.is_intact(DatafileId(7))),
            (seed, true)
        );
        // A second check at the same time is independent.
        assert_eq!(FsckProgress::open(&path, 10.0, false).datafiles(), 0);
        continued.finish();
        assert_eq!(FsckProgress::open(&path, 10.0, false).datafiles(), 0);
        for (read_percent, restart) in [(100.0, false), (10.0, true)] {
            interrupted();
            assert_eq!(
                FsckProgress::open(&path, read_percent, restart).datafiles(),
                0
            );
        }
    }
}
