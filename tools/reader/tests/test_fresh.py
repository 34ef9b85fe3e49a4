"""The reader gives what the present program writes: from running and stopped disks, and from a mirror."""

import contextlib
import itertools
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import qsfs_reader as reader
from specimen import PATIENCE_S, Specimen, Tree, wait_for
from structures import datafiles_on
from support import INCOMPLETE, QuietReport, ReaderTest, listing, paths_below, zero


@contextlib.contextmanager
def specimen_with(policy: str) -> Iterator[Specimen]:
    with tempfile.TemporaryDirectory(prefix="qsfs-reader-") as scratch, contextlib.chdir(scratch):
        specimen = Specimen(Path(os.environ["QSFS_PROGRAM"]), policy, seed=1)
        # The program must not find a cluster that this machine belongs to.
        specimen.environment["QSFS_CLUSTER"] = str(specimen.dir.absolute() / "cluster.toml")
        try:
            yield specimen
        finally:
            if os.path.ismount(specimen.dir / "mnt"):
                specimen.run("umount ./mnt")
            for daemon in reversed(specimen.daemons):
                daemon.terminate()
                daemon.wait(PATIENCE_S)


def contents_of(top: Path) -> dict[str, bytes]:
    return {str(path.relative_to(top)): path.read_bytes() for path in paths_below(top) if path.is_file()}


def written(tree: Tree, snapshot: str = "") -> dict[str, bytes]:
    prefix = f".snapshots/{snapshot}/" if snapshot else ""
    files = {path.removeprefix(prefix): b"".join(parts) for path, parts in tree.items() if path.startswith(prefix)}
    return {path: data for path, data in files.items() if not path.startswith(".snapshots/")}


class WithCheckpoint(ReaderTest):
    """The volume of the damage sweep, with a checkpoint, later journals, snapshots, a second key and a tail."""

    @classmethod
    def setUpClass(cls) -> None:
        cls.specimen = cls.enterClassContext(specimen_with("3+2"))
        cls.specimen.make()

    def check(self, sources: list[Path], *snapshots: str) -> None:
        for snapshot in ("", *snapshots):
            files = self.read([self.specimen.kit], sources, *([f"--snapshot={snapshot}"] if snapshot else []))
            self.assertTrue(contents_of(files) == written(self.specimen.tree, snapshot), f"{sources} {snapshot}")

    def copy_of(self, image: str) -> Path:
        return shutil.copytree(self.specimen.dir / image, self.scratch / image)

    def check_damage(self, files: Path) -> set[str]:
        """Returns the incomplete files, after checking that no file has wrong bytes."""
        found = contents_of(files)
        incomplete = set()
        for path, data in written(self.specimen.tree).items():
            if path in found:
                self.assertTrue(found[path] == data, path)
            else:
                rest = found[path + ".qsfs-incomplete"]
                self.assertTrue(all(got in (0, byte) for got, byte in zip(rest, data, strict=True)), path)
                self.assertIn(f"{path} is incomplete", self.output)
                incomplete.add(path)
        return incomplete

    def photos_in(self, mirror: Path) -> Path:
        datafile, _ = self.specimen.extents[self.specimen.tree["album/photo-0"][0]]
        [path] = mirror.glob(f"*/objects/*/data-{datafile:016x}-*")
        return path

    def test_disks_and_mirror_give_the_files_and_snapshots(self) -> None:
        for image in ("running", "stopped", "mirror"):
            self.check([self.specimen.dir / image], "early", "late")

    def test_any_three_disks_are_enough(self) -> None:
        for disks in itertools.combinations(sorted((self.specimen.dir / "stopped").iterdir()), 3):
            self.check(list(disks))

    def test_an_earlier_journal_gives_its_state(self) -> None:
        for step in self.specimen.steps[:3]:
            files = self.read([self.specimen.kit], [self.specimen.dir / "stopped"], f"--journal={step.head}")
            self.assertTrue(contents_of(files) == written(step.tree))

    def test_parity_replaces_damaged_pieces(self) -> None:
        disks = self.copy_of("stopped")
        for path in disks.glob("[01]/pieces/*.zdb"):
            for offset in range(0, path.stat().st_size - 512, 30_000):
                zero(path, offset + 64)
        self.check([disks], "early")

    def test_a_damaged_tail_is_no_success(self) -> None:
        disks = self.copy_of("running")
        for path, span in self.specimen.steps[-4].tail.items():
            zero(disks / path.relative_to(self.specimen.dir / "running"), span.start + 1_000)
        files = self.read([self.specimen.kit], [disks], code=INCOMPLETE)
        self.assertIn("unpushed-0", contents_of(files))

    def test_spares_replace_states_and_journals(self) -> None:
        mirror = self.copy_of("mirror")
        for number, path in enumerate([*mirror.glob("*/states/0*"), *mirror.glob("*/objects/*/meta-*")]):
            if number % 2:
                path.unlink()
            else:
                zero(path, 100, 50)
        shutil.rmtree(*mirror.glob("*/lists"))
        self.check([mirror], "early")

    def test_a_lost_journal_gives_the_state_before_it_and_is_no_success(self) -> None:
        mirror = self.copy_of("mirror")
        before, lost = self.specimen.steps[2:4]
        for path in mirror.glob(f"*/objects/*/*-{lost.head:016x}-*"):
            path.unlink()
        self.assertTrue(contents_of(self.read([self.specimen.kit], [mirror], code=INCOMPLETE)) == written(before.tree))

    def test_a_partial_object_gives_its_intact_chunks(self) -> None:
        mirror = self.copy_of("mirror")
        whole = self.photos_in(mirror)
        partial = whole.parent.with_name(f"{int(whole.parent.name, 16) ^ 0x80:02x}") / f"partial{whole.name[4:]}"
        partial.parent.mkdir(exist_ok=True)
        zero(whole.rename(partial), 200_000)
        self.assertIn(len(self.check_damage(self.read([self.specimen.kit], [mirror], code=INCOMPLETE))), range(1, 6))

    def test_an_object_under_the_name_of_another_is_refused(self) -> None:
        mirror = self.copy_of("mirror")
        largest = max(mirror.glob("*/objects/*/data-*"), key=lambda path: path.stat().st_size)
        shutil.copy(largest, self.photos_in(mirror))
        self.assertIn("album/photo-0", self.check_damage(self.read([self.specimen.kit], [mirror], code=INCOMPLETE)))


class Changes(ReaderTest):
    """The reader is compared with a mount, with all attributes."""

    def start(self) -> None:
        self.specimen = self.enterContext(specimen_with("1+1"))
        self.specimen.start_cluster()
        self.mount = self.specimen.dir / "mnt"
        self.disks = self.specimen.dir / "disks"
        self.kit = self.specimen.dir / "state/volume.kit"

    def shell(self, script: str) -> None:
        subprocess.run(["bash", "-eu", "-c", script], cwd=self.mount, check=True, timeout=PATIENCE_S)

    def scribble(self, name: str) -> None:
        """Writes, punches, truncates and copies overlapping ranges."""
        dice = self.specimen.random
        (self.mount / name).touch()
        with (self.mount / name).open("r+b", buffering=0) as file, (self.mount / "origin").open("rb") as origin:
            for _ in range(40):
                offset, size = dice.randrange(300_000), dice.randrange(1, 80_000)
                os.pwrite(file.fileno(), dice.randbytes(size), dice.randrange(300_000))
                match dice.randrange(6):
                    case 0:
                        file.truncate(offset)
                    case 1:
                        self.shell(f"fallocate --punch-hole --offset {offset} --length {size} {name}")
                    case 2:
                        os.copy_file_range(origin.fileno(), file.fileno(), size, dice.randrange(100_000), offset)

    def change(self, round_: str) -> None:
        self.scribble("scribbled")
        self.shell(f"""
            mkdir -p {round_}/{{empty,gone}} && rmdir {round_}/gone && cd {round_}
            seq 50000 >text && ln text linked && ln -s text symlink && mkfifo fifo && mknod device c 1 3
            echo old >replaced && echo new >new && mv new replaced && echo private >private && chmod 600 private
            chown 7:8 text && chmod 6755 text && setfattr -n user.a -v 1 text && setfattr -n user.b -v 2 text
            setfattr -x user.a text && setfacl -m u:9:r private && setfacl -d -m g:9:rx empty
            touch -d 1969-07-20 $'odd \\n\\xff name' && touch ../origin && setfattr -n user.round -v {round_} ../origin
            echo a >setuid && chmod 6777 setuid && setpriv --reuid 9 --inh-caps -all sh -c 'echo b >>setuid'
        """)

    def compare(self, *snapshots: str) -> None:
        self.specimen.run("sync ./mnt")
        self.specimen.run("mirror files mirror --create")
        for source in (self.disks, self.specimen.dir / "mirror"):
            self.assertEqual(listing(self.read([self.kit], [source])), listing(self.mount))
            for name in snapshots:
                files = self.read([self.kit], [source], f"--snapshot={name}")
                self.assertEqual(listing(files), listing(self.mount / ".snapshots" / name))

    def reencrypt(self, kit_name: str) -> None:
        """Moves all contents and makes a checkpoint, and waits until the former datafiles are deleted."""
        former = {*self.specimen.pushed("meta"), *self.specimen.pushed("data")}
        self.specimen.run(f"key rotate ./mnt --new-kit {kit_name} --apply")
        self.kit = self.specimen.dir / kit_name
        self.specimen.run(f"key reencrypt ./mnt --new-kit {kit_name}")
        paper = self.specimen.dir / "paper.txt"
        paper.write_text(self.specimen.run(f"key print-kit --kit {kit_name}"))
        for path in (self.kit, paper):
            kit = reader.read_kit([path], QuietReport())
            self.assertEqual((len(kit.keys), len(kit.retired)), (1, 1))
        wait_for("the deletions", lambda: all(former.isdisjoint(datafiles_on(disk)) for disk in self.disks.iterdir()))

    def test_all_kinds_of_changes_survive_snapshots_checkpoints_and_restores(self) -> None:
        self.start()
        self.specimen.append("origin", 200_000)
        for name in ("one", "two", "three"):
            self.change(name)
            self.specimen.run(f"snapshot create ./mnt {name}")
        self.shell("rm -r two; mv one moved; cp .snapshots/one/scribbled from-snapshot")
        self.specimen.run("snapshot rm ./mnt two")
        self.compare("one", "three")
        self.reencrypt("second.kit")
        self.change("four")
        self.compare("one", "three")
        self.specimen.run("snapshot create ./mnt four")
        self.specimen.run("umount ./mnt")
        self.specimen.run("snapshot restore files one --state-dir state --apply")
        self.specimen.run("mount files ./mnt --state-dir state")
        self.change("five")
        self.compare("one", "three", "four")

    def test_a_rollback_counts_before_and_after_the_next_write(self) -> None:
        self.start()
        self.specimen.run("volume set files --retain 10m")
        self.specimen.append("kept", 1_000)
        self.specimen.run("sync ./mnt")
        kept = listing(self.mount)
        self.specimen.run("umount ./mnt")
        self.specimen.run("mount files ./mnt --state-dir state")
        state = max(map(int, re.findall(r"^\d+", self.specimen.run("history files"), re.MULTILINE)))
        self.specimen.append("abandoned", 1_000)
        self.specimen.run("umount ./mnt")
        self.specimen.run(f"volume rollback files {state} --apply")
        quiet = QuietReport()
        kit = reader.read_kit([self.kit], quiet)
        wait_for("the label", lambda: reader.newest_label(self.disks.glob("*/qsfs-label"), kit, quiet).rollbacks)
        self.assertEqual(listing(self.read([self.kit], [self.disks])), kept)
        self.specimen.run("mount files ./mnt --state-dir state")
        self.specimen.append("later", 1_000)
        self.compare()

    def test_an_accepted_loss_leaves_the_other_bytes(self) -> None:
        self.start()
        self.specimen.add_files("file", 20)
        self.specimen.snapshot("kept")
        self.specimen.run("cache evict ./mnt --all")
        for path in self.disks.glob("*/pieces/*.zdb"):
            for offset in self.sectors_to_damage(path):
                zero(path, offset)
        self.specimen.run("fsck files --read-data=100 --accept-loss --without-copies --state-dir state --apply")
        self.specimen.run("sync ./mnt")
        self.check_marked_loss()
        self.specimen.run("key rotate ./mnt --new-kit second.kit --apply")
        self.kit = self.specimen.dir / "second.kit"
        former = self.specimen.pushed("meta")
        self.specimen.run("key reencrypt ./mnt")
        wait_for("a checkpoint", lambda: not any(path.exists() for path in former.values()))
        self.check_marked_loss()

    def sectors_to_damage(self, path: Path) -> list[int]:
        frames = reader.FramedFile(lambda offset, size: reader.read_file_at(path, offset, size))
        return [frame.offset + 200_000 for frame in frames if frame.kind == 1 and frame.size > 500_000]

    def check_marked_loss(self) -> None:
        for options in ([], ["--snapshot=kept"]):
            found = contents_of(self.read([self.kit], [self.disks], *options, code=INCOMPLETE))
            self.assertIn("their loss was accepted", self.output)
            missing = 0
            for path, data in written(self.specimen.tree).items():
                rest = found[path] if path in found else found[path + ".qsfs-incomplete"]
                self.assertEqual(path in found, rest == data)
                wrong = [got for got, byte in zip(rest, data, strict=True) if got != byte]
                self.assertFalse(any(wrong))
                missing += len(wrong)
            self.assertIn(missing, range(60_000, 65_537))
