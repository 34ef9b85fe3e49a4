"""Damages a file for the time of one case."""

import ctypes
import enum
import errno
import os
import stat
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from structures import overlap

SECTOR_BYTES = 512
# The kernel reads whole pages, so an unreadable sector costs this much.
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# These are requests of `linux/fuse.h`.
FORGET, GETATTR, OPEN, READ, INIT, INTERRUPT = 2, 3, 14, 15, 26, 36
LIBC = ctypes.CDLL(None, use_errno=True)


class Fault(enum.Enum):
    BIT = "flipped bit"
    SECTOR = "zeroed sector"
    READ_ERROR = "read error"
    MISSING = "missing file"


@dataclass(frozen=True)
class Damage:
    fault: Fault
    path: Path
    offset: int

    @property
    def span(self) -> range:
        sizes = {Fault.BIT: 1, Fault.SECTOR: SECTOR_BYTES, Fault.READ_ERROR: PAGE_BYTES, Fault.MISSING: 1 << 40}
        start = self.offset - self.offset % sizes[self.fault]
        return range(start, start + sizes[self.fault])

    def hits(self, path: Path, span: range) -> bool:
        return bool(overlap(span, self.span)) and path == self.path

    def __str__(self) -> str:
        return f"{self.fault.value} at {self.offset} of {self.path}"

    @contextmanager
    def applied(self) -> Iterator[None]:
        intact = self.path.read_bytes()
        if self.fault == Fault.READ_ERROR:
            with unreadable(self.path, intact, self.span):
                yield
            return
        if self.fault == Fault.MISSING:
            self.path.unlink()
        else:
            span = overlap(self.span, range(len(intact)))
            flipped = intact[self.offset] ^ (1 << self.offset % 8)
            wrong = bytes([flipped]) if self.fault == Fault.BIT else bytes(len(span))
            self.path.write_bytes(intact[: span.start] + wrong + intact[span.stop :])
        try:
            yield
        finally:
            self.path.write_bytes(intact)


@contextmanager
def unreadable(path: Path, contents: bytes, bad: range) -> Iterator[None]:
    """Mounts a FUSE filesystem of one file over `path`, so that the kernel fails each read of `bad` with EIO."""
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
    if LIBC.mount(b"bad-sector", bytes(path), b"fuse", ctypes.c_ulong(0), options.encode()):
        raise OSError(ctypes.get_errno(), f"cannot mount over {path}")
    server = threading.Thread(target=serve, args=(device, contents, bad), daemon=True)
    server.start()
    try:
        yield
    finally:
        if LIBC.umount(bytes(path)):
            raise OSError(ctypes.get_errno(), f"cannot unmount {path}")
        server.join()


def serve(device: int, contents: bytes, bad: range) -> None:
    answers = {
        # The protocol has version 7.22, and there is no read-ahead.
        INIT: struct.pack("=II12xI", 7, 22, PAGE_BYTES),
        # The attributes are valid for an hour, and are the inode, the size, the mode and the number of links.
        GETATTR: struct.pack("=Q8xQQ44xII20x", 3600, 1, len(contents), stat.S_IFREG | 0o400, 1),
        OPEN: bytes(16),
    }
    try:
        while True:
            request = os.read(device, 1 << 17)
            opcode, number = struct.unpack_from("=4xIQ", request)
            error = 0 if opcode in answers else errno.ENOSYS
            answer = answers.get(opcode, b"")
            if opcode == READ:
                offset, size = struct.unpack_from("=48xQI", request)
                error = errno.EIO if overlap(range(offset, offset + size), bad) else 0
                answer = b"" if error else contents[offset : offset + size]
            if opcode not in (FORGET, INTERRUPT):
                os.write(device, struct.pack("=IiQ", 16 + len(answer), -error, number) + answer)
    except OSError as ended:
        # An unmount gives one of these errors.
        if ended.errno not in (errno.ENODEV, errno.ENOENT):
            raise
    finally:
        os.close(device)
