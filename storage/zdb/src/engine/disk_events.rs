//! Collects the errors and the pace of a disk for the health check of an agent. It only observes requests that are made
//! anyway, so an idle disk stays idle.

use super::EngineError;
use parking_lot::Mutex;
use qsfs_disk::datafile::DatafileError;
use qsfs_disk::media::is_unreadable;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Limit on the times that are kept until somebody takes them.
const TIMES_MAX: usize = 64;
/// The shortest pause after which a disk can be set to spin down.
const ASLEEP_AFTER: Duration = Duration::from_secs(5);

/// What the disk of a namespace has done since this was last taken.
#[derive(Debug, Default)]
pub struct DiskEvents {
    /// The first error of the disk. A full disk is no error.
    pub error: Option<String>,
    /// The times of reads and syncs, for each MiB that they have begun. They include neither the wait behind other
    /// requests nor spinning up.
    pub request_times: Vec<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct DiskObserver {
    events: Mutex<DiskEvents>,
    last_answer: Mutex<Option<Instant>>,
}

impl DiskObserver {
    pub(super) fn take(&self) -> DiskEvents {
        std::mem::take(&mut self.events.lock())
    }

    /// Notes an error if it comes from the disk, unlike a lack of space, memory or file handles.
    pub(super) fn note_error(&self, error: &EngineError) {
        let is_of_disk = match error {
            EngineError::Io { source, .. } => is_unreadable(source),
            EngineError::Datafile(error) => {
                matches!(&**error, DatafileError::Io { source, .. } if is_unreadable(source))
            }
            _ => false,
        };
        if is_of_disk {
            self.note_failure(&error.to_string());
        }
    }

    pub(super) fn note_failure(&self, reason: &str) {
        let mut events = self.events.lock();
        events.error.get_or_insert_with(|| reason.to_owned());
    }

    pub(super) fn note_request(&self, bytes: usize, time: Range<Instant>) {
        let previous = self.last_answer.lock().replace(time.end);
        let Some(previous) = previous.filter(|previous| time.start < *previous + ASLEEP_AFTER)
        else {
            return;
        };
        let took = time.end.saturating_duration_since(time.start.max(previous));
        let mib = u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX);
        let times = &mut self.events.lock().request_times;
        if times.len() < TIMES_MAX {
            times.push(took / mib.max(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spinning_up_queues_and_large_requests_do_not_make_a_disk_look_slow() {
        let observer = DiskObserver::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        observer.note_request(100, at(0)..at(10));
        // Two requests wait for the disk to spin up.
        observer.note_request(100, at(60_000)..at(70_000));
        observer.note_request(100, at(60_001)..at(70_010));
        observer.note_request(32 << 20, at(71_000)..at(71_320));
        assert_eq!(
            observer.take().request_times,
            [Duration::from_millis(10); 2]
        );
    }
}
