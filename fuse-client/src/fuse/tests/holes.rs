//! Data and holes, as programs see them that count in blocks.

use super::{Mounted, python};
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
