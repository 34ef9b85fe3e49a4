//! `O_TMPFILE` and birth times.

use super::{Mounted, kernel_is_before, python};
use qsfs_fs::namespace::Time;
use qsfs_wait::block_until;
use std::fs;
use std::io::ErrorKind;
use std::time::SystemTime;

#[test]
fn a_file_without_a_name_inherits_from_its_directory_and_can_be_linked() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    python(
        r"
import errno, os, struct, sys
os.chdir(sys.argv[1])
os.umask(0o077)
here = os.open('.', os.O_RDONLY)
def link(fd, name):
    try: os.link(f'/proc/self/fd/{fd}', name, dst_dir_fd=here, follow_symlinks=True)
    except OSError as e: return e.errno
os.mkdir('d')
group = 4321 if os.geteuid() == 0 else os.getegid()
os.chown('d', -1, group)
os.chmod('d', 0o2770)
entries = [(1, 7, -1), (2, 6, 1234), (4, 5, -1), (16, 7, -1), (32, 0, -1)]
os.setxattr('d', 'system.posix_acl_default', b'\2\0\0\0' + b''.join(struct.pack('<HHi', *e) for e in entries))
os.utime('d', ns=(5, 5))
fd = os.open('d', os.O_TMPFILE | os.O_RDWR, 0o666)
os.write(fd, b'first')
made = os.fstat(fd)
assert (made.st_nlink, made.st_mode, made.st_gid) == (0, 0o100660, group), made
assert os.listdir('d') == [] and os.stat('d').st_mtime_ns == 5
assert os.listxattr(fd) == ['system.posix_acl_access']
assert link(fd, 'd') == errno.EEXIST
assert link(fd, 'd/named') is None
os.write(fd, b' second')
assert os.fstat(fd).st_nlink == 1 and os.stat('d/named').st_ino == made.st_ino
os.close(fd)

fd = os.open('.', os.O_TMPFILE | os.O_WRONLY | os.O_EXCL, 0o666)
assert os.fstat(fd).st_mode == 0o100600
assert link(fd, 'never') == errno.ENOENT

os.mkdir('gone')
fd = os.open('gone', os.O_TMPFILE | os.O_RDWR)
os.rmdir('gone')
os.write(fd, b'lost')
assert link(fd, 'briefly') is None
os.unlink('briefly')
assert link(fd, 'again') == errno.ENOENT
assert os.pread(fd, 9, 0) == b'lost' and os.listdir('.') == ['d']
",
        &mounted,
    );
    mounted.handle().drop_kernel_pages().unwrap();
    assert_eq!(
        fs::read(mounted.path.join("d/named")).unwrap(),
        b"first second"
    );
    // The kernel tells of a closed file in the background.
    let namespace = mounted.filesystem.namespace();
    block_until("the files without a name are removed", || {
        namespace.inodes() == 3
    });
    assert_eq!(namespace.contradictions().unwrap(), [].into());
}

#[test]
fn the_birth_time_is_that_of_the_creation_also_in_snapshots() {
    let before_mount = SystemTime::now();
    let Some(mounted) = Mounted::new() else {
        return;
    };
    if let Err(error) = fs::metadata(&mounted.path).unwrap().created() {
        // An older kernel shows no birth time, rather than a wrong one.
        assert!(
            kernel_is_before([6, 6]) && error.kind() == ErrorKind::Unsupported,
            "{error}"
        );
        return;
    }
    let born = |name: &str| {
        fs::metadata(mounted.path.join(name))
            .unwrap()
            .created()
            .unwrap()
    };
    let before = SystemTime::now();
    let file = fs::File::create(mounted.path.join("file")).unwrap();
    let after = SystemTime::now();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    file.set_len(5).unwrap();
    fs::rename(mounted.path.join("file"), mounted.path.join("moved")).unwrap();
    mounted
        .filesystem
        .create_snapshot(b"s", false, Time::now())
        .unwrap();
    assert!((before_mount..=before).contains(&born("")));
    assert!((before..=after).contains(&born("moved")));
    assert_eq!(born(".snapshots/s/moved"), born("moved"));
}
