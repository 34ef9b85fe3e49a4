//! Data and holes, as programs see them that count in blocks.

use super::{Mounted, kernel_is_before, python};
use qsfs_fs::namespace::Time;

/// Defines `build`, which makes a disk image as `truncate` and `dd` do, and `check`, which compares the ranges of its
/// data with the blocks that were written.
pub(super) const IMAGE: &str = r"
import fcntl, mmap, os, struct, sys
P = mmap.PAGESIZE
SIZE = 40 * P + 100
def build(path):
    with open(path, 'wb', 0) as image:
        image.truncate(SIZE)
        for at, length in (2 * P + 1024, 3 * P), (6 * P + 9, 1), (9 * P - 1, 2), (20 * P, P), (SIZE - 50, 1):
            os.pwrite(image.fileno(), b'x' * length, at)
def check(path):
    image = os.open(path, os.O_RDONLY)
    # This is FIGETBSZ, by which bmaptool divides the offsets.
    assert struct.unpack('I', fcntl.ioctl(image, 2, bytes(4))) == (P,)
    assert P % os.fstatvfs(image).f_bsize == 0
    found, hole = [], 0
    while hole < SIZE:
        data = os.lseek(image, hole, os.SEEK_DATA)
        hole = os.lseek(image, data, os.SEEK_HOLE)
        found.append((data, hole))
    assert found == [(2 * P, 7 * P), (8 * P, 10 * P), (20 * P, 21 * P), (40 * P, SIZE)], (path, found)
    for at, data, hole in (6 * P + 99, 6 * P + 99, 7 * P), (7 * P + 5, 8 * P, 7 * P + 5), (SIZE - 1, SIZE - 1, SIZE):
        assert (os.lseek(image, at, os.SEEK_DATA), os.lseek(image, at, os.SEEK_HOLE)) == (data, hole), (path, at)
";

/// Defines `SHOWS_MAPPED_HOLES` for a script: whether a file that may be mapped shows its holes.
pub(super) fn for_this_kernel(script: &str) -> String {
    let shows = u8::from(!kernel_is_before([6, 16]));
    format!("SHOWS_MAPPED_HOLES = {shows}{script}")
}

/// Holes were reported exact to the byte, and `bmaptool copy` silently left out the last bytes before each hole.
#[test]
fn data_and_holes_are_whole_blocks_as_on_ext4() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    let on_the_mount = r"
import subprocess
build(f'{sys.argv[1]}/image')
check(f'{sys.argv[1]}/image')
# The local disk confirms what `check` expects, if it is an ext4 with blocks of one page.
local = os.path.dirname(sys.argv[1])
kind = subprocess.check_output(['stat', '-fc', '%t %S', local], text=True).strip()
if kind == f'ef53 {P}':
    build(f'{local}/image')
    check(f'{local}/image')
";
    python(&format!("{IMAGE}{on_the_mount}"), &mounted);
    let filesystem = &mounted.filesystem;
    filesystem
        .create_snapshot(b"s", false, Time::now())
        .unwrap();
    let in_a_snapshot = "check(f'{sys.argv[1]}/.snapshots/s/image')";
    python(&format!("{IMAGE}{in_a_snapshot}"), &mounted);
}

/// The kernel sends `SEEK_DATA` without writing back pages changed through mappings, so `cp` skipped them as holes.
#[test]
fn what_is_stored_through_a_mapping_is_no_hole() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    let script = r"
import mmap, os, subprocess, sys, time
root, P = sys.argv[1], mmap.PAGESIZE
path = os.path.join(root, 'data')
open(path, 'w').close()
os.truncate(path, 64 * P)
assert os.stat(path).st_blocks == 0
f = open(path, 'r+b')
m = mmap.mmap(f.fileno(), 0)
reader = os.open(path, os.O_RDONLY)
def ranges():
    found, at = [], 0
    while True:
        try: data = os.lseek(reader, at, os.SEEK_DATA)
        except OSError as e:
            assert e.errno == 6
            return found
        at = os.lseek(reader, data, os.SEEK_HOLE)
        found.append((data // P, at // P))
def check(expected): assert ranges() == (expected if SHOWS_MAPPED_HOLES else [(0, 64)]), ranges()
check([])
def store(page): m[page * P:page * P + 4] = b'page'
for page in 3, 9, 10, 63: store(page)
# A program that looks for holes by the number of blocks must not take the file for one.
assert os.stat(path).st_blocks > 0
archive = subprocess.run(['tar', '-C', root, '--sparse', '-cf', '-', 'data'], stdout=subprocess.PIPE, check=True).stdout
assert archive.count(b'page') == 4, archive.count(b'page')
check([(3, 4), (9, 11), (63, 64)])
# Behind data that is known, and in a hole that was written back before.
for page in 11, 12, 30: store(page)
if SHOWS_MAPPED_HOLES:
    assert os.lseek(reader, 9 * P, os.SEEK_HOLE) == 13 * P
    assert os.lseek(reader, 13 * P, os.SEEK_DATA) == 30 * P
check([(3, 4), (9, 13), (30, 31), (63, 64)])
store(20)
copy = os.path.join(root, 'copy')
subprocess.run(['cp', path, copy], check=True)
assert open(copy, 'rb').read() == m[:]
if SHOWS_MAPPED_HOLES: assert os.stat(copy).st_blocks * 512 < 20 * P
m.close(); f.close()
# The kernel tells the mount only after `close` that the file is closed.
deadline = time.monotonic() + 60
while not SHOWS_MAPPED_HOLES and ranges() == [(0, 64)] and time.monotonic() < deadline: time.sleep(0.01)
assert ranges() == [(3, 4), (9, 13), (20, 21), (30, 31), (63, 64)]
";
    python(&for_this_kernel(script), &mounted);
}

/// Before Linux 6.16, a page was taken for a hole while its writeback waited in the kernel's queue.
#[test]
fn a_page_that_is_being_written_back_is_no_hole() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    let script = r"
import ctypes, mmap, os, sys
P, SYNC_FILE_RANGE_WRITE = mmap.PAGESIZE, 2
sync_file_range = ctypes.CDLL(None).sync_file_range
sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
for number in range(10):
    file = os.open(f'{sys.argv[1]}/{number}', os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, 400 * P)
    with mmap.mmap(file, 0) as pages:
        # Each of these pages needs a request of its own, so the last one waits behind many others.
        for page in range(0, 400, 2): pages[page * P] = 1
        assert sync_file_range(file, 0, 0, SYNC_FILE_RANGE_WRITE) == 0
        assert os.lseek(file, 398 * P, os.SEEK_DATA) == 398 * P
    os.close(file)
";
    python(script, &mounted);
}
