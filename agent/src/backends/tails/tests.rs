#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::backends::hosted::MARKER_FILE;
use crate::backends::tails_dir::missing_tails;
use bytes::Bytes;
use qsfs_proto::api::{SegmentId, TailLog};
use qsfs_tail::internal::StoredTailFile;
use qsfs_zstor::id::Epoch;
use std::fs;

const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);

/// A data disk and an SSD.
struct Disks(tempfile::TempDir);

impl Disks {
    fn new() -> Self {
        let disks = Self(tempfile::tempdir().unwrap());
        fs::create_dir(disks.path("ssd")).unwrap();
        fs::create_dir(disks.path("disk")).unwrap();
        fs::write(disks.path("disk").join(MARKER_FILE), "").unwrap();
        disks
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn start(&self, uses_ssd: bool) -> BackendTails {
        let tails = BackendTails::open(&self.path("disk")).unwrap();
        tails.configure(uses_ssd.then(|| self.path("ssd/b")));
        tails
    }

    fn has(&self, place: &str, number: u32) -> bool {
        self.path(&format!("{place}/{VOLUME}-1-{number}")).exists()
    }
}

const fn segment(number: u32) -> SegmentId {
    SegmentId {
        epoch: Epoch(1),
        number,
    }
}

/// Returns the number of entries in the segment.
fn ask(tails: &BackendTails, number: u32, action: ReplicaAction) -> Result<u64, ReplicaError> {
    let segment = segment(number);
    Ok(tails
        .handle(VOLUME, ReplicaRequest { segment, action })?
        .next)
}

fn append(tails: &BackendTails, number: u32, entry: u64) -> Result<u64, ReplicaError> {
    ask(
        tails,
        number,
        ReplicaAction::Append(entry, Bytes::from_static(b"entry")),
    )
}

fn begin(tails: &BackendTails, number: u32) {
    assert_eq!(ask(tails, 0, ReplicaAction::Probe), Ok(0));
    assert_eq!(ask(tails, number, ReplicaAction::Create), Ok(0));
    assert_eq!(append(tails, number, 0), Ok(1));
}

/// `expected` has the numbers of the segments that metad lists for the backend.
fn sweep_twice(tails: &BackendTails, expected: &[u32]) {
    let expected: Vec<_> = expected
        .iter()
        .map(|number| (VOLUME, segment(*number)))
        .collect();
    for _ in 0..2 {
        tails.forget_unused(&expected).unwrap();
    }
}

#[test]
fn a_change_of_place_loses_no_segment_and_ends_the_open_one() {
    let disks = Disks::new();
    let tails = disks.start(false);
    begin(&tails, 1);
    tails.configure(Some(disks.path("ssd/b")));
    assert!(append(&tails, 1, 1).is_err());
    begin(&tails, 2);
    assert!(disks.has("disk/tails", 1) && disks.has("ssd/b", 2) && !disks.has("disk/tails", 2));
    assert_eq!(tails.warning(), None);
    drop(tails);

    // Neither a reader of the disk nor a new agent has the configuration.
    assert_eq!(
        StoredTailFile::open_all(&disks.path("disk/tails"), VOLUME)
            .unwrap()
            .len(),
        2
    );
    let tails = disks.start(false);
    assert!(append(&tails, 2, 1).is_err());
    assert_eq!(
        [1, 2].map(|number| ask(&tails, number, ReplicaAction::Fence)),
        [Ok(1), Ok(1)]
    );
    tails.remove((VOLUME, segment(2))).unwrap();
    assert_eq!(tails.segments(), [(VOLUME, segment(1))]);
    sweep_twice(&tails, &[1]);
    assert_eq!(read_elsewhere(&disks.path("disk/tails")).unwrap().len(), 0);
}

#[test]
fn without_its_ssd_a_backend_keeps_tails_itself_until_the_ssd_returns() {
    let disks = Disks::new();
    begin(&disks.start(true), 1);
    fs::rename(disks.path("ssd"), disks.path("unmounted")).unwrap();
    let tails = disks.start(true);
    assert!(
        tails
            .warning()
            .unwrap()
            .contains("the directory is missing")
    );
    assert_eq!(
        ask(&tails, 1, ReplicaAction::Fence),
        Err(ReplicaError::absent(&disks.path("ssd")))
    );
    begin(&tails, 2);
    assert!(disks.has("disk/tails", 2) && !disks.path("ssd").exists());

    fs::rename(disks.path("unmounted"), disks.path("ssd")).unwrap();
    assert_eq!(ask(&tails, 1, ReplicaAction::Inspect), Ok(1));
    assert_eq!(append(&tails, 2, 1), Ok(2), "the SSD is not tried at once");
    tails.others.write().failure.as_mut().unwrap().0 -= RETRY_AFTER;
    assert!(append(&tails, 2, 2).is_err());
    begin(&tails, 3);
    assert!(disks.has("ssd/b", 3));
    assert_eq!(tails.warning(), None);
}

#[test]
fn an_ssd_that_fails_in_use_is_left_at_once() {
    let disks = Disks::new();
    let tails = disks.start(true);
    // A file is in the way of the segment's directory.
    fs::write(disks.path(&format!("ssd/b/{VOLUME}-1-1")), "").unwrap();
    begin(&tails, 1);
    assert!(disks.has("disk/tails", 1) && tails.warning().is_some());

    tails.configure(Some(disks.path("ssd/b")));
    begin(&tails, 2);
    fs::remove_dir_all(disks.path("ssd")).unwrap();
    assert!(append(&tails, 2, 1).is_err());
    assert_eq!(
        ask(&tails, 2, ReplicaAction::Fence),
        Err(ReplicaError::absent(&disks.path("ssd")))
    );
    begin(&tails, 3);
    assert!(disks.has("disk/tails", 3));
}

#[test]
fn a_segment_in_two_places_does_not_count() {
    let disks = Disks::new();
    begin(&disks.start(true), 1);
    fs::rename(disks.path("ssd"), disks.path("unmounted")).unwrap();
    let tails = disks.start(true);
    assert_eq!(ask(&tails, 1, ReplicaAction::Create), Ok(0));
    fs::rename(disks.path("unmounted"), disks.path("ssd")).unwrap();
    assert!(ask(&tails, 1, ReplicaAction::Fence).is_err());
}

/// A server booted without its SSD, and the owner chose another place as the warning advised. That erased the note of
/// the SSD, so its tails were not found when it was back.
#[test]
fn an_absent_ssd_keeps_its_tails_whatever_place_is_chosen() {
    for (chosen, has_empty_dir) in [(Some("other"), false), (None, false), (None, true)] {
        let disks = Disks::new();
        begin(&disks.start(true), 1);
        fs::rename(disks.path("ssd"), disks.path("unmounted")).unwrap();
        if has_empty_dir {
            fs::create_dir_all(disks.path("ssd/b")).unwrap();
        }
        let tails = disks.start(chosen.is_some());
        tails.configure(chosen.map(|name| disks.path(name)));
        begin(&tails, 2);
        sweep_twice(&tails, &[1, 2]);
        if has_empty_dir {
            fs::remove_dir_all(disks.path("ssd")).unwrap();
        } else {
            assert!(tails.warning().unwrap().contains("cannot be read"));
        }
        assert_eq!(missing_tails(&disks.path("disk")), [disks.path("ssd/b")]);
        drop(tails);

        let tails = disks.start(false);
        fs::rename(disks.path("unmounted"), disks.path("ssd")).unwrap();
        let files = StoredTailFile::open_all(&disks.path("disk/tails"), VOLUME);
        assert_eq!(files.unwrap().len(), 2);
        assert_eq!(ask(&tails, 1, ReplicaAction::Fence), Ok(1));
        assert_eq!(tails.warning(), None);
    }
}

#[test]
fn a_dead_ssd_is_forgotten_when_two_sweeps_miss_no_segment() {
    let disks = Disks::new();
    begin(&disks.start(true), 1);
    fs::remove_dir_all(disks.path("ssd")).unwrap();
    let tails = disks.start(false);
    begin(&tails, 2);
    for expected in [2, 1, 2, 2] {
        assert_eq!(missing_tails(&disks.path("disk")).len(), 1);
        tails.forget_unused(&[(VOLUME, segment(expected))]).unwrap();
    }
    assert!(missing_tails(&disks.path("disk")).is_empty());
    assert_eq!(
        ask(&tails, 1, ReplicaAction::Fence),
        Err(ReplicaError::Unknown)
    );
    assert_eq!(tails.warning(), None);
}

#[test]
fn an_unreadable_list_of_places_is_reported() {
    let disks = Disks::new();
    let list = disks.path("disk/tails/elsewhere");
    fs::create_dir_all(&list).unwrap();
    assert_eq!(missing_tails(&disks.path("disk")), [list]);
}

/// Two minutes after a restore of metad, the agents deleted the segments that were newer than the backup.
#[test]
fn a_segment_that_a_restored_metad_may_lack_stays_until_a_writer_continues() {
    let is_needed = |log_epoch, restored_epoch| {
        let log = TailLog {
            epoch: Epoch(log_epoch),
            ..TailLog::default()
        };
        sweep::is_needed(segment(1), &log, restored_epoch)
    };
    assert!(is_needed(0, 1_000) && is_needed(1, 1_000));
    assert!(!is_needed(1, 0), "there was no restore");
    assert!(!is_needed(2, 1_000), "the backup knows a later writer");
    assert!(!is_needed(1_001, 1_000), "a writer has continued");
}

#[test]
fn an_absent_ssd_is_reported_with_the_segments_that_remain() {
    for restarts in [false, true] {
        let disks = Disks::new();
        begin(&disks.start(false), 1);
        let mut tails = disks.start(true);
        begin(&tails, 2);
        assert_eq!(tails.absent(), None);

        fs::rename(disks.path("ssd"), disks.path("unmounted")).unwrap();
        match restarts {
            true => tails = disks.start(true),
            false => tails.check_places(),
        }
        let absent = tails.absent().unwrap();
        assert_eq!(Path::new(&absent.dir), disks.path("ssd"));
        assert_eq!(
            absent.readable,
            [VolumeSegment {
                volume: VOLUME,
                id: segment(1)
            }]
        );

        fs::rename(disks.path("unmounted"), disks.path("ssd")).unwrap();
        tails.check_places();
        assert_eq!(tails.absent(), None);
    }
}

/// The status showed no finding, although a takeover could not have read the tail.
#[test]
fn the_tails_on_an_ssd_that_hangs_are_reported_as_absent() {
    let disks = Disks::new();
    let tails = disks.start(true);
    begin(&tails, 1);
    assert_eq!(tails.absent(), None);
    tails.places().iter().for_each(|place| place.hang());
    let absent = tails.absent().unwrap();
    assert_eq!(PathBuf::from(absent.dir), disks.path("ssd"));
    assert_eq!(absent.readable, []);
}
