"""Runs the reader as a user does, and describes directories in the form of the listings of the released data."""

import hashlib
import os
import stat
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import qsfs_reader as reader

PROJECT = Path(__file__).resolve().parents[3]
READER = PROJECT / "tools/reader/qsfs_reader.py"
PATIENCE_S = 300
INCOMPLETE = 14
SPARSE_DIGESTS: dict[tuple[int, bytes], str] = {}


def digest(path: Path) -> str:
    """Hashes equal sparse files only once, because each release has one with 1 GiB."""
    status = path.stat()
    with path.open("rb") as file:
        if status.st_size < 1 << 28:
            return hashlib.file_digest(file, "sha256").hexdigest()
        outline = hashlib.sha256()
        offset = 0
        while offset < status.st_size:
            try:
                start = os.lseek(file.fileno(), offset, os.SEEK_DATA)
            except OSError:
                break
            offset = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            outline.update(f"{start}-{offset}".encode() + os.pread(file.fileno(), offset - start, start))
    key = (status.st_size, outline.digest())
    if key not in SPARSE_DIGESTS:
        with path.open("rb") as file:
            SPARSE_DIGESTS[key] = hashlib.file_digest(file, "sha256").hexdigest()
    return SPARSE_DIGESTS[key]


def describe(top: Path, path: Path) -> str:
    status = path.lstat()
    body = os.readlink(path) if path.is_symlink() else digest(path) if path.is_file() else ""
    names = sorted(os.listxattr(path, follow_symlinks=False))
    xattrs = {name: os.getxattr(path, name, follow_symlinks=False).hex() for name in names}
    sizes = "0 0 0" if stat.S_ISDIR(status.st_mode) else f"{status.st_size} {status.st_mtime_ns} {status.st_nlink}"
    return f"{str(path.relative_to(top))!r} {status.st_mode:o} {status.st_uid}:{status.st_gid} {sizes} {xattrs} {body}"


def paths_below(top: Path) -> list[Path]:
    return [Path(parent, name) for parent, directories, files in os.walk(top) for name in directories + files]


def listing(top: Path) -> set[str]:
    return {describe(top, path) for path in paths_below(top)}


def zero(path: Path, offset: int, size: int = 512) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes(size))


class QuietReport(reader.Report):
    def note(self, text: str) -> None:
        pass


class ReaderTest(unittest.TestCase):
    maxDiff = None

    def setUp(self) -> None:
        self.scratch = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="qsfs-reader-")))
        self.output = ""

    def read(self, kits: list[Path], sources: list[Path], *options: str, code: int = 0) -> Path:
        """Extracts to a new directory, which it returns, and checks the exit code."""
        target = Path(tempfile.mkdtemp(dir=self.scratch)) / "files"
        arguments = [*(f"--kit={kit}" for kit in kits), *(f"--from={source}" for source in sources), *options]
        if not {"--list", "--to"} & set(options):
            arguments.append(f"--to={target}")
        done = subprocess.run(
            [sys.executable, "-B", READER, *arguments], capture_output=True, text=True, timeout=PATIENCE_S, check=False
        )
        self.output = done.stdout + done.stderr
        self.assertNotIn("Traceback", self.output)
        self.assertEqual(done.returncode, code, self.output)
        return target
