#!/usr/bin/env python3
"""Flips random bits in the heaps of a mount, an agent or a metadata node, while a job rewrites files that were safe.

After each trial, `qsfs extract` must give these files from all disks, and without any one of them. A crash is
acceptable. A flip can change a path, so the processes run in a sandbox of bubblewrap. Run it as root.
"""

import argparse
import contextlib
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from home import JOB_S, Home

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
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
