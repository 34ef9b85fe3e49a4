#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use qsfs_fs::namespace::{MountId, Time};

const WRITER: QueueWriter = QueueWriter {
    mount: MountId(7),
    first_call: 5,
};
const ROOT: Ino = Ino(2);

fn append(queue: &Queue, action: Action) {
    let operation = Operation::new(1, Time::default(), action);
    queue.append_journal(&operation.encode()).unwrap();
}

fn write(queue: &Queue, ino: Ino, data: &[u8]) {
    queue.enter(ROOT);
    let write = Action::Write {
        ino,
        offset: 0,
        extents: queue.append_data(data).unwrap(),
        clear_privileges: false,
    };
    append(queue, write);
}

/// Returns the bytes of all writes, with `?` for a damaged operation and `-` for a cancelled one.
fn writes(queue: &Queue) -> String {
    let mut text = Vec::new();
    for entry in queue.entries_after(0, |_| true) {
        let mut data = Vec::new();
        let extents = entry.operation().map(|operation| operation.all_extents());
        let mut extents = extents.iter().flatten();
        let is_read = extents.all(|extent| queue.read_extent(extent, &mut data).is_ok());
        match entry.is_cancelled() {
            true => text.push(b'-'),
            false if entry.is_damaged || !is_read => text.push(b'?'),
            false => text.extend(data),
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// Damage in the middle was taken for a torn end, so all later files were dropped without a word.
#[test]
fn any_damage_is_noticed_and_the_operations_behind_it_are_kept() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("queue");
    let fill = || {
        let queue = Queue::create(&dir, WRITER, 40, 0).unwrap();
        write(&queue, ROOT, b"a");
        queue.begin_segment().unwrap();
        [b"b", b"c"]
            .iter()
            .for_each(|data| write(&queue, ROOT, *data));
        queue.begin_segment().unwrap();
        write(&queue, ROOT, b"d");
        fs::read(segment_path(&dir, 2)).unwrap()
    };
    for damaged in 0..fill().len() {
        let mut bytes = fill();
        bytes[damaged] ^= 0x10;
        fs::write(segment_path(&dir, 2), bytes).unwrap();
        let kept = writes(&Queue::read(&dir).unwrap());
        let allowed = ["abcd", "a?cd", "ab?d", "a??d"];
        assert!(allowed.contains(&kept.as_str()), "{damaged}: {kept}");
    }
    fill();
    for restarts in 1..3 {
        let mut queue = Queue::read(&dir).unwrap();
        let writer = queue.take_over().unwrap().unwrap();
        assert_eq!((writes(&queue), queue.end()), ("abcd".to_owned(), 44));
        assert_eq!(writer.first_call, 5 + restarts * CALLS_PER_PROCESS);
    }
}

/// The leader carries out queued operations unchecked.
#[test]
fn a_frame_within_the_contents_of_a_torn_write_is_never_sent() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("queue");
    let queue = Queue::create(&dir, WRITER, 40, 0).unwrap();
    write(&queue, ROOT, b"a");
    let forged = Frame::Operation {
        position: 42,
        settled: 40,
        root: ROOT,
        record: &Operation::new(1, Time::default(), Action::Reap { ino: ROOT }).encode(),
    };
    let contents = [forged.encode(), b"rest".to_vec()].concat();
    queue.append_data(&contents).unwrap();
    let segment = fs::read(segment_path(&dir, 1)).unwrap();
    fs::write(segment_path(&dir, 1), &segment[..segment.len() - 1]).unwrap();
    assert_eq!(writes(&Queue::read(&dir).unwrap()), "a?");
}

#[test]
fn only_writes_that_nobody_can_read_any_more_are_cancelled() {
    let scratch = tempfile::tempdir().unwrap();
    let queue = Queue::create(&scratch.path().join("queue"), WRITER, 0, 0).unwrap();
    let [removed, emptied, kept] = [3, 4, 5].map(Ino);
    for (ino, data) in [(removed, b"a"), (emptied, b"b"), (kept, b"c")] {
        write(&queue, ino, data);
    }
    let emptying = Action::SetAttr {
        ino: emptied,
        mode: None,
        uid: None,
        gid: None,
        size: Some(0),
        atime: None,
        mtime: None,
        clear_privileges: false,
    };
    append(&queue, emptying);
    write(&queue, emptied, b"d");
    assert!(queue.cancel_useless_writes([removed].into()));
    assert_eq!(writes(&queue), "--cd");
    assert!(!queue.cancel_useless_writes([removed].into()));
    assert_eq!(queue.last_change(Subject::File(kept)), 3);
    queue.trim(3, 0);
    assert_eq!(queue.last_change(Subject::File(kept)), 0);
    assert_eq!(queue.last_change(Subject::File(emptied)), 5);
}

/// The write before a lost one counted as the last, so its file passed for complete.
#[test]
fn the_files_before_lost_operations_never_count_as_complete() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("queue");
    let [marked, complete, last] = [3, 4, 5].map(Ino);
    let queue = Queue::create(&dir, WRITER, 0, 0).unwrap();
    for ino in [marked, complete]
        .into_iter()
        .chain([last; DOUBTED_OPERATIONS])
    {
        write(&queue, ino, b"a");
    }
    let end = queue.end();
    let doubted = |known_end| {
        let left = Queue::read(&dir).unwrap();
        left.doubt_losses(known_end, |ino| ino == marked);
        [marked, complete, last].map(|ino| left.last_filling(ino) == NEVER)
    };
    assert_eq!(doubted(end), [false; 3]);
    assert_eq!(doubted(end + 1), [true, false, true]);
    queue.begin_segment().unwrap();
    write(&queue, last, b"b");
    queue.begin_segment().unwrap();
    write(&queue, ROOT, b"c");
    fs::write(segment_path(&dir, 2), "damage").unwrap();
    assert_eq!(doubted(end), [true, false, true]);
}
