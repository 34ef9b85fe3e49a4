//! A program that reads files of a mount all the time, whatever happens to the volume.

use super::history::{FileRead, StateHistory};
use crate::soak::compare::relative_path;
use crate::soak::plan::{FilePlace, Steps};
use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Pause between two reads.
const PAUSE: Duration = Duration::from_millis(150);
/// One file stays open for so many pauses, and is read again after every tenth.
const OPEN_FOR_PAUSES: u32 = 80;

/// Dropping it waits until the reader has closed its files.
pub(super) struct BackgroundReader {
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl BackgroundReader {
    pub(super) fn start(machine: &'static str, root: PathBuf, history: StateHistory) -> Self {
        let (sender, stop) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut places = Steps::new(crc32fast::hash(machine.as_bytes()).into());
            let mut kept_open = None;
            for pauses in 0.. {
                if stop.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
                if pauses % OPEN_FOR_PAUSES == 0 || kept_open.is_none() {
                    kept_open = open(&root, places.place());
                }
                let other = open(&root, places.place());
                let again = kept_open.iter().filter(|_| pauses % 10 == 0);
                for (place, file) in other.iter().chain(again) {
                    history.witness(FileRead {
                        machine,
                        place: *place,
                        bytes: read(file),
                    });
                }
            }
        });
        Self {
            running: Some((sender, thread)),
        }
    }
}

fn open(root: &Path, place: FilePlace) -> Option<(FilePlace, File)> {
    Some((place, File::open(root.join(relative_path(place))).ok()?))
}

/// The bytes up to the end or the first error. Whether a mount may fail is decided when all mounts are checked.
fn read(mut file: &File) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = file.rewind().and_then(|()| file.read_to_end(&mut bytes));
    bytes
}

impl Drop for BackgroundReader {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.running.take() {
            drop(sender);
            let outcome = thread.join();
            assert!(outcome.is_ok() || thread::panicking(), "a reader panicked");
        }
    }
}
