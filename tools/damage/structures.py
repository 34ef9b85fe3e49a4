"""Finds the structures of `docs/internals/format.md` in backends and mirrors, without the code of the product."""

import itertools
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

FILE_HEADER_BYTES = 64
FRAME_HEADER_BYTES = 32
PIECE_HEADER_BYTES = 160
HASH_BYTES = 32
SET, DELETED, HEADER_COPIES, MARK = 1, 2, 5, 255
OTHER_FRAMES = {0: "padding", 2: "deletion", 3: "counters", 5: "header copies", 6: "padding", 255: "mark"}
UNUSED = "deleted or unused piece"
UNUSED_FILE = "other files"
WHOLE_FILES = {
    "*.idx": "index snapshot",
    "namespace*": "settings of the namespace",
    "datafiles": "list of datafiles",
    "qsfs-label*": "label",
    "qsfs-backend.toml": "marker",
    "lists/*": "list",
    "states/[0-9]*": "state",
    "states/spare-*": "state",
}


def overlap(one: range, other: range) -> range:
    return range(max(one.start, other.start), min(one.stop, other.stop))


def shifted(span: range, by: int) -> range:
    return range(span.start + by, span.stop + by)


@dataclass(frozen=True)
class Place:
    """Some bytes of a file, and the structure that they belong to."""

    structure: str
    path: Path
    span: range


@dataclass(frozen=True)
class Piece:
    """A part of a shard, which begins at `offset` of its file. A file of a mirror counts as one piece."""

    datafile: int
    needed: int
    shard: int
    shard_bytes: int
    in_shard: range
    path: Path
    offset: int

    def in_file(self, in_shard: range) -> range:
        return shifted(overlap(in_shard, self.in_shard), self.offset - self.in_shard.start)


@dataclass(frozen=True)
class StoredObject:
    """Where an object has its header and its chunks. `kind` is contents, journal or checkpoint."""

    kind: str
    chunk_bytes: int
    header: range
    chunks: list[range]


def parse_object(kind: str, raw: bytes) -> StoredObject:
    chunk_bytes, count = struct.unpack_from("<12xI8xI", raw)
    sizes = [entry & 0x7FFF_FFFF for entry in struct.unpack_from(f"<{count}I", raw, 88)]
    ends = list(itertools.accumulate(sizes, initial=88 + 4 * count + HASH_BYTES))
    return StoredObject(kind, chunk_bytes, range(ends[0]), [range(*pair) for pair in itertools.pairwise(ends)])


@dataclass(frozen=True)
class Frame:
    """`head` is the header with the prefix, and `value` the rest of the payload."""

    kind: int
    head: range
    value: range


def frames(raw: bytes) -> Iterator[Frame]:
    at = FILE_HEADER_BYTES
    while raw[at : at + 4] == b"QFRM":
        kind, prefix_bytes, payload_bytes = struct.unpack_from("<4xBxHI", raw, at)
        payload = at + FRAME_HEADER_BYTES
        yield Frame(kind, range(at, payload + prefix_bytes), range(payload + prefix_bytes, payload + payload_bytes))
        at = payload + payload_bytes + -payload_bytes % 8


def datafile_of(mirrored: Path) -> int:
    return int(mirrored.name.split("-")[1], 16)


def is_idle(path: Path) -> bool:
    """Whether the writer of a framed file has added what it adds when it has nothing to do."""
    return [frame.kind for frame in frames(path.read_bytes())][-1:] in ([HEADER_COPIES], [MARK])


def datafiles_on(disk: Path) -> set[int]:
    """Returns the datafiles of which a backend has a piece that is not deleted."""
    kinds = {}
    for path in sorted(disk.glob("pieces/*.zdb")):
        raw = path.read_bytes()
        for frame in frames(raw):
            if frame.kind in (SET, DELETED):
                kinds[raw[frame.head.stop - 48 : frame.head.stop]] = frame.kind
    return {int.from_bytes(key[18:26], "big") for key, kind in kinds.items() if kind == SET}


class Survey:
    """The structures in some backends or in a mirror. `objects` are the datafiles that the volume needs."""

    def __init__(self, sources: list[Path], objects: dict[int, StoredObject]) -> None:
        self.sources = sources
        self.objects = objects
        self.places: list[Place] = []
        self.pieces: list[Piece] = []
        self.contents: dict[Path, bytes] = {}
        for path in sorted(path for source in sources for path in source.rglob("*") if path.is_file()):
            raw = self.contents[path] = path.read_bytes()
            if path.suffix == ".zdb":
                self.add_datafile(path, raw)
            elif path.match("tails/*/0*"):
                self.add("tail: file header", path, range(FILE_HEADER_BYTES))
                for frame in frames(raw):
                    self.add("tail: entry", path, range(frame.head.start, frame.value.stop))
            elif path.match("objects/*/*") and datafile_of(path) in objects:
                size = len(raw) - HASH_BYTES
                self.pieces.append(Piece(datafile_of(path), 1, 0, size, range(size), path, 0))
                self.add("hash of an object", path, range(size, len(raw)))
            else:
                names = (name for pattern, name in WHOLE_FILES.items() if path.match(pattern))
                self.add(next(names, UNUSED_FILE), path, range(len(raw)))
        for piece in self.pieces:
            self.add_payload(piece)

    def add(self, structure: str, path: Path, span: range) -> None:
        if span:
            self.places.append(Place(structure, path, span))

    def add_datafile(self, path: Path, raw: bytes) -> None:
        self.add("0-db: file header", path, range(FILE_HEADER_BYTES))
        for frame in frames(raw):
            whole = range(frame.head.start, frame.value.stop)
            if frame.kind != SET:
                self.add(f"0-db: {OTHER_FRAMES[frame.kind]}", path, whole)
                continue
            fields = struct.unpack_from("<12xBxH32xQ24xQ4xIII", raw, frame.value.start)
            needed, shard, datafile, shard_bytes, piece_bytes, row, size = fields
            if datafile not in self.objects:
                self.add(UNUSED, path, whole)
                continue
            kind = self.objects[datafile].kind
            self.add(f"{kind}: entry header", path, frame.head)
            self.add(f"{kind}: piece header", path, frame.value[:PIECE_HEADER_BYTES])
            in_shard = shifted(range(size), row * piece_bytes)
            payload = frame.value[PIECE_HEADER_BYTES]
            self.pieces.append(Piece(datafile, needed, shard, shard_bytes, in_shard, path, payload))

    def add_payload(self, piece: Piece) -> None:
        stored = self.objects[piece.datafile]
        # Without the first shard, the header is reconstructed from the beginnings of the others.
        has_first = any(other.datafile == piece.datafile and other.shard == 0 for other in self.pieces)
        header = stored.header if piece.shard == 0 or piece.needed == 1 or not has_first else range(0)
        self.add(f"{stored.kind}: object header", piece.path, piece.in_file(header))
        rest = range(header.stop, min(piece.shard_bytes, stored.chunks[-1].stop))
        self.add(f"{stored.kind}: chunk", piece.path, piece.in_file(rest))
