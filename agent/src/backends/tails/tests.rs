#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::backends::hosted::MARKER_FILE;
use bytes::Bytes;
use qsfs_proto::api::SegmentId;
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
    tails.configure(None);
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
        Err(ReplicaError::Unknown)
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
