"""Works out what some damage may cost, and compares an extraction with that."""

import itertools
from dataclasses import dataclass, field
from pathlib import Path

from faults import Damage, Fault
from specimen import Specimen, Step, Tree
from structures import FILE_HEADER_BYTES, FRAME_HEADER_BYTES, Survey, overlap, shifted

DATA_UNAVAILABLE = 14
INCOMPLETE = ".qsfs-incomplete"


class Violation(Exception):
    """The extraction has broken a promise."""


def require(holds: object, text: str) -> None:
    if not holds:
        raise Violation(text)


@dataclass
class Extraction:
    """`listed` has the paths in QSFS-INCOMPLETE.txt, in which the empty path stands for the whole state."""

    code: int
    files: dict[str, bytes]
    listed: dict[str, str]
    output: str = ""

    @classmethod
    def read(cls, target: Path, code: int, output: str) -> "Extraction":
        # An extraction that is incomplete keeps its notes for the next run.
        paths = [path for path in target.rglob("*") if path.is_file() and path.parent != target / ".qsfs-extract"]
        files = {str(path.relative_to(target)): path.read_bytes() for path in paths}
        lines = [line.partition("\t") for line in files.pop("QSFS-INCOMPLETE.txt", b"").decode().splitlines()]
        return cls(code, files, {path[1:]: text for path, tab, text in lines if tab}, output)


@dataclass
class Case:
    """Damage to the sources of a survey, which have stored `steps`. Only several faults together may cost names."""

    specimen: Specimen
    survey: Survey
    steps: list[Step]
    structure: str = "nothing"
    damages: list[Damage] = field(default_factory=list)
    lost_journal: int | None = None

    def is_hit(self, path: Path, span: range) -> bool:
        return any(damage.hits(path, span) for damage in self.damages)

    def is_changed(self, path: Path, span: range) -> bool:
        """Like `is_hit`, but zeros in a header or in padding survive a sector that is zeroed, or is read as zeros."""
        for damage in self.damages:
            hit = overlap(span, damage.span)
            was_zero = not any(self.survey.contents[path][hit.start : hit.stop])
            if damage.hits(path, span) and not (damage.fault in (Fault.SECTOR, Fault.READ_ERROR) and was_zero):
                return True
        return False

    def can_read(self, datafile: int, span: range) -> bool:
        """Whether each byte of a part of an object is intact in its own shard, or in enough others."""
        pieces = [piece for piece in self.survey.pieces if piece.datafile == datafile]
        size = pieces[0].shard_bytes
        for shard in range(span.start // size, span[-1] // size + 1):
            in_shard = shifted(span, -shard * size)
            hit = {piece.shard for piece in pieces if self.is_changed(piece.path, piece.in_file(in_shard))}
            intact = {piece.shard for piece in pieces} - hit
            if shard not in intact and len(intact) < pieces[0].needed:
                return False
        return True

    def lost_chunks(self) -> set[tuple[int, int]]:
        return {
            (datafile, number)
            for datafile, stored in self.specimen.objects.items()
            if stored.kind == "contents" and any(piece.datafile == datafile for piece in self.survey.pieces)
            for number, chunk in enumerate(stored.chunks)
            if not (self.can_read(datafile, stored.header) and self.can_read(datafile, chunk))
        }

    def remains(self) -> dict[str, bytes]:
        """Returns each file with zeros in place of its lost chunks."""
        lost = self.lost_chunks()

        def left_of(part: bytes) -> bytes:
            datafile, offset = self.specimen.extents[part]
            size = self.specimen.objects[datafile].chunk_bytes
            cuts = sorted({0, len(part), *range(-offset % size, len(part), size)})
            return b"".join(
                bytes(end - start) if (datafile, (offset + start) // size) in lost else part[start:end]
                for start, end in itertools.pairwise(cuts)
            )

        return {path: b"".join(map(left_of, parts)) for path, parts in self.tree().items()}

    def tail_files(self) -> set[Path]:
        return {place.path for place in self.survey.places if place.structure.startswith("tail")}

    def lost_steps(self) -> list[int]:
        """Returns the steps whose changes no source has any more."""
        lost = [0] if self.steps[0].head == self.lost_journal else []
        for number, (before, step) in enumerate(itertools.pairwise(self.steps), 1):
            if step.tail:
                copies = self.tail_files() & step.tail.keys()
                header = range(FILE_HEADER_BYTES)
                if all(self.is_hit(path, step.tail[path]) or self.is_hit(path, header) for path in copies):
                    lost.append(number)
            elif self.lost_journal and before.head < self.lost_journal <= step.head:
                lost.append(number)
        return lost

    def snapshots(self) -> set[str]:
        """Returns the snapshots from before the first lost step."""
        steps = self.steps[: min(self.lost_steps(), default=None)]
        return {"/".join(path.split("/")[:2]) for step in steps[-1:] for path in step.tree if path[0] == "."}

    def tree(self) -> Tree:
        snapshots = tuple(self.snapshots())
        files = self.steps[-1].tree.items()
        return {path: parts for path, parts in files if path[0] != "." or path.startswith(snapshots)}

    def check(self, found: Extraction) -> int:
        """Returns the number of present files that are not at their path with their newest contents."""
        truth = {path: b"".join(parts) for path, parts in self.tree().items()}
        lost = {path for path, contents in truth.items() if found.files.get(path) != contents}
        gone = {damage.path for damage in self.damages if damage.fault == Fault.MISSING}
        if all(piece.path in gone for piece in self.survey.pieces):
            require(found.code > 0 and not found.files, "the loss of the last disk was not reported")
        else:
            require(found.code == (DATA_UNAVAILABLE if found.listed else 0), f"the exit code is {found.code}")
            if self.lost_steps():
                self.check_gap(found, truth, lost)
            else:
                self.check_chunks(found, truth, lost)
        return sum(path[0] != "." for path in lost)

    def versions(self, path: str) -> list[bytes]:
        path = path.split("/", 2)[2] if path.startswith(".snapshots/") else path
        return [b"".join(step.tree[path]) for step in self.steps if path in step.tree]

    def check_chunks(self, found: Extraction, truth: dict[str, bytes], lost: set[str]) -> None:
        remains = self.remains()
        hit = {path for path in truth if remains[path] != truth[path]}
        require(lost <= hit, f"files are lost although their chunks are intact: {few(lost - hit)}")
        # A tail may still have contents that were pushed.
        require(lost == hit or self.tail_files(), f"the damage had no effect on {few(hit - lost)}")
        listed = set(found.listed)
        # Nobody can tell that an unreadable tail has no changes.
        if any(damage.path in self.tail_files() for damage in self.damages):
            listed -= {"", *self.snapshots()}
        require(listed == lost, f"the list is wrong about {few(listed ^ lost)}")
        extra = found.files.keys() - truth.keys() - {path + INCOMPLETE for path in lost}
        require(not extra, f"the volume has no {few(extra)}")
        for path in lost:
            require(path + INCOMPLETE in found.files, f"the name {path} is lost")
            left = found.files[path + INCOMPLETE] or bytes(len(truth[path]))
            require(is_mix_of(left, remains[path], truth[path]), f"{path} has wrong bytes, or lacks intact ones")
            if path in found.files:
                is_earlier = found.files[path] in self.versions(path) and "outdated" in found.listed[path]
                require(is_earlier, f"{path} has wrong bytes")

    def check_gap(self, found: Extraction, truth: dict[str, bytes], lost: set[str]) -> None:
        """The steps before and after the lost ones must be there, and what may be outdated must be marked."""
        gap = self.lost_steps()
        before = self.steps[gap[0] - 1].tree if gap[0] else {}
        known = {part for step in self.steps[: gap[-1] + 1] for parts in step.tree.values() for part in parts}
        later = {path: parts for path, parts in self.tree().items() if known.isdisjoint(parts)}
        contents = set(found.files.values())
        remains = self.remains()
        for path, parts in (before | later).items():
            is_there = path not in lost and path in truth or path[0] != "." and b"".join(parts) in contents
            require(is_there or remains.get(path) != truth.get(path), f"{path} is lost, but not with its journal")
        # Nothing on the disks shows that they once had a tail file, or that zeros at its end once were entries.
        is_unknowable = self.steps[gap[0]].tail and gap[-1] == len(self.steps) - 1 and self.hides_end_of_tail()
        require("" in found.listed or not lost or is_unknowable, "the loss of changes was not reported")
        versions = {b"".join(parts) for step in self.steps for parts in step.tree.values()}
        for path, left in found.files.items():
            if path.endswith(INCOMPLETE):
                require({path, path.removesuffix(INCOMPLETE)} & found.listed.keys(), f"{path} is not listed")
            elif path.startswith("lost+found/"):
                require(left in versions, f"{path} has wrong bytes")
            elif left != truth.get(path):
                # The tail may end between the creation of a file and its contents.
                require(left in self.versions(path) or not left and path not in before, f"{path} has wrong bytes")
                require(path in found.listed or not later, f"{path} is outdated, but not listed")

    def hides_end_of_tail(self) -> bool:
        """Whether each copy of the tail has silently lost the mark that follows its last entry."""
        silent = [damage for damage in self.damages if damage.fault in (Fault.SECTOR, Fault.MISSING)]
        return all(
            any(damage.hits(path, shifted(range(FRAME_HEADER_BYTES), span.stop)) for damage in silent)
            for path, span in self.steps[-1].tail.items()
            if path in self.tail_files()
        )


def few(paths: set[str]) -> str:
    return f"{sorted(paths)[:3]} ({len(paths)} in all)"


def is_mix_of(found: bytes, one: bytes, other: bytes) -> bool:
    return found == one or len(found) == len(one) and all(byte in pair for byte, *pair in zip(found, one, other))
