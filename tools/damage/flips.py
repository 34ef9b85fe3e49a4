#!/usr/bin/env python3
"""Flips random bits in the heaps of a mount, an agent or a metadata node, while a job rewrites files that were safe.

After each trial, `qsfs extract` must give these files from all disks, and without any one of them. A crash is
acceptable. A flip can change a path, so the processes run in a sandbox of bubblewrap. Run it as root.
"""

import argparse
import contextlib
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from specimen import PATIENCE_S, wait_for

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# A flip can make a job hang, which is like a crash.
JOB_S = 40
PAUSE_S = 0.01


def flip_one(pid: int, dice: random.Random) -> None:
    """Flips a bit in a used page of the heaps or stacks. Raises OSError if the process or the page is gone."""
    spans = []
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        bounds, rights, _, _, inode = line.split()[:5]
        if rights == "rw-p" and inode == "0":
            spans.append(range(*(int(address, 16) // PAGE_BYTES for address in bounds.split("-"))))
    if not spans:
        raise ProcessLookupError(pid)
    with open(f"/proc/{pid}/pagemap", "rb", 0) as pages, open(f"/proc/{pid}/mem", "r+b", 0) as memory:
        for span in dice.choices(spans, [len(span) for span in spans], k=1_000):
            page = dice.choice(span)
            if int.from_bytes(os.pread(pages.fileno(), 8, page * 8), sys.byteorder) >> 63:
                address = page * PAGE_BYTES + dice.randrange(PAGE_BYTES)
                byte = int.from_bytes(os.pread(memory.fileno(), 1, address))
                os.pwrite(memory.fileno(), bytes([byte ^ (1 << dice.randrange(8))]), address)
                return
    raise ProcessLookupError(pid)


class Home:
    """One machine with the volume `files`, in the working directory. Replaced shards are deleted after a second."""

    def __init__(self, program: Path, disks: int, policy: str) -> None:
        self.program = program
        self.disks = [f"disk{number}" for number in range(disks)]
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self.safe: dict[str, bytes] = {}
        self.kit = "rotated.kit"
        self.environment = {"PATH": os.environ["PATH"], "HOME": os.getcwd(), "TMPDIR": os.getcwd()}
        self.environment |= {"QSFS_METRICS": "off", "QSFS_WEB": "off"}
        machine = "--name nas --location home --no-serve"
        self.run(f"metad bootstrap {machine} --listen 127.0.0.1:7400 --data metad --tombstone-grace 1s")
        self.start_metad()
        Path("token").write_text(self.run("token create --role agent"))
        backends = " ".join(f"--backend {disk}=1GiB" for disk in self.disks)
        self.run(f"agent join {machine} --token-file token --listen 127.0.0.1:7410 --data agent {backends}")
        self.start_agent()
        self.run(f"volume create files --policy {policy} --retain 0")
        Path("mnt").mkdir()
        self.serve("mount", "mount --foreground files mnt --state-dir state --max-at-risk off --upload-limit 16MB")
        wait_for("the mount", lambda: os.path.ismount("mnt"))

    def call(self, line: str, timeout_s: int = PATIENCE_S) -> subprocess.CompletedProcess[str]:
        command = [str(self.program), *line.split()]
        return subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=timeout_s, check=False
        )

    def run(self, line: str, timeout_s: int = PATIENCE_S) -> str:
        done = self.call(line, timeout_s)
        if done.returncode:
            raise RuntimeError(f"qsfs {line}: {done.stdout}{done.stderr}")
        return done.stdout

    def serve(self, role: str, line: str) -> None:
        with open(f"{role}.log", "a") as log:
            command = [str(self.program), *line.split()]
            self.daemons[role] = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)

    def start_metad(self) -> None:
        self.serve("metad", "metad serve --data metad")
        wait_for("metad", lambda: self.call("metad members").returncode == 0)

    def start_agent(self) -> None:
        self.serve("agent", "agent serve --data agent")
        wait_for("the backends", lambda: self.call("backend list").stdout.count(" up ") >= len(self.disks) - 1)

    def kill(self) -> None:
        for daemon in self.daemons.values():
            daemon.kill()
            daemon.wait(PATIENCE_S)
        subprocess.run(["umount", "--lazy", "mnt"], capture_output=True, check=False)

    def fill(self, dice: random.Random) -> None:
        """Stores photos, texts and small files, with files between them that a compaction can drop."""
        for number in range(60):
            self.safe[f"photo-{number}"] = dice.randbytes(300_000)
            self.safe[f"text-{number}"] = dice.randbytes(50_000).hex().encode()
            self.safe |= {f"note-{number}-{note}": dice.randbytes(300) for note in range(5)}
        for name, contents in self.safe.items():
            Path("mnt", name).write_bytes(contents)
            if name.startswith("photo"):
                Path("mnt", f"filler-{name}").write_bytes(dice.randbytes(700_000))
        self.run("sync ./mnt")
        self.run(f"key rotate ./mnt --new-kit {self.kit} --apply")
        self.run("sync ./mnt")
        self.run("cache evict --all ./mnt")

    def repeat(self, line: str, is_done: Callable[[str], bool]) -> None:
        deadline = time.monotonic() + JOB_S
        while not is_done(self.run(line, JOB_S)):
            if time.monotonic() > deadline:
                raise TimeoutError(line)
            time.sleep(0.5)

    def push(self) -> None:
        """Pushes new contents, and so much journal that a checkpoint follows."""
        Path("mnt/new").write_bytes(os.urandom(16_000_000))
        for number in range(600):
            os.setxattr("mnt/new", "user.note", bytes([number % 2]) * 60_000)
        self.repeat("sync ./mnt", lambda _: "checkpoint was taken" in Path("mount.log").read_text(errors="replace"))
        self.run("sync ./mnt", JOB_S)

    def compact(self) -> None:
        for path in Path("mnt").glob("filler-*"):
            path.unlink()
        self.repeat("sync ./mnt", lambda _: any(Path("state/datafiles").glob("*.data.pushed")))
        self.run("sync ./mnt", JOB_S)

    def reencrypt(self) -> None:
        self.run("key reencrypt ./mnt", JOB_S)

    def reencode(self) -> None:
        self.run("volume set files --policy 2+1 --apply", JOB_S)
        time.sleep(2)
        self.repeat("heal status", lambda said: "nothing to do" in said)

    def drain(self) -> None:
        self.run(f"backend drain 1 --apply --wait {JOB_S}s")

    def harmed(self, disks: list[str]) -> Counter[str]:
        shutil.rmtree("out", ignore_errors=True)
        self.call(f"extract --kit {self.kit} --to out " + " ".join(f"--from {disk}" for disk in disks))
        found = {name: Path("out", name) for name in self.safe}
        lost = sum(not path.is_file() for path in found.values())
        wrong = sum(path.is_file() and path.read_bytes() != self.safe[name] for name, path in found.items())
        return Counter({"lost": lost, "wrong": wrong})


@dataclass(frozen=True)
class Job:
    target: str
    run: Callable[[Home], None]
    disks: int = 3
    policy: str = "2+1"

    def __str__(self) -> str:
        return f"{self.target}, {self.run.__name__}"


JOBS = [
    Job("mount", Home.push),
    Job("mount", Home.compact),
    Job("mount", Home.reencrypt),
    Job("agent", Home.reencode, policy="1+1"),
    Job("agent", Home.drain, disks=4),
    Job("agent", Home.reencrypt),
    Job("metad", Home.reencrypt),
]
COLUMNS = ["trials", "flips", "caught", "crashed", "failed", "lost", "wrong", "lost without a disk", "unreadable"]


def work(home: Home, job: Job, outcome: Counter[str]) -> None:
    try:
        job.run(home)
    except (OSError, RuntimeError, subprocess.TimeoutExpired):
        outcome["failed"] = 1


def trial(home: Home, job: Job, flips_max: int, dice: random.Random) -> Counter[str]:
    outcome = Counter({"trials": 1})
    home.fill(dice)
    target = home.daemons[job.target]
    worker = threading.Thread(target=work, args=(home, job, outcome))
    worker.start()
    deadline = time.monotonic() + JOB_S
    while worker.is_alive() and target.poll() is None and time.monotonic() < deadline:
        if outcome["flips"] < flips_max:
            with contextlib.suppress(OSError):
                flip_one(target.pid, dice)
                outcome["flips"] += 1
        time.sleep(dice.expovariate(1 / PAUSE_S))
    # The agent needs a moment to delete what the job has replaced.
    time.sleep(3)
    outcome["crashed"] = target.poll() is not None
    home.kill()
    worker.join()
    outcome["caught"] = Path(f"{job.target}.log").read_text(errors="replace").count("memory of this machine")
    outcome += home.harmed(home.disks)
    subsets = ([disk for disk in home.disks if disk != missing] for missing in home.disks)
    outcome["lost without a disk"] = max(home.harmed(disks).total() for disks in subsets)
    # An extraction does not read the records.
    home.start_metad()
    home.start_agent()
    checked = home.call(f"fsck files --kit {home.kit} --read-data")
    if checked.returncode:
        outcome["unreadable"] = 1
        print(f"fsck has ended with {checked.returncode}: {checked.stdout}{checked.stderr}")
    return outcome


def is_harmful(outcome: Counter[str]) -> bool:
    return any(outcome[column] for column in COLUMNS[COLUMNS.index("lost") :])


def campaign(arguments: argparse.Namespace) -> int:
    dice = random.Random(arguments.seed)
    totals: defaultdict[str, Counter[str]] = defaultdict(Counter)
    jobs = [job for job in JOBS if arguments.only in str(job)]
    while sum(total["flips"] for total in totals.values()) < arguments.flips:
        job = min(jobs, key=lambda job: totals[str(job)]["flips"])
        with tempfile.TemporaryDirectory(dir=arguments.inside) as dir, contextlib.chdir(dir):
            home = Home(arguments.program, job.disks, job.policy)
            try:
                outcome = trial(home, job, arguments.per_trial, dice)
            finally:
                home.kill()
            print(f"{job}: {dict(+outcome)}", flush=True)
            if is_harmful(outcome):
                print(*Path(f"{job.target}.log").read_text(errors="replace").splitlines()[-15:], sep="\n")
        totals[str(job)] += outcome
    print("== report\n| process and job | " + " | ".join(COLUMNS) + " |")
    for name, total in totals.items():
        print(f"| {name} | " + " | ".join(str(int(total[column])) for column in COLUMNS) + " |")
    return any(map(is_harmful, totals.values()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=lambda path: Path(path).resolve(strict=True))
    parser.add_argument("--flips", type=int, default=700, help="trials go on until so many bits are flipped")
    parser.add_argument("--per-trial", type=int, default=100, help="the most flips in one trial")
    parser.add_argument("--only", default="", help="runs the jobs with this text in their name")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside:
        return campaign(arguments)
    with tempfile.TemporaryDirectory() as dir:
        sandbox = ["bwrap", "--ro-bind", "/", "/", "--dev", "/dev", "--dev-bind", "/dev/fuse", "/dev/fuse"]
        sandbox += ["--proc", "/proc", "--tmpfs", "/run"]
        sandbox += ["--tmpfs", dir, "--unshare-net", "--unshare-pid", "--die-with-parent", "--cap-add", "ALL"]
        # A machine that has QSFS installed keeps its own settings and sockets out of reach.
        sandbox += [word for own in ["/etc/qsfs", "/var/lib/qsfs"] if Path(own).exists() for word in ["--tmpfs", own]]
        return subprocess.call([*sandbox, sys.executable, "-B", *sys.argv, "--inside", dir])


if __name__ == "__main__":
    sys.exit(main())
