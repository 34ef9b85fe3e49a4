"""Programs that use two shared mounts of one volume, and check statements of the manual's page Semantics.

Usage: programs.py A B PID NAME...
A and B are one directory on two mounts, and PID is the process of the mount B. Each function NAME runs in a new
subdirectory. The directory `small` in A may have a quota of 64 KiB.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import select
import shutil
import signal
import socket
import sqlite3
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.restype = ctypes.c_void_p
PAGE = os.sysconf("SC_PAGE_SIZE")
FLOCK = "hhqqi4x"


def errno_of(call: Callable[[], object]) -> int:
    try:
        call()
    except OSError as error:
        return error.errno or -1
    return 0


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(0.02)


def open_file(path: Path, flags: int = 0) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT | flags)


def shell(directory: Path, script: str) -> "subprocess.Popen[str]":
    pipe = subprocess.PIPE
    return subprocess.Popen(["bash", "-c", script], cwd=directory, stdin=pipe, stdout=pipe, text=True)


def next_line(program: "subprocess.Popen[str]") -> str:
    assert program.stdout
    return program.stdout.readline().strip()


@contextlib.contextmanager
def asleep() -> Iterator[None]:
    """Stops the mount B."""
    os.kill(int(sys.argv[3]), signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(int(sys.argv[3]), signal.SIGCONT)


def map_file(path: Path) -> int | None:
    """Returns the address of a shared mapping without a descriptor, or None if the kernel has none."""
    file = os.open(path, os.O_RDWR)
    address: int = LIBC.mmap(None, ctypes.c_size_t(PAGE), 3, 1, file, ctypes.c_long(0))
    failure = ctypes.get_errno() if address == ctypes.c_void_p(-1).value else 0
    os.close(file)
    assert failure in (0, errno.ENODEV), failure
    return None if failure else address


def unmap(address: int) -> None:
    assert LIBC.munmap(ctypes.c_void_p(address), ctypes.c_size_t(PAGE)) == 0


def directories_move(a: Path, b: Path) -> None:
    """The machines work off a queue of directories, while another program keeps the first directory busy."""
    for name in ("todo", "doing", "done"):
        (a / name).mkdir()
    ended = threading.Event()

    def keep_busy() -> None:
        while not ended.is_set():
            (a / "todo/note").touch()
            (a / "todo/note").unlink()

    busy = threading.Thread(target=keep_busy)
    busy.start()
    try:
        for job in map(str, range(10)):
            (a / "todo" / job / "inner").mkdir(parents=True)
            numbers = [(a / "todo" / job / name).stat().st_ino for name in (".", "inner")]
            (b / "todo" / job).rename(b / "doing" / job)
            (a / "doing" / job / "inner").rename(a / "done" / f"{job}-inner")
            (a / "doing" / job).rename(a / "done" / job)
            (b / "done" / job).rename(b / "done" / f"{job}-inner" / "outer")
            moved = [a / "done" / f"{job}-inner" / name for name in ("outer", ".")]
            assert [path.stat().st_ino for path in moved] == numbers
    finally:
        ended.set()
        busy.join()


def dot_dot_never_leads_to_a_former_parent(a: Path, b: Path) -> None:
    for parent in ("old", "new"):
        (a / parent).mkdir()
        (a / parent / "file").write_text(parent)
    (a / "old/moved/inner").mkdir(parents=True)
    inner = os.open(b / "old/moved/inner", os.O_RDONLY)
    os.chdir(b / "old/moved")
    (a / "old/moved").rename(a / "old/renamed")
    assert Path("../file").read_text() == "old"
    (a / "old/renamed").rename(a / "new/moved")
    wait_for("the end of the window", lambda: errno_of(Path("../file").read_text))
    for call in (
        Path("../file").unlink,
        Path("../created").touch,
        lambda: os.listdir(".."),
        lambda: os.chdir(".."),
        lambda: os.open("../../file", os.O_RDONLY, dir_fd=inner),
    ):
        assert errno_of(call) == errno.ESTALE
    Path("own").write_text("works")
    assert os.stat(".") and (b / "old/file").read_text() == "old"
    os.chdir(b / "new/moved")
    assert (Path("own").read_text(), Path("../file").read_text()) == ("works", "new")
    os.close(inner)
    os.chdir("/")


def a_name_shows_all_that_was_written(a: Path, b: Path) -> None:
    (b / "tree/below").mkdir(parents=True)
    for written, publish, source, name in (
        ("renamed", os.rename, "renamed", "1"),
        ("linked", os.link, "linked", "2"),
        ("tree/below/file", os.rename, "tree", "3/below/file"),
    ):
        file = open_file(b / written)
        os.write(file, b"whole")
        publish(b / source, b / name[0])
        assert name[0] in os.listdir(a) and (a / name).read_text() == "whole"
        os.close(file)
    synchronous = open_file(b / "synchronous", os.O_DSYNC)
    os.write(synchronous, b"settled")
    with asleep():
        assert (a / "synchronous").read_text() == "settled"
    os.close(synchronous)


def a_file_whose_writes_have_failed_gets_no_name(a: Path, b: Path) -> None:
    small = b.parent / "small"
    (small / "tree").mkdir()
    (small / "file").write_text("precious")
    for name in ("new", "tree/new"):
        file = open_file(small / name)
        os.write(file, bytes(70_000))
        assert errno_of(lambda: os.close(file)) == errno.EDQUOT  # noqa: B023
    for call in (
        lambda: os.rename(small / "new", small / "file"),
        lambda: os.rename(small / "new", small / "file"),
        lambda: os.link(small / "new", small / "link"),
        lambda: os.rename(small / "tree", small / "moved"),
    ):
        assert errno_of(call) == errno.EDQUOT
    assert (a.parent / "small/file").read_text() == "precious"
    (small / "new").write_text("shorter")
    (small / "new").rename(small / "file")
    file = open_file(small / "tree/new")
    assert [errno_of(lambda: os.fsync(file)) for _ in range(2)] == [errno.EDQUOT, 0]
    os.close(file)
    (small / "tree/new").rename(small / "known to be empty")


def a_program_waits_for_space_once(a: Path, b: Path) -> None:
    """Another machine removes files all the time, so space always seems to be about to return."""
    churn = shell(a, "while :; do echo x > file; rm file; echo; sleep 0.3; done")
    next_line(churn)
    # With a wait for each batch or each file, this would outlast the test's deadline.
    for number in range(20):
        file = open_file(b.parent / "small" / f"large-{number}")
        written = errno_of(lambda: os.write(file, bytes(12 << 20 if number == 0 else 70_000)))  # noqa: B023
        assert errno.EDQUOT in (written, errno_of(lambda: os.close(file)))  # noqa: B023
    churn.kill()
    churn.wait()


def mappings_travel_as_whole_pages(a: Path, b: Path) -> None:
    for digit in b"123456789":
        (a / "file").write_bytes(b"0" * PAGE)
        if (address := map_file(b / "file")) is None:
            return
        ctypes.memset(address, digit, PAGE)
        unmap(address)
        assert (a / "file").read_bytes() == bytes([digit]) * PAGE
    mapped = map_file(b / "file")
    assert mapped and ctypes.string_at(mapped, 1) == b"9"
    (a / "file").write_bytes(b"x" * PAGE)
    wait_for("the mapping to change", lambda: (b / "file").stat() and ctypes.string_at(mapped, 1) == b"x")
    unmap(mapped)


def sqlite_survives_a_sleep_in_a_transaction(a: Path, b: Path) -> None:
    """The machine that has slept must not remove the journal, which belongs to the other machine by then."""
    awake = sqlite3.connect(a / "db", isolation_level=None, timeout=120)
    awake.executescript(
        "pragma cache_size = 10; create table account(id integer primary key, balance, pad); "
        "with recursive n(i) as (select 1 union all select i + 1 from n where i < 300) "
        "insert into account select i, 100, randomblob(1000) from n"
    )
    sleeping = sqlite3.connect(b / "db", isolation_level=None, timeout=120)
    sleeping.execute("begin immediate")
    sleeping.execute("select balance from account where id = 1").fetchall()
    with asleep():
        awake.execute("begin immediate")
        awake.execute("update account set balance = 0")
    try:
        sleeping.execute("update account set balance = 101 where id = 1")
        sleeping.execute("commit")
        raise AssertionError("a transaction was committed without its lock")
    except sqlite3.OperationalError:
        sleeping.close()
    awake.execute("rollback")
    awake.close()
    again = sqlite3.connect(b / "db", isolation_level=None, timeout=120)
    assert again.execute("select count(*) from account where balance = 100").fetchone() == (300,)
    assert again.execute("pragma integrity_check").fetchone() == ("ok",)
    again.execute("delete from account")
    again.close()


def a_lost_lock_fences_its_program_and_no_other(a: Path, b: Path) -> None:
    """The process that has asked for the lock has ended, and children of its shell make the changes."""
    (a / "guarded").write_text("old")
    holder = shell(
        b,
        "exec 9> lock; flock 9; echo locked; read -r; "
        "for change in 'touch created' 'rm guarded' 'dd if=/dev/zero of=guarded count=1 conv=notrunc'; do "
        "$change 9>&- 2> /dev/null || echo -n 'refused '; done; exec 9>&-; touch afterwards && echo free",
    )
    assert next_line(holder) == "locked"
    innocent, unnamed, lock = open_file(b / "innocent"), open_file(b / "unnamed"), open_file(a / "lock")
    (b / "unnamed").unlink()
    with asleep():
        fcntl.flock(lock, fcntl.LOCK_EX)
    os.write(innocent, b"goes on")
    os.close(innocent)
    assert holder.communicate("\n")[0] == "refused refused refused free\n"
    assert sorted(os.listdir(a)) == ["afterwards", "guarded", "innocent", "lock"]
    assert ((a / "guarded").read_text(), (a / "innocent").read_text()) == ("old", "goes on")
    os.close(lock)
    errno_of(lambda: os.close(unnamed))


def some_things_stay_on_one_machine(a: Path, b: Path) -> None:
    events = LIBC.inotify_init()
    assert LIBC.inotify_add_watch(events, bytes(a), 0x100) >= 0
    (b / "remote").touch()
    assert (a / "remote").exists() and not select.select([events], [], [], 0)[0]
    (a / "local").touch()
    assert b"local" in os.read(events, 4096)

    leased = os.open(a / "remote", os.O_RDONLY)
    fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    (b / "remote").write_text("changed")
    assert fcntl.fcntl(leased, fcntl.F_GETLEASE) == fcntl.F_RDLCK

    directories = [os.open(path, os.O_RDONLY) for path in (a, b, a)]
    outcomes = [errno_of(lambda: fcntl.flock(one, fcntl.LOCK_EX | fcntl.LOCK_NB)) for one in directories]  # noqa: B023
    assert outcomes == [0, 0, errno.EAGAIN]

    os.mkfifo(a / "fifo")
    reader = os.open(a / "fifo", os.O_RDONLY | os.O_NONBLOCK)
    assert errno_of(lambda: os.open(b / "fifo", os.O_WRONLY | os.O_NONBLOCK)) == errno.ENXIO
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        server.bind(f"/proc/self/fd/{directories[0]}/socket")
        server.listen()
        assert client.connect_ex(f"/proc/self/fd/{directories[1]}/socket") == errno.ECONNREFUSED

    shutil.copy("/bin/sleep", a / "sleep")
    running = subprocess.Popen([a / "sleep", "600"])
    assert errno_of(lambda: open_file(a / "sleep")) == errno.ETXTBSY
    os.close(open_file(b / "sleep"))
    running.kill()
    running.wait()

    os.utime(a / "remote", (1, 2))
    assert (b / "remote").read_text() and (b / "remote").stat().st_atime == 1
    for descriptor in (events, leased, reader, *directories):
        os.close(descriptor)


def locks_of_other_machines_have_no_holder_and_no_deadlock_check(a: Path, b: Path) -> None:
    here, there = open_file(a / "file"), open_file(b / "file")
    fcntl.lockf(here, fcntl.LOCK_EX, 1, 0)
    fcntl.lockf(there, fcntl.LOCK_EX, 1, 1)
    found = fcntl.fcntl(here, fcntl.F_GETLK, struct.pack(FLOCK, fcntl.F_WRLCK, 0, 1, 1, 0))
    assert struct.unpack(FLOCK, found) == (fcntl.F_WRLCK, 0, 1, 1, 0)
    file = os.fstat(here)
    listed = f"{os.major(file.st_dev):02x}:{os.minor(file.st_dev):02x}:{file.st_ino} "
    assert listed not in Path("/proc/locks").read_text()

    def interrupt(*_: object) -> None:
        raise InterruptedError(errno.EINTR, "a signal")

    other = threading.Thread(target=fcntl.lockf, args=(there, fcntl.LOCK_EX, 1, 0))
    other.start()
    signal.signal(signal.SIGALRM, interrupt)
    signal.alarm(1)
    assert errno_of(lambda: fcntl.lockf(here, fcntl.LOCK_EX, 1, 1)) == errno.EINTR
    os.close(here)
    other.join()
    os.close(there)


def appends_go_to_the_true_end(a: Path, b: Path) -> None:
    logs = [open_file(path / "log", os.O_APPEND) for path in (a, b)]
    os.write(logs[0], b"first")
    os.fsync(logs[0])
    os.write(logs[1], b"2")
    os.fsync(logs[1])
    assert (a / "log").read_text() == "first2" and os.lseek(logs[1], 0, os.SEEK_CUR) in (1, 6)

    record_bytes = 1020 << 10 if PAGE == 4096 else 64 << 10
    os.ftruncate(logs[0], 0)

    def append(log: int) -> None:
        for _ in range(3):
            os.write(log, bytes([log]) * record_bytes)
        os.close(log)

    writers = [threading.Thread(target=append, args=(log,)) for log in logs]
    for step in (threading.Thread.start, threading.Thread.join):
        for writer in writers:
            step(writer)
    whole = (a / "log").read_bytes()
    records = [set(whole[at : at + record_bytes]) for at in range(0, len(whole), record_bytes)]
    assert list(map(len, records)) == [1] * 6

    (a / "short").write_text("1")
    behind = open_file(b / "short")
    (a / "short").write_text("123")
    os.pwritev(behind, [b"x"], 0, os.RWF_APPEND)
    os.fsync(behind)
    assert (a / "short").read_text() == "1x3"
    (a / "short").write_text("1234")
    wait_for("the new size", lambda: os.fstat(behind).st_size == 4)
    source, sink = os.pipe()
    os.sendfile(sink, behind, 0, 100)
    assert os.read(source, 100) == b"1234"
    for descriptor in (behind, source, sink):
        os.close(descriptor)


def attributes_of_directories_and_link_counts_follow(a: Path, b: Path) -> None:
    (a / "file").touch()
    os.link(a / "file", a / "link")
    directory = os.open(b, os.O_RDONLY)
    assert (b / "file").stat().st_nlink == 2
    (a / "link").unlink()
    a.chmod(0o711)
    wait_for("the link count", lambda: (b / "file").stat().st_nlink == 1)
    wait_for("the mode", lambda: os.fstat(directory).st_mode & 0o777 == 0o711)
    os.close(directory)


def main() -> None:
    for name in sys.argv[4:]:
        print(name, file=sys.stderr)
        a, b = (Path(root) / name for root in sys.argv[1:3])
        a.mkdir()
        globals()[name](a, b)


main()
