//! Reads all that a client shows, and finds out which state of the volume that is.

use super::history::{FileRead, StateHistory, StateNumber, all_bytes};
use crate::soak::compare::{UNMODELLED, name, relative_path};
use crate::soak::model::{ExpectedTree, VolumeModel};
use crate::soak::plan::FilePlace;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A mount waits for seconds before it gives up a read. After an error and this time, only names are still read.
const FAILING_READS_MAX: Duration = Duration::from_secs(3);

/// The names and contents on a mount. What could not be read is left out, and named in `errors`.
#[derive(Debug, Default)]
pub(super) struct SeenTree {
    directories: Option<Vec<u8>>,
    names: BTreeMap<u8, Vec<u8>>,
    files: Vec<FileRead>,
    pub(super) errors: Vec<String>,
}

/// A way to read the files of a volume. Paths are relative to the root of the volume.
pub(super) trait TreeSource {
    /// Returns the names in a directory, without `.` and `..`.
    fn names(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Appends the contents of a file to `bytes`, up to the end or the first error.
    fn read_file(&self, file: &Path, bytes: &mut Vec<u8>) -> io::Result<()>;
}

/// A mount point.
impl TreeSource for Path {
    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(self.join(dir))?;
        entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn read_file(&self, file: &Path, bytes: &mut Vec<u8>) -> io::Result<()> {
        File::open(self.join(file))?.read_to_end(bytes).map(drop)
    }
}

/// The names in a directory as sorted numbers. A name that no step can have made becomes 255, which no tree has.
fn list(source: &(impl TreeSource + ?Sized), dir: &Path) -> io::Result<Vec<u8>> {
    let names = source.names(dir)?.into_iter();
    let names = names.filter(|name| dir != Path::new("") || !UNMODELLED.contains(&name.as_str()));
    let mut numbers: Vec<_> = names.map(|name| name.parse().unwrap_or(u8::MAX)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

impl SeenTree {
    /// Reads a mount while no step is carried out. Fails if the mount returns foreign bytes, also before an error.
    pub(super) fn read(
        machine: &'static str,
        root: &Path,
        history: &StateHistory,
    ) -> anyhow::Result<Self> {
        Self::read_from(machine, root, history)
    }

    /// The same for any source.
    pub(super) fn read_from(
        machine: &'static str,
        source: &(impl TreeSource + ?Sized),
        history: &StateHistory,
    ) -> anyhow::Result<Self> {
        let root = Path::new("");
        let mut seen = Self::default();
        let begun = Instant::now();
        seen.directories = seen.note(root, list(source, root));
        for directory in seen.directories.clone().unwrap_or_default() {
            let path = root.join(name(directory));
            let Some(names) = seen.note(&path, list(source, &path)) else {
                continue;
            };
            for &name in &names {
                if !seen.errors.is_empty() && begun.elapsed() > FAILING_READS_MAX {
                    break;
                }
                let place = FilePlace { directory, name };
                let path = relative_path(place);
                let mut bytes = Vec::new();
                let outcome = source.read_file(&path, &mut bytes);
                let read = FileRead {
                    machine,
                    place,
                    bytes,
                };
                history.judge(&read)?;
                if seen.note(&path, outcome).is_some() {
                    seen.files.push(read);
                }
            }
            seen.names.insert(directory, names);
        }
        Ok(seen)
    }

    fn note<T>(&mut self, path: &Path, outcome: io::Result<T>) -> Option<T> {
        let describe = |error| self.errors.push(format!("/{}: {error}", path.display()));
        outcome.map_err(describe).ok()
    }

    /// Whether all that could be read is as in this tree.
    pub(super) fn fits(&self, tree: &ExpectedTree) -> bool {
        let expected = tree.directories();
        let has_names = |(directory, names): (&u8, &Vec<u8>)| {
            let files = expected.get(directory);
            files.is_some_and(|files| files.keys().eq(names))
        };
        let contents = |read: &FileRead| tree.file(read.place).map(|file| tree.contents(file));
        let has_size =
            |read| contents(read).is_some_and(|all| all.bytes() == read.bytes.len() as u64);
        let has_bytes = |read| contents(read).is_some_and(|all| all_bytes(all) == read.bytes);
        self.directories.iter().all(|seen| expected.keys().eq(seen))
            && self.names.iter().all(has_names)
            && self.files.iter().all(has_size)
            && self.files.iter().all(has_bytes)
    }

    /// The states that this tree fits, from the newest one back to `oldest`.
    pub(super) fn states(
        &self,
        history: &StateHistory,
        oldest: StateNumber,
    ) -> impl Iterator<Item = (StateNumber, Arc<VolumeModel>)> {
        let states = history.back_to(oldest).into_iter();
        states.filter(|(_, state)| self.fits(&state.tree))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const REPORT: FilePlace = FilePlace {
        directory: 1,
        name: 1,
    };
    const LOG: FilePlace = FilePlace {
        directory: 1,
        name: 2,
    };

    /// State 1 has the report, state 2 also the log, and states 3 and 4 overwrite them in this order.
    fn history() -> StateHistory {
        let mut model = VolumeModel::default();
        let history = StateHistory::new(model.clone());
        for (place, seed) in [(REPORT, 1), (LOG, 2), (REPORT, 3), (LOG, 4)] {
            let file = model.tree.create(place);
            model.tree.contents_mut(file).write(0, 8_192, seed);
            history.record(&model);
        }
        history
    }

    fn bytes_of(seed: u64) -> Vec<u8> {
        let mut bytes = vec![0; 8_192];
        crate::soak::contents::fill(seed, 0, &mut bytes);
        bytes
    }

    /// The states from `oldest` on that a mount with these two files may be in.
    fn states(report: &[u8], log: &[u8], oldest: u64) -> anyhow::Result<Vec<u64>> {
        let root = tempfile::tempdir().unwrap();
        let history = history();
        fs::create_dir(root.path().join("01")).unwrap();
        fs::write(root.path().join("01/01"), report).unwrap();
        fs::write(root.path().join("01/02"), log).unwrap();
        let seen = SeenTree::read("m1", root.path(), &history)?;
        let states = seen.states(&history, StateNumber(oldest));
        Ok(states.map(|(number, _)| number.0).collect())
    }

    #[test]
    fn a_state_is_accepted_unless_confirmed_work_is_missing() {
        assert_eq!(states(&bytes_of(3), &bytes_of(2), 3).unwrap(), [3]);
        assert!(states(&bytes_of(3), &bytes_of(2), 4).unwrap().is_empty());
    }

    #[test]
    fn a_tree_that_the_volume_never_had_is_no_state() {
        let torn = [&bytes_of(1)[..4_096], &bytes_of(3)[4_096..]].concat();
        for (report, log) in [(bytes_of(1), 4), (torn, 2), (vec![0; 8_192], 2)] {
            assert!(states(&report, &bytes_of(log), 0).unwrap().is_empty());
        }
    }

    #[test]
    fn the_bytes_of_another_file_or_offset_are_foreign() {
        let mixed = [&bytes_of(3)[..4_096], &bytes_of(2)[4_096..]].concat();
        assert_eq!(
            states(&mixed, &bytes_of(4), 0).unwrap_err().to_string(),
            "m1 returns foreign bytes for 01/01 from offset 4096 on: they are from offset 4096 of the write with seed \
             2, which 01/02 had in state 2"
        );
        assert!(states(&bytes_of(3)[8..], &bytes_of(4), 0).is_err());
    }

    #[test]
    fn a_read_during_a_step_is_judged_when_the_step_is_recorded() {
        let history = history();
        let read = |seed| FileRead {
            machine: "m1",
            place: LOG,
            bytes: bytes_of(seed),
        };
        history.witness(read(5));
        let mut model = VolumeModel::clone(&history.newest().1);
        let log = model.tree.create(LOG);
        model.tree.contents_mut(log).write(0, 8_192, 5);
        history.record(&model);
        history.judge_doubts().unwrap();
        history.witness(read(3));
        assert!(history.judge_doubts().is_err());
    }
}
