"""The machine on which `flips.py` runs a trial, with its jobs and the checks that follow them."""

import json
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
# The leader stores a backup on the backends so long after a change of the set-up.
BACKUP_DELAY_S = 60
MACHINE = "--name nas --location home"
MIRROR = "mirror files mirror"
RECOVER = "recover mirror mirror --kit rotated.kit --policy 2+1"


class Home:
    """One machine with the volume `files`, in the working directory. Replaced shards are deleted after a second."""

    def __init__(self, program: Path, disks: int, policy: str, dice: random.Random) -> None:
        self.program = program
        self.dice = dice
        self.disks = [f"disk{number}" for number in range(disks)]
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self.safe: dict[str, bytes] = {}
        self.mirrored: dict[str, bytes] = {}
        self.kit = "rotated.kit"
        self.environment = {"PATH": os.environ["PATH"], "HOME": os.getcwd(), "TMPDIR": os.getcwd()}
        self.environment |= {"QSFS_METRICS": "off", "QSFS_WEB": "off"}
        self.create_cluster()
        self.run(f"volume create files --policy {policy} --retain 0")
        Path("mnt").mkdir()
        self.serve("mount", "mount --foreground files mnt --state-dir state --max-at-risk off --upload-limit 16MB")
        wait_for("the mount", lambda: os.path.ismount("mnt"))

    def create_cluster(self) -> None:
        self.run(f"metad bootstrap {MACHINE} --no-serve --listen 127.0.0.1:7400 --data metad --tombstone-grace 1s")
        self.start_metad()
        Path("token").write_text(self.run("token create --role agent"))
        backends = " ".join(f"--backend {disk}=1GiB" for disk in self.disks)
        self.run(f"agent join {MACHINE} --no-serve --token-file token --listen 127.0.0.1:7410 --data agent {backends}")
        self.start_agent()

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

    def run_exposed(self, line: str) -> None:
        """Runs a command as the process `command`, which can get flips."""
        self.serve("command", line)
        if self.daemons["command"].wait(JOB_S):
            raise RuntimeError(self.daemons["command"].returncode, Path("command.log").read_bytes()[-200:])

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

    def write_files(self, dir: str, prefix: str) -> None:
        """Writes photos, texts and small files."""
        for number in range(60):
            files = {f"photo-{number}": self.dice.randbytes(300_000)}
            files[f"text-{number}"] = self.dice.randbytes(50_000).hex().encode()
            files |= {f"note-{number}-{note}": self.dice.randbytes(300) for note in range(5)}
            for name, contents in files.items():
                self.safe[prefix + name] = contents
                Path(dir, prefix + name).write_bytes(contents)
                if name.startswith("photo") and not prefix:
                    Path(dir, f"filler-{name}").write_bytes(self.dice.randbytes(700_000))

    def fill(self) -> None:
        """Stores the first files, with files between them that a compaction can drop."""
        self.write_files("mnt", "")
        self.run("sync ./mnt")
        self.run(f"key rotate ./mnt --new-kit {self.kit} --apply")
        self.run("sync ./mnt")
        self.run("cache evict --all ./mnt")

    def repeat(self, line: str, is_done: Callable[[str], bool], timeout_s: int = JOB_S) -> None:
        deadline = time.monotonic() + timeout_s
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

    def prepare_mirror(self) -> None:
        """Makes the first state of the mirror, and pushes files for the second."""
        self.run(MIRROR)
        self.mirrored = dict(self.safe)
        self.write_files("mnt", "later-")
        self.run("sync ./mnt")

    def mirror(self) -> None:
        self.run_exposed(MIRROR)

    def prepare_recovery(self) -> None:
        """Replaces the cluster by an empty one, so that only the mirror has the files."""
        self.run(MIRROR)
        self.kill()
        for dir in [*self.disks, "metad", "agent", "state", ".config"]:
            shutil.rmtree(dir)
        self.create_cluster()
        # A repetition waits for the lease of the crashed command.
        self.run("metad settings --lease-ttl 2s")

    def recover(self) -> None:
        self.run_exposed(RECOVER)

    def back_up_locally(self) -> None:
        for number in range(8):
            self.run(f"metad backup --data metad --to {number}.backup", JOB_S)

    def back_up_to_backends(self) -> None:
        began_ms = time.time() * 1_000
        self.run("metad settings --rebuilds 8")
        self.repeat("status --json", lambda said: stored_ms(said) > began_ms, BACKUP_DELAY_S + JOB_S)

    def prepare_move(self) -> None:
        Path("originals").mkdir()
        self.write_files("originals", "moved-")

    def move(self) -> None:
        self.run_exposed("move originals mnt")

    def harmed(self, sources: list[str], files: dict[str, bytes], options: str = "") -> Counter[str]:
        shutil.rmtree("out", ignore_errors=True)
        self.call(f"extract --kit {self.kit} --to out {options} " + " ".join(f"--from {one}" for one in sources))
        found = {name: Path("out", name) for name in files}
        lost = sum(not path.is_file() for path in found.values())
        wrong = sum(path.is_file() and path.read_bytes() != files[name] for name, path in found.items())
        return Counter({"lost": lost, "wrong": wrong})

    def fails(self, line: str) -> bool:
        done = self.call(line)
        if done.returncode:
            print(f"qsfs {line} has ended with {done.returncode}: {done.stdout}{done.stderr}")
        return done.returncode != 0

    def restart(self) -> None:
        self.kill()
        self.start_metad()
        self.start_agent()

    def judge_disks(self) -> Counter[str]:
        self.kill()
        harm = self.harmed(self.disks, self.safe)
        subsets = ([disk for disk in self.disks if disk != missing] for missing in self.disks)
        harm["lost without a disk"] = max(self.harmed(disks, self.safe).total() for disks in subsets)
        return harm

    def judge_records(self) -> Counter[str]:
        """Reads all data by the records of the metadata service, which an extraction does not use."""
        self.restart()
        return Counter({"unreadable": self.fails(f"fsck files --kit {self.kit} --read-data")})

    def judge(self, _has_failed: bool) -> Counter[str]:
        return self.judge_disks() + self.judge_records()

    def judge_mirror(self, has_failed: bool) -> Counter[str]:
        harm = self.harmed(["mirror"], self.mirrored, "--state 1")
        if has_failed:
            self.restart()
            harm["unreadable"] = self.fails(MIRROR)
        if newest := +self.harmed(["mirror"], self.safe):
            print(f"the newest state of the mirror is damaged: {dict(newest)}")
            harm["damaged mirror"] = 1
            shutil.copytree("mirror", "damaged-mirror")
            self.restart()
            self.fails(f"{MIRROR} --check=all")
            harm += self.harmed(["mirror"], self.safe)
        return harm

    def judge_recovery(self, has_failed: bool) -> Counter[str]:
        self.restart()
        # The repetition is refused if the command has crashed after its last step.
        if has_failed:
            self.fails(RECOVER)
        # Only a kit of the new cluster lets fsck in.
        harm = Counter({"unreadable": self.fails("fsck files --read-data")})
        return harm + self.judge_disks()

    def judge_restored(self, command: str) -> Counter[str]:
        harm = self.judge_disks()
        Path("metad").rename("former-metad")
        if self.fails(f"{command} {MACHINE} --listen 127.0.0.1:7400 --data metad --apply"):
            return harm + Counter({"unreadable": 1})
        return harm + self.judge_records()

    def judge_local_backups(self, has_failed: bool) -> Counter[str]:
        backups = sorted(Path().glob("*.backup"))
        # A command that has failed does not promise anything about its file.
        if has_failed:
            backups = [backup for backup in backups if Path(f"{backup}.ca-key.pem").exists()]
        harm = Counter({"unreadable": any(self.fails(f"metad verify {backup}") for backup in backups)})
        return harm | (self.judge_restored(f"metad restore {backups[-1]}") if backups else self.judge(has_failed))

    def judge_stored_backup(self, has_failed: bool) -> Counter[str]:
        sources = " ".join(f"--from-backends {disk}" for disk in self.disks)
        # Without a finished backup, the metadata must come back from the label and the pieces.
        return self.judge_restored(f"{'recover' if has_failed else 'metad restore'} {sources} --kit {self.kit}")

    def judge_move(self, has_failed: bool) -> Counter[str]:
        for original in Path("originals").rglob("*moved-*"):
            name = original.name.removeprefix(".qsfs-aside-")
            if original.read_bytes() == self.safe.get(name):
                del self.safe[name]
        return self.judge(has_failed)


def stored_ms(status: str) -> int:
    return int(json.loads(status)["last_stored_backup_ms"])
