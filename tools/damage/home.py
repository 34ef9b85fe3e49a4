"""The machine on which `flips.py` runs a trial, with its jobs and the checks that follow them."""

import os
import random
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from specimen import PATIENCE_S, wait_for

# A flip can make a job hang, which is like a crash.
JOB_S = 40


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
