//! Chooses the first datafile id of a new writer, and says for how long an id means the same bytes.
//!
//! History forks when metad is restored from a backup or a machine is put back to an earlier image. No counter survives
//! that, and a clock may go back with the machine. So every writer skips a random number of ids. Two writers that
//! continue the same state and make `n` datafiles together then share an id with a probability of `n / SKIP_MAX`.

use super::layout::StateDir;
use qsfs_disk::atomic_file::replace_on;
use qsfs_disk::media::{Media, OpenMode};
use qsfs_proto::api::Volume;
use qsfs_zstor::id::{DatafileId, Epoch};
use qsfs_zstor::random::os_random;

/// Limit on the ids that a writer skips. Ids stay below 2^53, which JSON holds exactly, for about 260,000 writers, and
/// below 2^63, where the numbers of tail entries begin, for about 270 million.
const SKIP_MAX: u64 = 1 << 36;
/// Only writers of older versions, which count without a gap, use ids below this one.
const RANDOM_IDS_FROM: u64 = 1 << 24;
/// The highest id that a recovery takes for a counted one, which may have been used twice. It then compares the
/// contents with the journal, and uses no journal after a gap. So writers begin above it.
pub const COUNTED_ID_MAX: DatafileId = DatafileId(1 << 28);

/// Returns the first id of a writer that knows no higher id than `last`.
pub(super) fn first_id_after(last: DatafileId) -> DatafileId {
    DatafileId(last.max(COUNTED_ID_MAX).next().0 + os_random::<u64>() % SKIP_MAX)
}

/// Whether this id means the same bytes in every history of the volume. A history that has the datafile from a tail may
/// have only their beginning.
pub const fn is_unique(id: DatafileId) -> bool {
    id.0 >= RANDOM_IDS_FROM
}

/// The period within which the ids from older versions mean the same bytes. A writer of such a version may repeat ids
/// after a restore of metad, or when it follows another writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct IdGeneration {
    began_anew: u64,
    /// The epoch of the writer, or 0 once a writer with random ids has committed.
    epoch: u64,
}

impl IdGeneration {
    /// Returns the present generation. `began_anew` identifies the last restore of metad.
    pub(crate) const fn new(volume: &Volume, began_anew: u64) -> Self {
        let has_random_ids = volume.head.datafile.0 >= RANDOM_IDS_FROM;
        Self {
            began_anew,
            epoch: if has_random_ids { 0 } else { volume.epoch.0 },
        }
    }

    /// Saves the generation for an offline start. This must come before the state directory gets any journal of this
    /// generation. Blocking.
    pub(crate) fn save(self, media: &dyn Media, dir: &StateDir) {
        let path = dir.read_cache_generation();
        if Self::load(media, dir) != Some(self)
            && let Err(error) = replace_on(media, &path, format!("{self}\n").as_bytes())
        {
            tracing::warn!(%error, "an offline start may have to drop a part of the read cache");
            // The former generation must not stay. If this fails too, the disk takes no journal either.
            let _ = media.remove(&path);
        }
    }

    fn load(media: &dyn Media, dir: &StateDir) -> Option<Self> {
        let file = media
            .open(&dir.read_cache_generation(), OpenMode::Read)
            .ok()?;
        let mut buffer = [0; 64];
        let length = file.read_at(&mut buffer, 0).ok()?;
        let text = str::from_utf8(&buffer[..length]).ok()?;
        let (began_anew, epoch) = text.strip_suffix('\n')?.split_once('.')?;
        Some(Self {
            began_anew: began_anew.parse().ok()?,
            epoch: epoch.parse().ok()?,
        })
    }

    /// Returns the generation of the journals in a state directory, or a generation that matches nothing if that is not
    /// known. `epoch` and `began_anew` are from `client.toml`. They are newer than the saved generation if an older
    /// version has used the directory since. Blocking.
    pub(crate) fn saved(media: &dyn Media, dir: &StateDir, epoch: Epoch, began_anew: u64) -> Self {
        let is_current = |saved: &Self| {
            saved.began_anew >= began_anew && (saved.epoch == 0 || saved.epoch >= epoch.0)
        };
        let saved = Self::load(media, dir).filter(is_current);
        saved.unwrap_or_else(|| Self {
            began_anew: u64::MAX,
            epoch: os_random(),
        })
    }

    /// Returns the generation that a datafile belongs to. It never changes for a random id.
    pub(crate) fn of(self, datafile: DatafileId) -> Self {
        match datafile.0 < RANDOM_IDS_FROM {
            true => self,
            false => Self::default(),
        }
    }
}

impl std::fmt::Display for IdGeneration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.began_anew, self.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_disk::media::SimMedia;

    /// One volume in 270 began below that id. An extraction then ended at the first lost journal.
    #[test]
    fn a_recovery_takes_no_random_id_for_a_counted_one() {
        let ids = std::iter::repeat_with(|| first_id_after(DatafileId(0)));
        assert!(ids.take(10_000).all(|id| id > COUNTED_ID_MAX));
    }

    #[test]
    fn a_saved_generation_holds_until_an_older_version_has_seen_another_writer_or_a_restore() {
        let media = SimMedia::new();
        let dir = StateDir::new("/state");
        media
            .create_dir_all(dir.root())
            .expect("the simulated disk works");
        let saved = |epoch, began_anew| IdGeneration::saved(&media, &dir, Epoch(epoch), began_anew);
        assert_ne!(saved(0, 0), saved(0, 0));
        let generation = IdGeneration {
            began_anew: 10,
            epoch: 12,
        };
        generation.save(&media, &dir);
        let holds = [(11, 10), (12, 10), (13, 10), (12, 20)]
            .map(|(epoch, began_anew)| saved(epoch, began_anew) == generation);
        assert_eq!(holds, [true, true, false, false]);
    }
}
