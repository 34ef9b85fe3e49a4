"""The reader gives what each release has written, with all attributes."""

import re
import subprocess
from pathlib import Path

from support import INCOMPLETE, PROJECT, ReaderTest, listing

RELEASED = PROJECT / "jepsen-tests/released"
RELEASES = sorted(path for path in RELEASED.iterdir() if path.is_dir())


def expected(path: Path) -> set[str]:
    return set(path.read_text().splitlines())


class Released(ReaderTest):
    def unpack(self, archive: Path) -> Path:
        directory = self.scratch / f"{archive.parent.name}-{archive.name}"
        directory.mkdir()
        subprocess.check_call(["tar", "-C", directory, "-x", "-I", "zstd -d --long=27", "-f", archive])
        [top] = directory.iterdir()
        return top

    def releases_with(self, name: str) -> list[Path]:
        found = [release for release in RELEASES if (release / name).exists()]
        self.assertTrue(found)
        return found

    def test_every_release_is_read_from_all_disks_and_from_each_location(self) -> None:
        for release in self.releases_with("tree.sha256"):
            data = self.unpack(release / "cluster.tar.zst") / "data"
            kit = max(data.glob("volume*.kit"), key=lambda path: path.stem)
            wanted = expected(release / "tree.sha256")
            if release.name == "1bb4389":
                # That release had no tail, so only the state directory of its mount has this file.
                wanted = {line for line in wanted if not line.startswith("'at-risk' ")}
            for agents in ("agent-*", "agent-loc1-*", "agent-loc2-*"):
                with self.subTest(release=release.name, agents=agents):
                    self.assertEqual(listing(self.read([kit], list(data.glob(agents)))), wanted)

    def test_parts_of_a_kit_open_the_snapshot(self) -> None:
        for release in self.releases_with("snapshot-first.sha256"):
            with self.subTest(release=release.name):
                data = self.unpack(release / "cluster.tar.zst") / "data"
                files = self.read(sorted(data.glob("volume-2.kit.part[13]")), [data], "--snapshot=first")
                self.assertEqual(listing(files), expected(release / "snapshot-first.sha256"))

    def test_shared_volumes_are_read(self) -> None:
        for release in self.releases_with("team.sha256"):
            data = self.unpack(release / "cluster.tar.zst") / "data"
            for kit in [*data.glob("team.kit"), *data.glob("team.paper")]:
                with self.subTest(release=release.name, kit=kit.name):
                    self.assertEqual(listing(self.read([kit], [data])), expected(release / "team.sha256"))

    def test_homes_and_their_mirror_are_read_after_a_takeover(self) -> None:
        for release in self.releases_with("homes.sha256"):
            top = self.unpack(release / "homes.tar.zst")
            cases = [("ams", "homes"), ("par", "homes"), ("mirror", "homes"), ("mirror", "homes-state-1", "--state=1")]
            for source, name, *options in cases:
                with self.subTest(release=release.name, source=source, options=options):
                    files = self.read([top / "photos.paper"], [top / source], *options)
                    self.assertEqual(listing(files / "album"), expected(release / f"{name}.sha256"))

    def test_a_branch_that_a_takeover_has_left_stays_out_of_the_present(self) -> None:
        for case in ("stranded", "set-aside"):
            for release in self.releases_with(f"{case}.tar.zst"):
                top = self.unpack(release / f"{case}.tar.zst")
                for homes in (["ams"], ["par"], ["ams", "par"]):
                    with self.subTest(release=release.name, case=case, homes=homes):
                        files = self.read([top / "photos.kit"], [top / home for home in homes])
                        self.assertEqual(listing(files / "album"), expected(release / f"{case}-present.sha256"))

    def test_a_mirror_is_read_with_a_paper_kit_that_retires_a_key(self) -> None:
        for release in self.releases_with("stranded.tar.zst"):
            with self.subTest(release=release.name):
                top = self.unpack(release / "stranded.tar.zst")
                present = expected(release / "stranded-present.sha256")
                mirrored = {line for line in present if not line.startswith("'after-takeover' ")}
                self.assertEqual(listing(self.read([top / "photos.paper"], [top / "mirror"]) / "album"), mirrored)

    def test_a_missing_ssd_with_tails_is_no_success(self) -> None:
        for release in self.releases_with("homes.sha256"):
            with self.subTest(release=release.name):
                top = self.unpack(release / "homes.tar.zst")
                self.read([top / "photos.kit"], [top / "ams/a", top / "ams/b"], code=INCOMPLETE)
                self.assertIn("tails/elsewhere", self.output)

    def test_an_ssd_without_a_new_tail_counts_only_if_it_has_every_listed_directory(self) -> None:
        """The reader asked for the SSD although it was given, unless that had a tail of the last writer."""
        top = self.unpack(RELEASED / "6825deb2/homes.tar.zst")
        self.read([top / "photos.kit"], [top / "ams"])
        pointer = top / "ams/a/qsfs/tails/elsewhere"
        listed = pointer.read_text()
        # A second SSD has a directory of the same name, and a damaged list names nothing that exists.
        for text in (listed + listed.replace("/ssd/", "/former-ssd/"), "\0" * len(listed)):
            pointer.write_text(text)
            self.read([top / "photos.kit"], [top / "ams", top / "ams/ssd"], code=INCOMPLETE)
            self.assertIn("tails/elsewhere", self.output)

    def test_wrong_kits_and_too_few_disks_are_explained(self) -> None:
        # The release is fixed, because the placement decides whether one machine has enough pieces of the journals.
        data = self.unpack(RELEASED / "7dc4f32f/cluster.tar.zst") / "data"
        self.read([data / "volume.kit"], [data], code=INCOMPLETE)
        self.assertIn("use the newest kit", self.output)
        self.read([data / "volume-2.kit"], [data / "agent-loc1-1"], code=1)
        self.assertIn("Give more disks", self.output)
        self.read([data / "volume-2.kit.part1"], [data], code=1)
        self.assertTrue(re.search(r"needs \d different parts", self.output))
        self.read([data / "cluster.toml"], [data], code=1)
        self.assertIn("Give --kit the recovery kit", self.output)
