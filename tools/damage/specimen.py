"""Lets a real cluster write a small volume, and records what each push has stored.

The directory of a specimen gets the disks twice. `running/` is a copy from while the agent ran, so it has a tail with
unpushed changes, and no index snapshots. `stopped/` and `mirror/` are from after the unmount.
"""

import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from structures import MARK, StoredObject, datafile_of, datafiles_on, frames, is_idle, parse_object

PATIENCE_S = 300
# A file is a list of parts with random bytes. Each part is found again in the datafiles of the writer.
Tree = dict[str, tuple[bytes, ...]]


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE_S} s for {what}")
        time.sleep(0.2)


@dataclass
class Step:
    """The files and snapshots after some changes, and the newest pushed journal or checkpoint."""

    tree: Tree
    head: int
    # If the changes are not pushed, these parts of the tail files have them.
    tail: dict[Path, range]


class Specimen:
    def __init__(self, program: Path, policy: str, seed: int) -> None:
        self.program = program
        self.policy = policy
        self.needed, self.parity = map(int, policy.split("+"))
        self.dir = Path(policy)
        self.kit = self.dir / "rotated.kit"
        self.random = random.Random(seed)
        self.tree: Tree = {}
        self.steps: list[Step] = []
        self.objects: dict[int, StoredObject] = {}
        self.extents: dict[bytes, tuple[int, int]] = {}
        self.daemons: list[subprocess.Popen[bytes]] = []
        (self.dir / "mnt").mkdir(parents=True)
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.dir.absolute()),
            "QSFS_METRICS": "off",
            "QSFS_WEB": "off",
        }

    def make(self) -> None:
        self.start_cluster()
        self.write_until_checkpoint()
        self.write_journals()
        self.write_tail()
        self.run("umount ./mnt")
        self.add_step()
        self.run("mirror files mirror")
        for daemon in reversed(self.daemons):
            daemon.terminate()
            daemon.wait(PATIENCE_S)
        (self.dir / "disks").rename(self.dir / "stopped")
        self.find_contents()

    def run(self, line: str, may_fail: bool = False) -> str:
        done = subprocess.run(
            [self.program, *line.split()],
            cwd=self.dir, env=self.environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False,
        )
        if done.returncode and not may_fail:
            raise RuntimeError(f"qsfs {line}: {done.stdout}{done.stderr}")
        return done.stdout

    def serve(self, role: str) -> None:
        with (self.dir / f"{role}.log").open("w") as log:
            command = [str(self.program), role, "serve", "--data", role]
            self.daemons.append(subprocess.Popen(command, cwd=self.dir, env=self.environment, stdout=log, stderr=log))

    def start_cluster(self) -> None:
        machine = "--name nas --location home --no-serve"
        self.run(f"metad bootstrap {machine} --listen 127.0.0.1:7400 --data metad --tombstone-grace 1s")
        self.serve("metad")
        wait_for("metad", lambda: self.run("metad members", may_fail=True))
        (self.dir / "token").write_text(self.run("token create --role agent"))
        count = self.needed + self.parity
        disks = " ".join(f"--backend disks/{number}=2GiB" for number in range(count))
        self.run(f"agent join {machine} --token-file token --listen 127.0.0.1:7410 --data agent {disks}")
        self.serve("agent")
        wait_for("the backends", lambda: self.run("backend list").count(" up ") == count)
        self.run(f"volume create files --policy {self.policy} --retain 0")
        self.run("mount files ./mnt --state-dir state --max-at-risk off")

    def append(self, name: str, size: int) -> None:
        part = self.random.randbytes(size)
        with (self.dir / "mnt" / name).open("ab") as file:
            file.write(part)
        self.tree[name] = (*self.tree.get(name, ()), part)

    def add_files(self, prefix: str, count: int) -> None:
        for number in range(count):
            self.append(f"{prefix}-{number}", self.random.randrange(20_000, 40_000))

    def remove(self, name: str) -> None:
        (self.dir / "mnt" / name).unlink()
        del self.tree[name]

    def snapshot(self, name: str) -> None:
        self.run(f"snapshot create ./mnt {name}")
        self.tree |= {f".snapshots/{name}/{path}": parts for path, parts in self.tree.items() if path[0] != "."}
        self.push()

    def pushed(self, stream: str) -> dict[int, Path]:
        return {int(path.name[:16], 16): path for path in self.dir.glob(f"state/datafiles/*.{stream}.pushed")}

    def tail_ends(self) -> dict[Path, int]:
        ends = {}
        for path in self.dir.glob("disks/*/tails/*/0*"):
            copy = self.dir / "running" / path.relative_to(self.dir / "disks")
            entries = [frame for frame in frames(path.read_bytes()) if frame.kind != MARK]
            ends[copy] = entries[-1].value.stop if entries else 0
        return ends

    def add_step(self) -> None:
        self.steps.append(Step(dict(self.tree), max(self.pushed("meta")), {}))

    def push(self) -> None:
        self.run("sync ./mnt")
        self.add_step()

    def add_ballast(self) -> None:
        """Stores data that no case extracts, because a 0-db writes no index snapshot for a small datafile."""
        self.append("ballast", self.needed * (4 << 20))
        self.run("snapshot create ./mnt ballast")
        self.remove("ballast")
        self.run("sync ./mnt")

    def write_until_checkpoint(self) -> None:
        (self.dir / "mnt/album").mkdir()
        self.run("sync ./mnt")
        self.run(f"key rotate ./mnt --new-kit {self.kit.name} --apply")
        self.add_ballast()
        self.add_files("album/photo", 60)
        self.snapshot("early")
        self.remove("album/photo-7")
        self.append("log", 3_000)
        self.add_files("old", 5)
        self.run("sync ./mnt")
        former = self.pushed("meta")
        # Only the first journal has the former key, so this makes a checkpoint and moves no contents.
        self.run("key reencrypt ./mnt")
        wait_for("a checkpoint", lambda: not any(path.exists() for path in former.values()))
        checkpoint = min(self.pushed("meta"))
        self.steps = [Step(dict(self.tree), checkpoint, {})]
        disks = list(self.dir.glob("disks/*"))
        wait_for("the deletions", lambda: all(former.keys().isdisjoint(datafiles_on(disk)) for disk in disks))
        self.run("mirror files mirror --create")

    def write_journals(self) -> None:
        self.add_files("album/new", 8)
        self.append("log", 3_000)
        self.push()
        self.snapshot("late")
        self.remove("old-1")
        self.append("old-1", 100_000)
        self.push()
        (self.dir / "mnt/old-2").rename(self.dir / "mnt/album/moved")
        self.tree["album/moved"] = self.tree.pop("old-2")
        self.append("note", 100)
        self.push()
        self.append("log", 3_000)
        self.add_files("newest", 3)
        self.push()

    def add_unpushed(self, name: str) -> None:
        before = self.tail_ends()
        self.append(name, 9_000)
        wait_for("the tail", lambda: any(end > before.get(path, 0) + 9_000 for path, end in self.tail_ends().items()))
        wait_for("a mark in the tail", lambda: all(map(is_idle, self.dir.glob("disks/*/tails/*/0*"))))
        self.add_step()
        spans = {path: range(before.get(path, 0), end) for path, end in self.tail_ends().items()}
        self.steps[-1].tail = {path: span for path, span in spans.items() if span}

    def write_tail(self) -> None:
        for number in range(5):
            self.add_unpushed(f"unpushed-{number}")
        wait_for("the labels", lambda: all((disk / "qsfs-label").exists() for disk in self.dir.glob("disks/*")))
        wait_for("idle disks", lambda: all(map(is_idle, self.dir.glob("disks/*/pieces/*.zdb"))))
        shutil.copytree(self.dir / "disks", self.dir / "running")

    def find_contents(self) -> None:
        for path in self.dir.glob("mirror/*/objects/*/meta-*"):
            kind = "checkpoint" if datafile_of(path) == self.steps[0].head else "journal"
            self.objects[datafile_of(path)] = parse_object(kind, path.read_bytes())
        plain = {datafile: path.read_bytes() for datafile, path in self.pushed("data").items()}
        for part in {part for parts in self.tree.values() for part in parts}:
            [self.extents[part]] = [(datafile, raw.find(part)) for datafile, raw in plain.items() if part in raw]
        for datafile in {datafile for datafile, _ in self.extents.values()}:
            [path] = self.dir.glob(f"mirror/*/objects/*/data-{datafile:016x}-*")
            self.objects[datafile] = parse_object("contents", path.read_bytes())
