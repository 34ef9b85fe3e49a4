"""The released commits, and their sources and programs from the project's history."""

import os
import shutil
import subprocess
from pathlib import Path

# Oldest first.
RELEASES = ["1bb4389", "11cf0ff", "d4203de5", "7dc4f32f", "d220db25", "6825deb2"]
ROOT = Path(__file__).resolve().parents[1]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()


def extract(commit: str, directory: Path) -> None:
    """Replaces the directory with the files of the commit."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode != 0:
        raise SystemExit(f"release {commit} is not in the history of this clone; run `git fetch --unshallow`")
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


def build(commit: str) -> Path:
    """Returns the program of a release, as the tests build it. It is built once, and then kept."""
    program = TARGET / "test-upgrade" / f"qsfs-{commit}"
    if not program.exists():
        source = program.with_name(commit)
        extract(commit, source)
        subprocess.run(["cargo", "build", "--locked", "-p", "qsfs", "--target-dir=target"], cwd=source, check=True)
        (source / "target/debug/qsfs").rename(program)
        shutil.rmtree(source)
    return program
