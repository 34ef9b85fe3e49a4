"""The test vectors of the manual, the golden files of the product, and histories that are hard to get from a mount."""

import itertools
import os
import re
import shutil
import stat
import struct
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Callable

import qsfs_reader as reader
from support import PROJECT, READER, QuietReport, ReaderTest, listing, paths_below

FORMAT = (PROJECT / "docs/internals/format.md").read_text()
OBJECTS = PROJECT / "storage/zstor/tests/golden"
KITS = PROJECT / "qsfs/tests/golden"
JOURNALS = PROJECT / "client/volume/tests/golden"
NOBODY = 65534


def vectors() -> dict[str, bytes]:
    values: dict[str, bytes] = defaultdict(bytes)
    for name, digits in re.findall(r"^(\w.*?)  +([0-9a-f]+)$", FORMAT.split("## Test vectors")[1], re.MULTILINE):
        values[name] += bytes.fromhex(digits)
    return dict(values)


def rotated_id(key: bytes, former_id: bytes) -> bytes:
    return reader.derive_key("QSFS 2026-12-25 v1 id of a rotated key", key + former_id)[:16]


class Vectors(ReaderTest):
    def test_the_keys_of_the_manual_are_derived(self) -> None:
        given = vectors()
        ids = reader.object_ids(b"volume-volume-vo", b"salt" * 4, 0x0102030405060708, 0x1112131415161718, reader.META)
        key = given["volume key"]
        self.assertEqual(ids, given["ids"])
        self.assertEqual(reader.derive_key(reader.CHUNK_KEY_CONTEXT, key + ids), given["chunk key"])
        self.assertEqual(reader.derive_key(reader.MAC_KEY_CONTEXT, key + ids), given["MAC key"])
        self.assertEqual(reader.decrypt_chunk(given["chunk key"], 2, 7, False, given["chunk"]), b"the end")
        self.assertEqual(rotated_id(key, b"\xff" * 16), given["rotated key id"])
        self.assertEqual(reader.label_key(key, b""), given["label key"])

    def test_the_keys_of_the_manual_are_those_of_the_product(self) -> None:
        given = vectors()
        header = (OBJECTS / "object-header-v1.bin").read_bytes()
        self.assertEqual(header[32:88], given["ids"])
        self.assertEqual(header[-32:], reader.blake3(header[:-32], given["MAC key"], reader.KEYED_HASH))
        self.assertTrue((OBJECTS / "object-v1.bin").read_bytes().endswith(given["chunk"]))
        old, new = (tomllib.loads((KITS / name).read_text()) for name in ("before-rotation.kit", "rotated.kit"))
        self.assertEqual(rotated_id(bytes.fromhex(new["key"]), bytes.fromhex(old["key_id"])).hex(), new["key_id"])

    def check_any_shards_give_the_others(self, shards: list[bytes], needed: int) -> None:
        for given in itertools.combinations(range(len(shards)), needed):
            for wanted in set(range(len(shards))) - set(given):
                self.assertEqual(reader.interpolate({x: shards[x] for x in given}, wanted), shards[wanted])

    def test_the_parity_of_the_manual_is_computed(self) -> None:
        self.check_any_shards_give_the_others([vectors()[f"shard {number}"] for number in range(5)], 3)

    def test_the_parity_of_the_product_is_computed(self) -> None:
        pieces = (OBJECTS / "pieces-v1.bin").read_bytes()
        step = 48 + 160 + 128
        self.check_any_shards_give_the_others([pieces[at + step - 128:at + step] for at in range(0, 4 * step, step)], 2)

    def test_the_manual_has_the_heading_of_kits(self) -> None:
        self.assertIn(reader.KIT_HEADING.strip(), FORMAT)

    def test_blake3_gives_the_hashes_in_the_golden_mirror(self) -> None:
        subprocess.check_call(["tar", "-C", self.scratch, "-xf", KITS / "mirror-v1.tar.gz"])
        objects = [path.read_bytes() for path in self.scratch.glob("usb/*/objects/*/*")]
        self.assertGreater(max(map(len, objects)), 16 * 1024)
        for data in objects:
            self.assertEqual(reader.blake3(data[:-32]), data[-32:])


class Kits(ReaderTest):
    def parse(self, text: str, encoding: str = "utf-8") -> reader.Kit:
        (self.scratch / "kit").write_text(text, encoding)
        return reader.read_kit([self.scratch / "kit"], QuietReport())

    def test_all_forms_of_a_kit_give_the_same_keys(self) -> None:
        text = (KITS / "rotated.kit").read_text()
        fields = tomllib.loads(text)
        keys = (bytes.fromhex(fields["key"]), bytes.fromhex(fields["former_keys"]))
        wanted = reader.Kit(bytes.fromhex(fields["volume_id"]), keys)
        for names in (["rotated.kit"], ["paper.kit"], ["rotated.kit.part1", "rotated.kit.part3"]):
            self.assertEqual(reader.read_kit([KITS / name for name in names], QuietReport()), wanted)
        self.assertEqual(self.parse(text.replace("\n", "\r\n"), "utf-16"), wanted)
        self.assertEqual(self.parse("> " + text.replace("\n", "\n> ")), wanted)

    def test_a_damaged_key_is_taken_from_the_second_copy(self) -> None:
        text = (KITS / "explained.kit").read_text()
        self.assertEqual(self.parse(text.replace(tomllib.loads(text)["key"], "0" * 64)), self.parse(text))

    def test_a_mistyped_line_of_a_paper_kit_is_named(self) -> None:
        text = (KITS / "numbered-paper.kit").read_text()
        self.assertEqual(self.parse(text.upper()), self.parse(text))
        with self.assertRaisesRegex(reader.Fatal, "mistyped: 5[.]"):
            self.parse(re.sub(r"(?m)^( 5  key +)\w{4}", r"\g<1>0000", text))


def string(data: bytes) -> bytes:
    return bytes([len(data)]) + data


def create(name: bytes, ino: int) -> bytes:
    return b"\x00\x01" + string(name) + bytes([ino]) + b"\xa4\x83\x02\0\0\0\0"


def snapshot(name: bytes) -> bytes:
    return b"\x0f" + string(name) + b"\0"


def golden_records(version: int) -> list[bytes]:
    fields = reader.Postcard((JOURNALS / f"records-v{version}").read_bytes())
    records = []
    while not fields.is_at_end():
        records.append(fields.take(*struct.unpack("<I", fields.take(4))))
    return records


def replayed(*actions: bytes) -> reader.Namespace:
    namespace = reader.Namespace(reader.Contents(reader.Source(reader.Kit(bytes(16), ()))))
    for sequence, action in enumerate(actions, 1):
        namespace.apply(bytes([7, sequence, 0, 0]) + action + b"\0", 1)
    return namespace


class Journals(ReaderTest):
    BEGIN_RESTORE_1, REMOVE_SNAPSHOT_1, RESTART_RESTORE = b"\x13\x01", b"\x10\x01", b"\x18"
    DISTURBED = (create(b"a", 2), snapshot(b"old"), create(b"b", 3), snapshot(b"before"), BEGIN_RESTORE_1,
                 snapshot(b"half"))

    def test_a_restarted_restore_drops_half_restored_snapshots(self) -> None:
        namespace = replayed(*self.DISTURBED, self.RESTART_RESTORE)
        self.assertEqual(namespace.snapshots, {b"old": 1, b"before": 2})
        self.assertEqual(namespace.present[1].entries, {b"a": 2})
        self.assertEqual(namespace.tree_at(2)[1].entries, {b"a": 2, b"b": 3})

    def test_a_restarted_restore_without_its_source_is_undone(self) -> None:
        namespace = replayed(*self.DISTURBED, self.REMOVE_SNAPSHOT_1, self.RESTART_RESTORE)
        self.assertEqual(namespace.snapshots, {b"before": 2})
        self.assertEqual(namespace.present[1].entries, {b"a": 2, b"b": 3})

    def test_unknown_versions_and_actions_are_refused(self) -> None:
        for record in (b"\x08\x01\0\0\x14\0", b"\x07\x01\0\0\x22\0"):
            with self.assertRaisesRegex(reader.Fatal, "newer"):
                replayed().apply(record, 1)

    def test_the_reader_knows_the_newest_version_and_every_action_of_the_manual(self) -> None:
        source = (PROJECT / "client/fs/src/namespace/operation.rs").read_text()
        self.assertIn(f"RECORD_VERSION: u8 = {reader.JOURNAL_VERSION_MAX};", source)
        table = FORMAT.split("| variant | action | fields |")[1].split("\n\n")[0]
        variants = [int(number) for number in re.findall(r"^\| (\d+)", table, re.MULTILINE)]
        self.assertEqual(sorted([*replayed().actions, *reader.IGNORED_ACTIONS]), variants)

    def test_golden_records_and_their_rows_give_the_same_trees(self) -> None:
        journal = (JOURNALS / "state-v1/datafiles/0000000000000004.meta.sealed").read_bytes()
        frames = reader.FramedFile(lambda offset, size: journal[offset:offset + size])
        up_to_2 = [journal[frame.offset:frame.offset + frame.size] for frame in frames] + golden_records(2)
        self.check_rows(up_to_2, "rows-v2")
        # These rows were dumped in the middle of a restore.
        self.check_rows(up_to_2 + golden_records(3)[:12], "rows-v3")
        self.check_rows(golden_records(4), "rows-v4")

    def check_rows(self, records: list[bytes], rows: str) -> None:
        from_records = replayed()
        for record in records:
            from_records.apply(record, 1)
        from_rows = replayed()
        from_rows.load_checkpoint([(JOURNALS / rows).read_bytes()], 1)
        self.assertEqual((from_records.sequence, from_records.snapshots), (from_rows.sequence, from_rows.snapshots))
        self.assertEqual(self.outline(from_records.present), self.outline(from_rows.present))
        for number in from_rows.snapshots.values():
            self.assertEqual(self.outline(from_records.tree_at(number)), self.outline(from_rows.tree_at(number)))

    def test_of_two_histories_the_one_with_the_later_writer_is_chosen(self) -> None:
        def span(epoch: int, datafile: int, first: int, last: int) -> reader.Span:
            return reader.Span(reader.Name(epoch, (1 << 30) + datafile), first, last)

        first, stranded, checkpoint, later = span(1, 1, 1, 5), span(1, 2, 6, 9), span(1, 3, 0, 9), span(2, 9000, 6, 7)
        self.assertEqual(reader.newest_chain([first, stranded, checkpoint]), [checkpoint])
        self.assertEqual(reader.newest_chain([first, stranded, checkpoint, later]), [first, later])
        self.assertEqual(reader.newest_chain([stranded]), [])

    def test_a_counted_id_is_read_in_the_version_that_the_journal_means(self) -> None:
        contents = replayed().contents
        versions = [reader.StoredObject(reader.DATA, reader.Name(epoch, 9), lambda *_: b"") for epoch in (1, 2, 3)]
        contents.source.data[9] = versions
        contents.last_use[9] = reader.Use(epoch=2, offset=0, size=1, crc=0)
        self.assertEqual(contents.objects_of(9), [versions[1]])

    def outline(self, tree: reader.Tree) -> list[object]:
        found: list[object] = []

        def visit(path: bytes, ino: int) -> bool:
            inode = tree[ino]
            stored = sum(extent.size for extent in inode.extents)
            found.append((path, inode.mode, inode.size, inode.mtime_ns, inode.atime_ns, inode.xattrs, stored))
            return True

        reader.walk(tree, visit, QuietReport())
        return found


def directory(entries: dict[bytes, int]) -> reader.Inode:
    return reader.Inode(stat.S_IFDIR | 0o755, entries=entries)


class Targets(ReaderTest):
    def in_child(self, action: Callable[[], int]) -> int:
        """An extraction changes the working directory, and some tests change the user."""
        pid = os.fork()
        if pid == 0:
            code = 255
            try:
                code = action()
            finally:
                os._exit(code)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    def extract(self, tree: reader.Tree, user: int = 0) -> int:
        """Returns the number of problems."""

        def action() -> int:
            report = QuietReport()
            os.setgid(user)
            os.setuid(user)
            reader.enter_new_directory(self.scratch / "files")
            reader.Extraction(tree, replayed().contents, report).run()
            return report.problems

        os.chown(self.scratch, user, user)
        return self.in_child(action)

    def test_no_name_leads_out_of_the_target(self) -> None:
        outside = self.scratch / "outside"
        outside.mkdir()
        hostile = [b"..", b".", b"", b"../outside/a", bytes(outside / "b"), b"link/c", b"nul\0"]
        tree = {
            1: directory(dict.fromkeys(hostile, 2) | {b"link": 3, b"loop": 1, b"dangling": 9, b"x": 2,
                                                     b"x.qsfs-incomplete": 2, b"w.qsfs-incomplete": 3, b"n" * 255: 4}),
            2: reader.Inode(stat.S_IFREG | 0o644),
            3: reader.Inode(stat.S_IFLNK | 0o777, uid=7, target=bytes(outside), xattrs={b"trusted.a": b"1"}),
            4: reader.Inode(stat.S_IFREG | 0o644),
        }
        before = (outside.stat(), os.listxattr(outside))
        self.assertEqual(self.extract(tree), len(hostile) + 2)
        self.assertEqual((outside.stat(), os.listxattr(outside)), before)
        names = {str(path.relative_to(self.scratch)) for path in paths_below(self.scratch)}
        inside = {f"files/{name}" for name in ("link", "x", "x.qsfs-incomplete", "w.qsfs-incomplete", "n" * 255)}
        self.assertEqual(names, {"outside", "files", *inside})

    def test_names_cannot_control_the_terminal(self) -> None:
        self.assertEqual(reader.printable("é\x1b[2J\n".encode() + b"\xff"), r"é\x1b[2J\n\xff")

    def test_a_file_without_its_owner_is_closed_to_others(self) -> None:
        tree = {1: directory({b"program": 2}), 2: reader.Inode(stat.S_IFREG | 0o6755, uid=7, gid=7)}
        self.assertEqual(self.extract(tree, NOBODY), 0)
        self.assertEqual(stat.S_IMODE((self.scratch / "files/program").stat().st_mode), 0o700)

    def test_a_file_without_its_acl_is_closed_to_others(self) -> None:
        tree = {1: directory({b"f": 2}), 2: reader.Inode(stat.S_IFREG | 0o664, xattrs={reader.ACLS[0]: b"invalid"})}
        self.assertEqual(self.extract(tree), 0)
        self.assertEqual(stat.S_IMODE((self.scratch / "files/f").stat().st_mode), 0o600)

    def test_the_target_is_private_and_inherits_no_acl(self) -> None:
        subprocess.check_call(["setfacl", "--default", "--modify", f"user:{NOBODY}:rwx", self.scratch])
        self.assertEqual(self.extract({1: directory({b"f": 2}), 2: reader.Inode(stat.S_IFREG | 0o640)}), 0)
        self.assertEqual(stat.S_IMODE((self.scratch / "files").stat().st_mode), 0o700)
        self.assertEqual(os.listxattr(self.scratch / "files/f"), [])

    def test_the_golden_mirror_is_read_by_a_copy_of_the_file_and_nothing_is_replaced(self) -> None:
        subprocess.check_call(["tar", "-C", self.scratch, "-xf", KITS / "mirror-v1.tar.gz"])
        shutil.copy(READER, self.scratch)
        for options, wanted in (("", "second"), ("--state=1", "first"), ("--snapshot=early", "first")):
            command = f"{sys.executable} -I {READER.name} --kit photos.kit --from usb --to new {options}"
            script = f"rm -rf new && {command} 2>/dev/null && diff -r {wanted} new"
            subprocess.check_call(script, shell=True, cwd=self.scratch)
        before = listing(self.scratch / "new")
        self.read([self.scratch / "photos.kit"], [self.scratch / "usb"], "--to", str(self.scratch / "new"), code=1)
        self.assertEqual(listing(self.scratch / "new"), before)
        self.read([self.scratch / "photos.kit"], [self.scratch / "usb"], "--list")
        self.assertIn(" docs/report\n", self.output)
