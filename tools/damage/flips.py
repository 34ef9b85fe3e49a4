#!/usr/bin/env python3
"""Flips random bits in the heaps of a mount, an agent, a metadata node or a command, while a job copies safe files.

After each trial, `qsfs extract` must give these files from all disks, and without any one of them. Mirrors and backups
must be usable. A crash is acceptable. A flip can change a path, so the processes run in a sandbox of bubblewrap. Run it
as root.
"""

import argparse
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from home import BACKUP_DELAY_S, JOB_S, Home

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
PANIC_CODE = 101
LOGGED_BYTES = 32


def flip_one(pid: int, dice: random.Random) -> str:
    """Flips a bit in a used page of the heaps or stacks, and says where. Raises OSError if the page is gone."""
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
                mask = 1 << dice.randrange(8)
                os.pwrite(memory.fileno(), bytes([byte ^ mask]), address)
                around = os.pread(memory.fileno(), LOGGED_BYTES, address - address % LOGGED_BYTES)
                return f"{time.time():.3f} {address:#x} ^ {mask:#04x} gives {around.hex()}"
    raise ProcessLookupError(pid)


@dataclass(frozen=True)
class Job:
    target: str
    run: Callable[[Home], None]
    disks: int = 3
    policy: str = "2+1"
    prepare: Callable[[Home], None] = lambda _: None
    judge: Callable[[Home, bool], Counter[str]] = Home.judge
    # The mean time between two flips, which spreads them over the job.
    pause_s: float = 0.01
    # Bits are only flipped while a file matches this pattern.
    window: str = "*"
    # For a window of milliseconds, the process is stopped and gets so many flips at once.
    burst: int = 1
    timeout_s: int = JOB_S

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
    Job("command", Home.mirror, prepare=Home.prepare_mirror, judge=Home.judge_mirror),
    Job("command", Home.recover, prepare=Home.prepare_recovery, judge=Home.judge_recovery),
    Job(
        "metad",
        Home.back_up_locally,
        judge=Home.judge_local_backups,
        pause_s=0.0005,
        window="metad/backups/*.part",
        burst=10,
    ),
    Job(
        "metad",
        Home.back_up_to_backends,
        judge=Home.judge_stored_backup,
        pause_s=0.002,
        window="metad/backups/outgoing",
        burst=10,
        timeout_s=BACKUP_DELAY_S + JOB_S,
    ),
    Job("command", Home.move, prepare=Home.prepare_move, judge=Home.judge_move, pause_s=0.06),
    Job("mount", Home.move, prepare=Home.prepare_move, judge=Home.judge_move, pause_s=0.06),
]
HARMS = ["damaged mirror", "lost", "wrong", "lost without a disk", "unreadable"]
COLUMNS = ["trials", "flips", "harmless", "caught", "crashed", "failed", *HARMS]


def work(home: Home, job: Job, outcome: Counter[str]) -> None:
    try:
        job.run(home)
    except (OSError, RuntimeError, subprocess.TimeoutExpired) as error:
        print(f"{job} has failed: {error!r:.300}")
        outcome["failed"] = 1


def flip_burst(target: subprocess.Popen[bytes], burst: int, dice: random.Random) -> int:
    flips = 0
    if burst > 1:
        target.send_signal(signal.SIGSTOP)
    with open("flips.log", "a") as log, contextlib.suppress(OSError):
        while flips < burst:
            print(flip_one(target.pid, dice), file=log)
            flips += 1
    if burst > 1:
        target.send_signal(signal.SIGCONT)
    return flips


def attempt(home: Home, job: Job, flips_max: int) -> Counter[str]:
    """Runs the job once under flips."""
    outcome: Counter[str] = Counter()
    home.daemons.pop("command", None)
    worker = threading.Thread(target=work, args=(home, job, outcome))
    worker.start()
    while worker.is_alive() and job.target not in home.daemons:
        time.sleep(job.pause_s)
    target = home.daemons[job.target]
    deadline = time.monotonic() + job.timeout_s
    while worker.is_alive() and target.poll() is None and time.monotonic() < deadline:
        if outcome["flips"] < flips_max and any(Path().glob(job.window)):
            outcome["flips"] += flip_burst(target, job.burst, home.dice)
        time.sleep(home.dice.expovariate(1 / job.pause_s))
    if job.target == "command":
        target.kill()
        outcome["crashed"] = target.wait() < 0 or target.returncode == PANIC_CODE
    else:
        # The agent needs a moment to delete what the job has replaced.
        time.sleep(3)
        outcome["crashed"] = target.poll() is not None
        home.kill()
    worker.join()
    return outcome


def trial(home: Home, job: Job, flips_max: int) -> Counter[str]:
    outcome = Counter({"trials": 1})
    home.fill()
    job.prepare(home)
    while True:
        last = attempt(home, job, flips_max - outcome["flips"])
        outcome += last
        # A command has a small heap and soon crashes, so it is repeated while flips are left.
        if not (job.target == "command" and last["failed"] and last["flips"] and outcome["flips"] < flips_max):
            break
    outcome["caught"] = Path(f"{job.target}.log").read_text(errors="replace").count("memory of this machine")
    outcome += job.judge(home, bool(last["failed"]))
    outcome["harmless"] = not (outcome["crashed"] or outcome["failed"] or is_harmful(outcome))
    return outcome


def is_harmful(outcome: Counter[str]) -> bool:
    return any(outcome[column] for column in HARMS)


def campaign(arguments: argparse.Namespace) -> int:
    dice = random.Random(arguments.seed)
    totals: defaultdict[str, Counter[str]] = defaultdict(Counter)
    jobs = [job for job in JOBS if arguments.only in str(job)]
    while len(totals) < len(jobs) or sum(total["flips"] for total in totals.values()) < arguments.flips:
        job = min(jobs, key=lambda job: totals[str(job)]["flips"] if str(job) in totals else -1)
        with tempfile.TemporaryDirectory(dir=arguments.inside) as dir, contextlib.chdir(dir):
            home = Home(arguments.program, job.disks, job.policy, dice)
            try:
                outcome = trial(home, job, arguments.per_trial)
            finally:
                home.kill()
            print(f"{job}: {dict(+outcome)}", flush=True)
            if is_harmful(outcome):
                print(*Path(f"{job.target}.log").read_text(errors="replace").splitlines()[-15:], sep="\n")
                if arguments.keep:
                    subprocess.run(["cp", "--archive", dir, arguments.keep], check=False)
                    print(f"kept in {arguments.keep / Path(dir).name}")
        totals[str(job)] += outcome
    print("== report\n| process and job | " + " | ".join(COLUMNS) + " |")
    for name, total in totals.items():
        print(f"| {name} | " + " | ".join(str(int(total[column])) for column in COLUMNS) + " |")
    return any(map(is_harmful, totals.values()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=lambda path: Path(path).resolve(strict=True))
    parser.add_argument("--flips", type=int, default=700, help="each job runs once, and more until so many flips")
    parser.add_argument("--per-trial", type=int, default=100, help="the most flips in one trial")
    parser.add_argument("--only", default="", help="runs the jobs with this text in their name")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", type=lambda path: Path(path).resolve(strict=True), help="gets each harmful trial")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside:
        return campaign(arguments)
    with tempfile.TemporaryDirectory() as dir:
        sandbox = ["bwrap", "--ro-bind", "/", "/", "--dev", "/dev", "--dev-bind", "/dev/fuse", "/dev/fuse"]
        sandbox += ["--proc", "/proc", "--tmpfs", "/run"]
        sandbox += ["--tmpfs", dir, "--unshare-net", "--unshare-pid", "--die-with-parent", "--cap-add", "ALL"]
        sandbox += ["--bind", str(arguments.keep), str(arguments.keep)] if arguments.keep else []
        # A machine that has QSFS installed keeps its own settings and sockets out of reach.
        sandbox += [word for own in ["/etc/qsfs", "/var/lib/qsfs"] if Path(own).exists() for word in ["--tmpfs", own]]
        return subprocess.call([*sandbox, sys.executable, "-B", *sys.argv, "--inside", dir])


if __name__ == "__main__":
    sys.exit(main())
