"""Uses a mount in many ways until its standard input is closed, and checks that it has noticed nothing."""

import fcntl
import mmap
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

root = sys.argv[1]
stop = threading.Event()


def create(name, text):
    file = os.open(f"{root}/{name}", os.O_RDWR | os.O_CREAT | os.O_EXCL)
    os.write(file, text)
    return file


def stored(file):
    """Reads from the mount instead of the kernel's cache."""
    os.fsync(file)
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(file, 1 << 24, 0)


def load(name):
    """Most of these calls fail if an earlier one was lost, or if they are executed twice."""
    log = create(f"{name}.log", b"")
    rounds = 0
    while not stop.wait(0.005):
        os.mkdir(f"{root}/{name}")
        file = create(f"{name}/a", b"a")
        os.rename(f"{root}/{name}/a", f"{root}/{name}/b")
        os.unlink(f"{root}/{name}/b")
        os.rmdir(f"{root}/{name}")
        os.ftruncate(file, 16 * mmap.PAGESIZE)
        # The mount answers this seek only after further requests, which write the page back.
        with mmap.mmap(file, 0) as pages:
            pages[2 * mmap.PAGESIZE] = 1
            assert os.lseek(file, 2 * mmap.PAGESIZE, os.SEEK_DATA) == 2 * mmap.PAGESIZE
        os.close(file)
        os.write(log, b"%d\n" % rounds)
        rounds += 1
        if rounds % 20 == 0:
            os.fsync(log)
    assert stored(log) == b"".join(b"%d\n" % n for n in range(rounds))


unlinked = create("unlinked", b"before")
second_handle = os.open(f"{root}/unlinked", os.O_RDONLY)
os.unlink(f"{root}/unlinked")
unlinked_later = create("later", b"before")
unnamed = os.open(root, os.O_TMPFILE | os.O_RDWR)
os.write(unnamed, b"before")
mapped = create("mapped", b"..")
mapping = mmap.mmap(mapped, 2)
mapping[:1] = b"a"
fcntl.flock(mapped, fcntl.LOCK_EX)
os.mkdir(f"{root}/list")
names = [f"{n:0200}" for n in range(400)]
for name in names:
    os.mknod(f"{root}/list/{name}")
listing = os.scandir(f"{root}/list")
first = next(listing)
os.mkdir(f"{root}/removed")
os.chdir(f"{root}/removed")
os.rmdir(f"{root}/removed")

with ThreadPoolExecutor(3) as threads:
    loads = threads.map(load, "xyz")
    print(flush=True)
    sys.stdin.read()
    stop.set()
    list(loads)

os.close(second_handle)
os.unlink(f"{root}/later")
for file in unlinked, unlinked_later, unnamed:
    os.write(file, b" after")
    assert stored(file) == b"before after"
os.link(f"/proc/self/fd/{unnamed}", "named", dst_dir_fd=os.open(root, os.O_RDONLY))
try:
    fcntl.flock(os.open(f"{root}/mapped", os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    sys.exit("the lock is lost")
except BlockingIOError:
    pass
mapping[1:] = b"b"
mapping.close()
assert stored(mapped) == b"ab"
assert [entry.name for entry in [first, *listing]] == names
# A shared mount forgets a removed directory at once.
if "--shared" not in sys.argv:
    os.chmod(".", 0o700)
    assert os.stat(".").st_nlink == 0
