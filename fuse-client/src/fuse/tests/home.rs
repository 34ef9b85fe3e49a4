//! The caches of a mount that can change its role.

use super::*;
use qsfs_fs::namespace::{Ino, RenameMode};
use rustix::fs::{AtFlags, StatxFlags, statx};

/// Mounts a standby that follows the writer of this store.
fn standby(store: Arc<MemoryStore>) -> Option<Mounted> {
    Mounted::prepared(store, true, FileSystem::set_standby)
}

/// After each write, the new mtime made the kernel drop all pages of the file.
#[test]
fn a_write_keeps_the_other_pages_of_its_file() {
    let Some(home) = standby(Arc::new(MemoryStore::new(64 << 20))) else {
        return;
    };
    home.filesystem.start_writing(Caller::current()).unwrap();
    home.handle().enter_role(true).unwrap();
    python(
        r"
import ctypes, mmap, os, sys
PAGE, PAGES = mmap.PAGESIZE, 256
path = f'{sys.argv[1]}/database'
file = os.open(path, os.O_CREAT | os.O_RDWR)
os.write(file, b'a' * PAGE * PAGES)
mapped = mmap.mmap(file, 0)
def through_mapping():
    mapped[0] = ord('b'); mapped.flush()
for name, change in {
    'a write': lambda: os.pwrite(file, b'b' * PAGE, 0),
    'an append': lambda: os.pwrite(file, b'b', PAGE * PAGES),
    'a write through a mapping': through_mapping,
    'a new time': lambda: os.utime(file, (1, 1)),
    'another open': lambda: open(path).close(),
}.items():
    os.pread(file, PAGE * PAGES, 0)
    change(); os.fstat(file)
    resident = (ctypes.c_ubyte * PAGES)()
    start = ctypes.byref(ctypes.c_char.from_buffer(mapped))
    assert ctypes.CDLL(None).mincore(start, ctypes.c_size_t(PAGE * PAGES), resident) == 0
    cached = sum(page & 1 for page in resident)
    assert cached > PAGES * 0.9, f'{cached} pages are left after {name}'
",
        &home,
    );
}

/// No remount drops the unused names here, as when another filesystem covers the mount.
#[test]
fn unused_and_missing_names_are_taken_back() {
    if kernel_is_before([6, 5]) {
        return skip("this kernel cannot expire names");
    }
    let Some(home) = standby(Arc::new(MemoryStore::new(1 << 20))) else {
        return;
    };
    let (filesystem, caller) = (&home.filesystem, Caller::current());
    filesystem.start_writing(caller).unwrap();
    home.handle().enter_role(true).unwrap();
    fs::write(home.path.join("former"), "").unwrap();
    let exist = || ["former", "later"].map(|name| home.path.join(name).exists());
    assert_eq!(exist(), [true, false]);
    filesystem.stop_writing();
    home.handle().take_promises_back().unwrap();

    // This stands for the replay of another writer's change.
    filesystem.start_writing(caller).unwrap();
    let [from, to] = [&b"former"[..], b"later"].map(|name| (Ino::ROOT, name));
    filesystem
        .rename(from, to, RenameMode::Replace, caller)
        .unwrap();
    assert_eq!(exist(), [false, true]);
}

/// A writer and a standby that replays only when it is told to.
struct Pair {
    writer: Mounted,
    standby: Mounted,
}

impl Pair {
    fn new() -> Option<Self> {
        let writer = Mounted::new()?;
        let standby = standby(Arc::clone(&writer.store))?;
        Some(Self { writer, standby })
    }

    fn replay(&self) {
        let namespace = self.standby.filesystem.namespace();
        let applied = usize::try_from(namespace.applied_sequence()).unwrap();
        for record in &self.writer.store.journal()[applied..] {
            namespace.replay(record).unwrap();
        }
    }
}

/// Returns the size that the mount reports now.
fn present_size(file: &fs::File) -> u64 {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let found = statx(file, "", flags, StatxFlags::BASIC_STATS).unwrap();
    found.stx_size
}

fn contents(file: &fs::File) -> Vec<u8> {
    let mut bytes = vec![0; 4096];
    let read = file.read_at(&mut bytes, 0).unwrap();
    bytes.truncate(read);
    bytes
}

/// The invalidator pauses after each round, so most of these changes are looked at before it has come to them.
#[test]
fn a_new_size_never_shows_with_old_pages() {
    let Some(pair) = Pair::new() else { return };
    let [written, shown] = [&pair.writer.path, &pair.standby.path];
    let writer = fs::File::create(written.join("file")).unwrap();
    pair.replay();
    let reader = fs::File::open(shown.join("file")).unwrap();
    // In each round, the file gets one more byte, and all its bytes get its size as their value.
    for round in 1..=240_u8 {
        contents(&reader);
        let wanted = vec![round; usize::from(round)];
        writer.write_all_at(&wanted, 0).unwrap();
        let directory = round.to_string();
        fs::create_dir(written.join(&directory)).unwrap();
        fs::hard_link(written.join("file"), written.join(&directory).join("link")).unwrap();
        pair.replay();
        if round % 3 == 0 {
            assert_eq!(fs::read_dir(shown.join(&directory)).unwrap().count(), 1);
        }
        let size = match round % 3 {
            1 => present_size(&reader),
            _ => fs::metadata(shown.join(&directory).join("link"))
                .unwrap()
                .len(),
        };
        let read = contents(&reader);
        let is_current = read
            .iter()
            .all(|byte| u64::from(*byte) >= size && *byte > 0);
        assert!(is_current && read.len() as u64 >= size, "{size}: {read:?}");
    }
    block_until("the last size", || reader.metadata().unwrap().len() == 240);
    assert_eq!(contents(&reader), [240; 240]);
}

/// The kernel sends FORGET for an inode that it finds under the name of another, and keeps it with its pages.
#[test]
fn a_new_writer_has_no_former_pages_of_a_file_that_was_renamed_over_another() {
    let Some(pair) = Pair::new() else { return };
    let [written, shown] = [&pair.writer.path, &pair.standby.path];
    fs::write(written.join("file"), "").unwrap();
    fs::write(written.join("file.new"), "former").unwrap();
    pair.replay();
    let only_path = rustix::fs::OFlags::PATH;
    let held = rustix::fs::open(shown.join("file.new"), only_path, rustix::fs::Mode::empty());
    assert_eq!(fs::read(shown.join("file.new")).unwrap(), b"former");
    let ino = || fs::metadata(shown.join("file")).unwrap().ino();
    let replaced = ino();
    fs::rename(written.join("file.new"), written.join("file")).unwrap();
    pair.replay();
    block_until("the name shows the other file", || ino() != replaced);
    let writer = fs::File::options().write(true).open(written.join("file"));
    writer.unwrap().write_all_at(b"latest", 0).unwrap();
    pair.replay();
    let standby = &pair.standby;
    standby.filesystem.start_writing(Caller::current()).unwrap();
    standby.handle().enter_role(true).unwrap();
    assert_eq!(fs::read(shown.join("file")).unwrap(), b"latest");
    drop(held.unwrap());
}

/// The kernel reads the last page while it still has the former size, and nothing tells it to drop that page.
#[test]
fn a_file_that_has_grown_before_it_was_opened_shows_its_end() {
    let Some(pair) = Pair::new() else { return };
    let [written, shown] = [&pair.writer, &pair.standby].map(|mount| mount.path.join("file"));
    fs::write(&written, "early").unwrap();
    pair.replay();
    assert_eq!(fs::read(&shown).unwrap(), b"early");
    fs::write(&written, "early and late").unwrap();
    pair.replay();
    let reader = fs::File::open(&shown).unwrap();
    contents(&reader);
    // The kernel reports the first close in the background, so the size may be held back for a moment.
    block_until("the new size", || present_size(&reader) == 14);
    assert_eq!(contents(&reader), b"early and late");
}

#[test]
fn an_append_right_after_a_takeover_follows_the_last_line_of_the_former_writer() {
    let store = Arc::new(MemoryStore::new(64 << 20));
    let Some(mounted) = Mounted::prepared(store, false, FileSystem::set_standby) else {
        return;
    };
    let (filesystem, path) = (&mounted.filesystem, mounted.path.join("log"));
    fs::write(&path, "1\n").unwrap();
    let ino = fs::metadata(&path).unwrap().ino();
    // The kernel keeps the size that it has just got, and learns as little of this write as of a replayed one.
    let ino = Ino(ino);
    filesystem
        .write(ino, 2, b"2\n", false, Caller::current())
        .unwrap();
    filesystem.stop_writing();
    filesystem.start_writing(Caller::current()).unwrap();
    let mut log = fs::File::options().append(true).open(&path).unwrap();
    log.write_all(b"3\n").unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), "1\n2\n3\n");
}
