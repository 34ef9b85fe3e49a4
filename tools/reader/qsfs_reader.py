#!/usr/bin/env python3
"""Gets the files of a QSFS volume from its disks or from a mirror, with the recovery kit and without QSFS.

    qsfs_reader.py --kit photos.kit --from /mnt/disk1 --from /mnt/disk2 --to restored
    qsfs_reader.py --kit photos.kit --from /mnt/mirror --list
    qsfs_reader.py --kit photos.kit --from /mnt/mirror --snapshot before-import --to then

It needs Linux, Python 3.11 or later, and the libraries cryptography and zstandard. On Debian and Ubuntu:

    apt install python3-cryptography python3-zstandard

It uses no network, and writes only below the new directory of --to, which only its user can enter. All names of
files and the places of all pieces are kept in memory. docs/internals/format.md describes what it reads.

Exit codes: 0 everything was read; 14 files or later changes are missing; 1 it could not begin; 2 wrong usage.
"""

# The sections of this file build on each other, from bytes up to files. Its main types are:
#
#   Kit            the id and the keys of the volume
#   Source         the encrypted objects and the tails that were found on the disks or in the mirror
#   Contents       reads ranges of datafiles from these objects
#   Namespace      the files and snapshots, built from a checkpoint and journal records
#   Extraction     writes one tree of the namespace to a directory
#
# Checksums only help to choose among copies. Every byte of a name or a file is authenticated by AES-256-GCM.

import argparse
import base64
import binascii
import bisect
import errno
import functools
import hmac
import itertools
import os
import re
import signal
import stat
import struct
import sys
import zlib
from collections import ChainMap, Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

try:
    import zstandard
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
except ImportError as missing:
    sys.exit(f"{missing}. Install the Python libraries cryptography and zstandard, with pip or with: "
             "apt install python3-cryptography python3-zstandard")

EXIT_INCOMPLETE = 14
NEWER_FORMAT = "Use the reader of the QSFS version that wrote this volume, or a newer one."


class Fatal(Exception):
    """The reader cannot go on. The text says what to do."""


class Unreadable(Exception):
    """Some bytes are missing or damaged. Another copy may have them."""


class UnknownKey(Unreadable):
    """No key of the kit authenticates an object."""


class Report:
    """Prints notes and problems. Any problem makes the exit code 14."""

    def __init__(self) -> None:
        self.problems = 0

    def note(self, text: str) -> None:
        print(text, file=sys.stderr)

    def problem(self, text: str) -> None:
        self.problems += 1
        self.note(f"problem: {text}")

    @contextmanager
    def failure_of_replay(self) -> Iterator[None]:
        try:
            yield
        except Unreadable as error:
            self.problem(f"Later changes are missing, because {error}.")


def printable(name: bytes) -> str:
    """Escapes the characters with which a name could control the terminal."""
    text = name.decode(errors="backslashreplace")
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


# BLAKE3
# ------
# Python has no BLAKE3, and Debian 12 has no library for it. This one is slow, so it is never used on file contents.

BLAKE3_IV = (0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19)
BLAKE3_PERMUTATION = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
BLAKE3_COLUMNS = ((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15))
BLAKE3_DIAGONALS = ((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))
BLAKE3_DEFAULT_KEY = struct.pack("<8I", *BLAKE3_IV)
CHUNK_START, CHUNK_END, PARENT, ROOT, KEYED_HASH, DERIVE_KEY_CONTEXT, DERIVE_KEY_MATERIAL = 1, 2, 4, 8, 16, 32, 64


def rotate_right(word: int, bits: int) -> int:
    return (word >> bits | word << (32 - bits)) & 0xFFFFFFFF


def blake3_compress(key: bytes, block: bytes, counter: int, flags: int) -> bytes:
    state = [*struct.unpack("<8I", key), *BLAKE3_IV[:4], counter & 0xFFFFFFFF, counter >> 32, len(block), flags]
    message = list(struct.unpack("<16I", block.ljust(64, b"\0")))
    for _ in range(7):
        words = iter(message)
        for a, b, c, d in BLAKE3_COLUMNS + BLAKE3_DIAGONALS:
            for first_bits, second_bits in ((16, 12), (8, 7)):
                state[a] = (state[a] + state[b] + next(words)) & 0xFFFFFFFF
                state[d] = rotate_right(state[d] ^ state[a], first_bits)
                state[c] = (state[c] + state[d]) & 0xFFFFFFFF
                state[b] = rotate_right(state[b] ^ state[c], second_bits)
        message = [message[index] for index in BLAKE3_PERMUTATION]
    return struct.pack("<8I", *(state[index] ^ state[index + 8] for index in range(8)))


def blake3_subtree(data: bytes, key: bytes, mode: int, first_chunk: int, root_flag: int) -> bytes:
    if len(data) > 1024:
        left_chunks = 1 << (((len(data) - 1) // 1024).bit_length() - 1)
        left = blake3_subtree(data[:left_chunks * 1024], key, mode, first_chunk, 0)
        right = blake3_subtree(data[left_chunks * 1024:], key, mode, first_chunk + left_chunks, 0)
        return blake3_compress(key, left + right, 0, mode | PARENT | root_flag)
    for start in range(0, max(len(data), 1), 64):
        start_flag = CHUNK_START if start == 0 else 0
        end_flags = CHUNK_END | root_flag if start + 64 >= len(data) else 0
        key = blake3_compress(key, data[start:start + 64], first_chunk, mode | start_flag | end_flags)
    return key


def blake3(data: bytes, key: bytes = BLAKE3_DEFAULT_KEY, mode: int = 0) -> bytes:
    return blake3_subtree(data, key, mode, 0, ROOT)


def derive_key(context: str, material: bytes) -> bytes:
    return blake3(material, blake3(context.encode(), mode=DERIVE_KEY_CONTEXT), DERIVE_KEY_MATERIAL)


# GF(2^8), for parity and for the parts of a kit
# ----------------------------------------------

POWERS = list(itertools.accumulate(range(254), lambda last, _: last << 1 ^ (0x11D if last & 0x80 else 0), initial=1))
LOGARITHMS = {value: exponent for exponent, value in enumerate(POWERS)}


@functools.cache
def products_with(exponent: int) -> bytes:
    """Returns the product of 2^exponent with each byte."""
    return bytes([0, *(POWERS[(LOGARITHMS[byte] + exponent) % 255] for byte in range(1, 256))])


def interpolate(points: Mapping[int, bytes], x: int) -> bytes:
    """Returns the value at a new x of the polynomial through the points, byte by byte. This is Lagrange's formula."""
    total = 0
    for own, values in points.items():
        exponent = sum(LOGARITHMS[x ^ other] - LOGARITHMS[own ^ other] for other in points if other != own)
        total ^= int.from_bytes(values.translate(products_with(exponent % 255)), "little")
    return total.to_bytes(max(map(len, points.values())), "little")


# Recovery kits
# -------------

KIT_HEADING = """\
# QSFS recovery kit. Whoever has this file can read the volume; without it, nobody can.
# Keep a copy where neither this machine nor the backends are: on paper, on a stick, in a vault.
# Use: qsfs mount VOLUME DIR --kit THIS_FILE [--takeover]

"""
KIT_BYTES_MAX = 1 << 20
PAPER_LABELS = "version|name|volume|keyid|key|retired|cluster|node|checksum"
PAPER_LINE = re.compile(rf"(\d+)({PAPER_LABELS})(.+)/(\w{{4}})", re.IGNORECASE)


@dataclass(frozen=True)
class Kit:
    volume: bytes
    # The newest key comes first.
    keys: tuple[bytes, ...] = field(repr=False)
    # Still older keys. Whoever has stolen one can forge data, so they open only labels, unless the user trusts them.
    retired: tuple[bytes, ...] = field(default=(), repr=False)


def make_kit(volume: str, keys: str, retired: str) -> Kit:
    """Takes hexadecimal digits, with the oldest key first, and the retirement as COUNT-EPOCH or an empty text."""
    volume, keys = "".join(volume.split()), "".join(keys.split())
    if not re.fullmatch("[0-9a-fA-F]{32}", volume) or not re.fullmatch("([0-9a-fA-F]{64})+", keys):
        raise Fatal("The kit has no valid volume id and key. Give --kit the recovery kit, or another copy of it.")
    newest_first = tuple(map(bytes.fromhex, reversed(re.findall(".{64}", keys))))
    count = re.match(r"\d+", retired)
    trusted = max(1, len(newest_first) - (int(count[0]) if count else 0))
    return Kit(bytes.fromhex(volume), newest_first[:trusted], newest_first[trusted:])


def kit_checksum(text: str) -> str:
    return blake3(text.rstrip().encode()).hex()[:16]


def has_valid_checksum(text: str) -> bool:
    body, _, stated = text.rpartition("# checksum ")
    return kit_checksum(body) == stated[:16]


def second_copy(text: str) -> str:
    found = re.search("BEGIN QSFS RECOVERY KIT-+(.*?)-+END", text, re.DOTALL)
    with suppress(binascii.Error):
        return KIT_HEADING + base64.b64decode(found[1].encode() if found else b"").decode(errors="replace")
    return ""


def parse_kit_file(text: str, report: Report) -> Kit:
    intact = next(filter(has_valid_checksum, [text, second_copy(text)]), None)
    before_identity, _, _ = (intact or text).partition("[identity]")
    fields = dict(re.findall(r"""^ *(\w+) *= *["']?([\w ]*)""", before_identity, re.MULTILINE))
    if intact and fields.get("version") not in ("1", "2", "3"):
        raise Fatal(f"The kit has an unknown version. {NEWER_FORMAT}")
    keys = fields.get("former_keys", "") + fields.get("key", "")
    kit = make_kit(fields.get("volume_id", ""), keys, fields.get("retired_keys", ""))
    if not intact:
        # Trying it does no harm, because a wrong key authenticates nothing.
        report.note("The kit does not match its checksum. If it opens nothing, use another copy of it.")
    return kit


def checked_paper_lines(text: str) -> dict[int, tuple[str, str]]:
    """Returns the label and the value of each line of a paper kit whose check digits match."""
    lines = {}
    for line in text.splitlines():
        if found := PAPER_LINE.fullmatch("".join(line.split())):
            number, label, check = int(found[1]), found[2].lower(), found[4].lower()
            for value in (found[3], found[3].lower()):
                if kit_checksum(f"{number} {label} {value}").startswith(check):
                    lines[number] = (label, value)
    return lines


def parse_paper_kit(lines: Mapping[int, tuple[str, str]]) -> Kit:
    last = max(lines) if lines[max(lines)][0] == "checksum" else max(lines) + 1
    if wrong := [str(number) for number in range(1, last + 1) if number not in lines]:
        raise Fatal(f"These lines of the paper kit are missing or mistyped: {', '.join(wrong)}. Type them again.")
    canonical = "".join(f"{number} {' '.join(lines[number])}\n" for number in range(1, last))
    if kit_checksum(canonical) != lines[last][1]:
        raise Fatal("The lines of the paper kit do not match its checksum. Compare all of them with one printed page.")
    values: dict[str, str] = defaultdict(str)
    for _, (label, value) in sorted(lines.items()):
        values[label] += value
    if values["version"] not in ("4", "5"):
        raise Fatal(f"The paper kit has an unknown version. {NEWER_FORMAT}")
    return make_kit(values["volume"], values["key"], values["retired"])


def decode_kit_part(text: str) -> bytes:
    digits = "".join(text.split()).upper().rstrip("=")
    with suppress(ValueError):
        part = base64.b32decode(digits + "=" * (-len(digits) % 8))
        if len(part) > 19 and part[0] == 1 and part[10] != 0 and blake3(part[:-8])[:8] == part[-8:]:
            return part[:-8]
    raise Fatal("A part of the kit is damaged, or has an unknown version. Leave it out, or use another copy of it.")


def join_kit_parts(texts: Sequence[str]) -> str:
    parts = [decode_kit_part(text) for text in texts]
    if len({part[:10] for part in parts}) > 1:
        raise Fatal("The parts come from different splits of a kit. Give only parts that were made together.")
    shares = {part[10]: part[11:] for part in parts}
    if len(shares) < parts[0][1]:
        raise Fatal(f"The kit needs {parts[0][1]} different parts. Give each of them with --kit.")
    return interpolate(shares, 0).decode(errors="replace")


def read_kit_text(path: Path) -> str:
    """Undoes what editors and mail programs do most often: other encodings, line ends, and quoting."""
    with path.open("rb") as file:
        raw = file.read(KIT_BYTES_MAX)
    text = raw.decode("utf-16" if raw[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig", errors="replace")
    quoted = "^[> ]*> ?"
    return "".join(re.sub(quoted, "", line).rstrip() + "\n" for line in text.splitlines())


def read_kit(paths: Sequence[Path], report: Report) -> Kit:
    text = "".join(map(read_kit_text, paths))
    if parts := re.findall("BEGIN QSFS KIT PART-+(.*?)-+END", text, re.DOTALL):
        text = join_kit_parts(parts)
    elif len(paths) > 1:
        raise Fatal("Several --kit are only for the parts of a split kit. Give just the newest kit of the volume.")
    lines = checked_paper_lines(text)
    return parse_paper_kit(lines) if lines else parse_kit_file(text, report)


# Postcard and framed files
# -------------------------

# Returns the bytes at an offset, up to a size.
ReadAt = Callable[[int, int], bytes]
PAGE_BYTES = 4096
FRAME_HEADER = struct.Struct("<4sBxHIIIQI")


class Postcard:
    """Reads the fields of a value, one after the other."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0

    def take(self, size: int) -> bytes:
        self.position += size
        if self.position > len(self.data):
            raise Unreadable("a value ends too early")
        return self.data[self.position - size:self.position]

    def is_at_end(self) -> bool:
        return self.position == len(self.data)

    def number(self) -> int:
        """Reads a varint. A bool, the variant of an enum and the tag of an option can be read in the same way."""
        value = 0
        for shift in range(0, 64, 7):
            [byte] = self.take(1)
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise Unreadable("a number is too long")

    def numbers(self, count: int) -> list[int]:
        return [self.number() for _ in range(count)]

    def string(self) -> bytes:
        return self.take(self.number())

    def time_ns(self) -> int:
        zigzag_seconds, nanoseconds = self.numbers(2)
        return (zigzag_seconds >> 1 ^ -(zigzag_seconds & 1)) * 10**9 + nanoseconds

    def optional(self, read: Callable[[], int]) -> int | None:
        return read() if self.number() else None

    def skip(self, layout: str) -> None:
        """Passes over fields: `3` is three numbers, `[2]` is a list or an option of two numbers each."""
        for word in layout.split():
            if word == "string":
                self.string()
            elif word == "byte":
                self.take(1)
            else:
                self.numbers(int(word.strip("[]")) * (self.number() if word[0] == "[" else 1))


def read_file_at(path: Path, offset: int, size: int) -> bytes:
    """Gives zeros in place of the pages that a failing disk cannot read."""
    with path.open("rb", buffering=0) as file:
        with suppress(OSError):
            return os.pread(file.fileno(), size, offset)
        end = min(offset + size, os.fstat(file.fileno()).st_size)
        data = bytearray(max(0, end - offset))
        for start, length in split_at_multiples(offset, len(data), PAGE_BYTES):
            with suppress(OSError):
                os.preadv(file.fileno(), [memoryview(data)[start - offset:][:length]], start)
        return bytes(data)


def split_at_multiples(offset: int, size: int, unit: int) -> Iterator[tuple[int, int]]:
    end = offset + size
    while offset < end:
        length = min(end - offset, unit - offset % unit)
        yield offset, length
        offset += length


class Frame(NamedTuple):
    kind: int
    prefix_size: int
    # The place and the CRC-32 of the payload.
    offset: int
    size: int
    crc: int


class FramedFile:
    """The frames whose headers are intact. Once they were all read, `has_damage` says whether others were lost."""

    def __init__(self, read: ReadAt) -> None:
        self.read = read
        self.has_damage = False
        self.durable = 0

    def salt(self) -> bytes | None:
        for header in (self.read(0, 32), self.read(32, 32)):
            if header[:8] == b"QSFSDATA" and header[28:] == struct.pack("<I", zlib.crc32(header[:28])):
                if header[8:12] != struct.pack("<I", 1):
                    raise Fatal(f"A framed file has an unknown version. {NEWER_FORMAT}")
                return header[24:28]
        self.has_damage = bool(self.read(64, 1))
        return None

    def next_magic(self, offset: int) -> int | None:
        while block := self.read(offset, 16 * PAGE_BYTES):
            for found in re.finditer(b"QFRM", block):
                if found.start() % 8 == 0:
                    return offset + found.start()
            offset += len(block)
        return None

    def __iter__(self) -> Iterator[Frame]:
        salt = self.salt()
        offset: int | None = 64
        first_invalid = sys.maxsize
        while salt and offset and len(header := self.read(offset, 32)) == 32:
            magic, kind, prefix_size, size, payload_crc, _, durable, crc = FRAME_HEADER.unpack(header)
            if magic != b"QFRM" or crc != zlib.crc32(salt + struct.pack("<Q", offset) + header[:28]):
                first_invalid = min(first_invalid, offset)
                offset = self.next_magic(offset + 8)
                continue
            # Invalid bytes that were never synced are a torn write, and no loss.
            self.durable = max(self.durable, durable)
            self.has_damage |= first_invalid < self.durable
            if 0 < kind < 240:
                yield Frame(kind, prefix_size, offset + 32, size, payload_crc)
            offset += 32 + size + -size % 8


# Encrypted objects
# -----------------

DATA, META = 0, 1
CHUNK_KEY_CONTEXT = "QSFS 2026-11-23 v1 chunk AES-256-GCM key"
MAC_KEY_CONTEXT = "QSFS 2026-11-23 v1 object header BLAKE3 MAC key"
CHUNKS_MAX = 65536


def object_ids(volume: bytes, salt: bytes, datafile: int, epoch: int, stream: int) -> bytes:
    return volume + salt + struct.pack("<QQB7x", datafile, epoch, stream)


def decrypt_chunk(key: bytes, number: int, size: int, is_compressed: int, ciphertext: bytes) -> bytes:
    additional_data = struct.pack("<IIB", number, size, is_compressed)
    try:
        plaintext = AESGCM(key).decrypt(number.to_bytes(12, "little"), ciphertext, additional_data)
        if is_compressed and zstandard.frame_content_size(plaintext) == size:
            plaintext = zstandard.ZstdDecompressor().decompress(plaintext)
    except (InvalidTag, zstandard.ZstdError):
        raise Unreadable("a chunk is damaged") from None
    if len(plaintext) != size:
        raise Unreadable("a chunk has the wrong size")
    return plaintext


def decrypt_message(message: bytes, kit: Kit, epoch: int = 0, segment: int = 0, number: int = 0) -> bytes | None:
    """Opens an entry of a tail or a message of a label, if it belongs to this place and one of the keys fits."""
    if len(message) < 22 or message[0] != 1:
        return None
    is_compressed, size, salt = struct.unpack_from("<xBI16s", message)
    ids = object_ids(kit.volume, salt, number + 2**63, epoch, META)
    for key in kit.keys:
        with suppress(Unreadable):
            return decrypt_chunk(derive_key(CHUNK_KEY_CONTEXT, key + ids), segment, size, is_compressed, message[22:])
    return None


class Name(NamedTuple):
    """One version of a datafile. Names sort from the oldest to the newest."""

    epoch: int
    datafile: int


@dataclass(frozen=True, eq=False)
class StoredObject:
    """One copy of the encrypted object of a datafile: a stripe on the disks, or a file of a mirror."""

    stream: int
    name: Name
    read: ReadAt


@dataclass(frozen=True)
class ObjectHeader:
    chunk_key: bytes
    chunk_size: int
    plaintext_size: int
    # The offset, the size and the compression flag of each chunk.
    chunks: list[tuple[int, int, int]]


@functools.lru_cache(maxsize=256)
def read_header(stored: StoredObject, kit: Kit) -> ObjectHeader:
    fixed = stored.read(0, 88).ljust(88, b"\0")
    magic, version, chunk_size, plaintext_size, count = struct.unpack_from("<8sH2xIQI", fixed)
    ids = object_ids(kit.volume, fixed[48:64], stored.name.datafile, stored.name.epoch, stored.stream)
    if (magic, version, fixed[32:]) != (b"QSFSOBJ\0", 1, ids) or count > CHUNKS_MAX:
        raise Unreadable("the header of its object is damaged, or has an unknown version")
    header = stored.read(0, 88 + 4 * count + 32)
    for key in kit.keys:
        if hmac.compare_digest(blake3(header[:-32], derive_key(MAC_KEY_CONTEXT, key + ids), KEYED_HASH), header[-32:]):
            break
    else:
        raise UnknownKey("no key of the kit fits; if the key was rotated, use the newest kit")
    if header[:88] != fixed or chunk_size == 0 or count != -(-plaintext_size // chunk_size):
        raise Unreadable("the header of its object contradicts itself")
    chunks = []
    offset = len(header)
    for (entry,) in struct.iter_unpack("<I", header[88:-32]):
        chunks.append((offset, entry & 0x7FFFFFFF, entry >> 31))
        offset += entry & 0x7FFFFFFF
    return ObjectHeader(derive_key(CHUNK_KEY_CONTEXT, key + ids), chunk_size, plaintext_size, chunks)


@functools.lru_cache(maxsize=32)
def read_chunk(stored: StoredObject, kit: Kit, number: int) -> bytes:
    header = read_header(stored, kit)
    offset, size, is_compressed = header.chunks[number]
    plaintext_size = min(header.chunk_size, header.plaintext_size - number * header.chunk_size)
    return decrypt_chunk(header.chunk_key, number, plaintext_size, is_compressed, stored.read(offset, size))


def read_object(stored: StoredObject, kit: Kit, offset: int, size: int | None) -> bytes:
    header = read_header(stored, kit)
    size = header.plaintext_size if size is None else size
    if offset + size > header.plaintext_size:
        raise Unreadable("only its beginning was stored")
    parts = []
    for start, length in split_at_multiples(offset, size, header.chunk_size):
        number, within = divmod(start, header.chunk_size)
        parts.append(read_chunk(stored, kit, number)[within:within + length])
    return b"".join(parts)


def read_any(copies: Iterable[StoredObject], kit: Kit, offset: int = 0, size: int | None = None) -> bytes:
    """Returns a range of a datafile, or all of it, from the first copy that has the range."""
    failure = Unreadable("nothing of its datafile was found")
    for stored in copies:
        try:
            return read_object(stored, kit, offset, size)
        except Unreadable as error:
            failure = error
        except OSError as error:
            failure = Unreadable(str(error))
    raise failure


@dataclass
class Source:
    """What the disks or the mirror have of the volume."""

    kit: Kit
    meta: dict[Name, list[StoredObject]] = field(default_factory=lambda: defaultdict(list))
    data: dict[int, list[StoredObject]] = field(default_factory=lambda: defaultdict(list))
    # The files of each segment of the tail, by its epoch and its number.
    tails: dict[tuple[int, int], list[Path]] = field(default_factory=lambda: defaultdict(list))
    # The datafiles of which only pieces with damaged headers are left.
    unidentified: set[int] = field(default_factory=set)
    # If every disk has lost entries, all traces of the newest journal may be gone.
    has_intact_disk: bool = False

    def add(self, stored: StoredObject) -> None:
        (self.meta[stored.name] if stored.stream == META else self.data[stored.name.datafile]).append(stored)


# Disks
# -----

PIECE_HEADER_BYTES = 160
ENTRY_KINDS = (1, 2, 4)
KIND_DELETED = 2


class Piece(NamedTuple):
    """The entry of a 0-db that holds a piece."""

    path: Path
    frame: Frame

    def payload(self) -> tuple[bytes, bool]:
        """Also returns whether the entry is intact."""
        entry = read_file_at(self.path, self.frame.offset, self.frame.size).ljust(self.frame.size, b"\0")
        return entry[self.frame.prefix_size + PIECE_HEADER_BYTES:], zlib.crc32(entry) == self.frame.crc

    def header(self) -> bytes | None:
        header = read_file_at(self.path, self.frame.offset + self.frame.prefix_size, PIECE_HEADER_BYTES)
        if header[:8] != b"QSFSPIEC" or header[156:] != struct.pack("<I", zlib.crc32(header[:156])):
            return None
        if (header[8:10], header[11]) != (struct.pack("<H", 1), 1):
            raise Fatal(f"{self.path} has a piece of an unknown version. {NEWER_FORMAT}")
        return header


# The copies of the pieces of one stripe, by the numbers of their shard and their row.
Pieces = dict[tuple[int, int], list[Piece]]


@dataclass(frozen=True, eq=False)
class Stripe:
    pieces: Pieces
    data_shards: int
    parity_shards: int
    shard_size: int
    piece_size: int

    def read(self, offset: int, size: int) -> bytes:
        parts = []
        for shard_start, shard_length in split_at_multiples(offset, size, self.shard_size):
            shard, in_shard = divmod(shard_start, self.shard_size)
            for start, length in split_at_multiples(in_shard, shard_length, self.piece_size):
                row, within = divmod(start, self.piece_size)
                parts.append(read_piece(self, shard, row)[within:within + length])
        return b"".join(parts)


@functools.lru_cache(maxsize=64)
def read_piece(stripe: Stripe, wanted: int, row: int) -> bytes:
    """Reads or reconstructs a piece. The last resort is damaged pieces, because most of their chunks are intact."""
    intact: dict[int, bytes] = {}
    damaged: dict[int, bytes] = {}
    for shard in sorted(range(stripe.data_shards + stripe.parity_shards), key=lambda shard: shard != wanted):
        for piece in stripe.pieces.get((shard, row), []):
            payload, is_intact = piece.payload()
            (intact if is_intact else damaged)[shard] = payload
        if wanted in intact:
            return intact[wanted]
        if len(intact) == stripe.data_shards:
            return interpolate(intact, wanted)
    if wanted in damaged:
        return damaged[wanted]
    usable = intact | {shard: payload for shard, payload in damaged.items() if shard not in intact}
    if len(usable) < stripe.data_shards:
        raise Unreadable(f"the disks have only {len(usable)} of the {stripe.data_shards} pieces that are needed")
    return interpolate(dict(list(usable.items())[:stripe.data_shards]), wanted)


def add_entries(path: Path, volume: bytes, newest: dict[bytes, tuple[int, Piece]]) -> bool:
    """Keeps the highest version of each key of the volume in a 0-db datafile. Returns whether no entry is lost."""
    file = FramedFile(functools.partial(read_file_at, path))
    try:
        for frame in file:
            head = file.read(frame.offset, 64)
            if frame.kind in ENTRY_KINDS and len(head) == 64 and head[12] == 48 and head[16:34] == b"q1" + volume:
                version, key = struct.unpack("<Q8x48s", head)
                if key not in newest or version >= newest[key][0]:
                    newest[key] = (version, Piece(path, frame))
    except PermissionError:
        raise
    except OSError:
        return False
    return not file.has_damage


def current_pieces(source: Source, directory: Path, report: Report) -> dict[bytes, Piece]:
    """Returns the pieces of the volume in one 0-db namespace, by their keys."""
    newest: dict[bytes, tuple[int, Piece]] = {}
    damaged = [path for path in sorted(directory.glob("*.zdb")) if not add_entries(path, source.kit.volume, newest)]
    for path in damaged:
        report.note(f"{path} is damaged. The reader passes over the pieces that it has lost.")
    source.has_intact_disk |= bool(newest) and not damaged
    return {key: piece for key, (_, piece) in newest.items() if piece.frame.kind != KIND_DELETED}


def add_stripes(source: Source, directories: Iterable[Path], report: Report) -> None:
    stripes: dict[tuple[int, bytes], Pieces] = defaultdict(lambda: defaultdict(list))
    for directory in directories:
        for key, piece in current_pieces(source, directory, report).items():
            datafile, salt, shard, row = struct.unpack(">18xQ16sHI", key)
            stripes[datafile, salt][shard, row].append(piece)
    for (datafile, _), pieces in stripes.items():
        header = next(filter(None, (piece.header() for copies in pieces.values() for piece in copies)), bytes(96))
        stream, k, m, own_id, epoch, shard_size, piece_size = struct.unpack_from("<10xBxBB34xQQ16xQ4xI", header)
        if min(k, shard_size, piece_size) > 0 and k + m <= 256:
            source.add(StoredObject(stream, Name(epoch, own_id), Stripe(pieces, k, m, shard_size, piece_size).read))
        else:
            source.unidentified.add(datafile)


@dataclass
class Label:
    """What the label of the cluster says about the volume."""

    time_ms: int = 0
    head: Name | None = None
    # The epoch that each rollback began, with the journal to which it went back.
    rollbacks: dict[int, int] = field(default_factory=dict)


def label_key(volume_key: bytes, fingerprint: bytes) -> bytes:
    secret = derive_key("QSFS 2026-12-25 v1 secret that opens the cluster label", volume_key + fingerprint)
    return derive_key("QSFS 2026-12-25 v1 key of the cluster label", (fingerprint + secret).hex().encode())


def decrypt_label(sealed: bytes, kit: Kit) -> bytes:
    fields = Postcard(sealed.removeprefix(b"QSFSLAB1"))
    messages = [fields.string() for _ in range(fields.number())]
    fingerprint = messages[-1] if messages and len(messages[-1]) == 32 else b""
    outer_keys = Kit(bytes(16), tuple(label_key(key, fingerprint) for key in kit.keys + kit.retired))
    for message in messages[1:]:
        inner_key = decrypt_message(message, outer_keys)
        if inner_key and (plaintext := decrypt_message(messages[0], Kit(bytes(16), (inner_key,)))):
            return plaintext
    raise Unreadable("the kit does not open the label")


def parse_head(volume_row: bytes) -> Name:
    fields = Postcard(volume_row[1 + 16:])
    fields.skip("string 4")  # The name and the policy.
    fields.take(16)
    epoch = fields.number()
    if fields.number():  # The lease.
        fields.take(16)
        fields.skip("string 1")
    return Name(epoch, fields.number())


def parse_rollbacks(states: Postcard) -> dict[int, int]:
    """Reads a list of retained states, and returns those that a rollback has made."""
    rollbacks = {}
    for _ in range(states.number()):
        _, _, journal, _ = states.numbers(4)
        states.take(16)
        epoch, *_ = states.numbers(5)
        if states.optional(states.number) is not None:
            rollbacks[epoch] = journal
    return rollbacks


def parse_label(plaintext: bytes, volume: bytes) -> Label:
    fields = Postcard(plaintext)
    label = Label(fields.number())
    fields.skip("string")
    rows = {fields.string(): fields.string() for _ in range(fields.number())}
    if row := rows.get(b"v" + volume) or rows.get(b"R" + volume):
        label.head = parse_head(row)
    outlines = Postcard(rows.get(b"chistory-outlines", b"\1\0")[1:])
    for _ in range(outlines.number()):
        is_own = outlines.take(16) == volume
        outlines.skip("1 [2] 3 [1] 5 [3] 1 [1] [5] [3]")  # The row `H` with the settings of retention.
        rollbacks = parse_rollbacks(outlines) | parse_rollbacks(outlines)
        if is_own:
            label.rollbacks = rollbacks
    return label


def newest_label(paths: Iterable[Path], kit: Kit, report: Report) -> Label:
    labels = []
    for path in paths:
        with suppress(Unreadable, OSError):
            labels.append(parse_label(decrypt_label(path.read_bytes(), kit), kit.volume))
    if not labels:
        report.note("The kit opens no label on these disks, so a rollback or later changes may go unnoticed.")
    return max(labels, key=lambda label: label.time_ms, default=Label())


# Mirrors
# -------

STATE_FILE = re.compile(r"(?:spare-)?((\d{8,})-(\d{8}T\d{6}Z)-(\d+)-([0-9a-f]{32}))")
OBJECT_FILE = re.compile(r"(data|partial|meta|spare)-([0-9a-f]{16})-(\d{1,19})-\d+")
INVERTED = bytes(range(255, -1, -1))
# Early releases counted their datafiles, so an id up to this one may mean other bytes in another epoch.
COUNTED_ID_MAX = 1 << 28


class MirrorState(NamedTuple):
    number: int
    time: str
    size: int
    hash: str
    file_name: str


def read_mirror_file(path: Path, offset: int, size: int) -> bytes:
    data = read_file_at(path, offset, size)
    return data.translate(INVERTED) if path.name.startswith("spare-") else data


def read_hashed_lines(path: Path) -> list[str] | None:
    """Reads a state or a list, unless it differs from the hash with which its name ends."""
    with suppress(OSError):
        data = read_mirror_file(path, 0, path.stat().st_size)
        if blake3(data)[:16].hex() == path.name[-32:]:
            return data.decode(errors="replace").splitlines()
    return None


def mirror_states(mirror: Path) -> list[MirrorState]:
    names = filter(None, (STATE_FILE.fullmatch(path.name) for path in mirror.glob("states/*")))
    return sorted({MirrorState(int(name[2]), name[3], int(name[4]), name[5], name[1]) for name in names})


def read_mirror_state(mirror: Path, number: int | None, report: Report) -> list[str]:
    states = mirror_states(mirror)
    if not states:
        raise Fatal(f"{mirror} has no state. Let its first copy end, or use another mirror or the disks.")
    report.note(f"The mirror has states from {states[0].number} to {states[-1].number}.")
    state = max((state for state in states if number in (None, state.number)), default=None)
    if state is None:
        raise Fatal(f"It has no state {number}. The names in {mirror}/states begin with their numbers and times.")
    copies = (mirror / "states" / (prefix + state.file_name) for prefix in ("", "spare-"))
    lines = next(filter(None, map(read_hashed_lines, copies)), None)
    if not lines:
        raise Fatal(f"State {state.number} of the mirror is damaged. Choose an earlier one with --state.")
    if lines[0] != "QSFS mirror state, version 1":
        raise Fatal(f"The mirror has an unknown version. {NEWER_FORMAT}")
    report.note(f"Reading state {state.number} of the mirror, from {state.time}.")
    return lines


def object_names(lines: Iterable[str]) -> list[Name]:
    return [Name(int(found[3]), int(found[2], 16)) for found in map(OBJECT_FILE.search, lines) if found]


def counted_epochs(mirror: Path, state: Iterable[str]) -> dict[int, int]:
    """Returns the epoch that the lists of a state give to each counted id. Other ids need no list."""
    epochs: dict[int, int] = {}
    for first_id, list_hash in re.findall(r"^list ([0-9a-f]{16}) ([0-9a-f]{32})$", "\n".join(state), re.MULTILINE):
        if int(first_id, 16) <= COUNTED_ID_MAX:
            copies = (mirror / "lists" / (prefix + list_hash) for prefix in ("", "spare-"))
            names = object_names(next(filter(None, map(read_hashed_lines, copies)), []))
            epochs |= {name.datafile: name.epoch for name in names if name.datafile <= COUNTED_ID_MAX}
    return epochs


def add_mirror(source: Source, mirror: Path, state: Sequence[str]) -> None:
    epochs = counted_epochs(mirror, state)
    # In this order, originals come before their spares and partial objects.
    for path in sorted(mirror.glob("objects/*/*"), key=lambda path: path.name):
        if found := OBJECT_FILE.fullmatch(path.name):
            [name] = object_names([path.name])
            stream = META if found[1] in ("meta", "spare") else DATA
            if stream == META or epochs.get(name.datafile, name.epoch) == name.epoch:
                source.add(StoredObject(stream, name, functools.partial(read_mirror_file, path)))


# File contents
# -------------

# Contents are read in blocks of the smallest chunk, so that damage costs no more than it must.
BLOCK_BYTES = 64 << 10
LOST_DATAFILE = 0


class Extent(NamedTuple):
    """A range that begins at `start`, and whose bytes are at `offset` in a datafile."""

    start: int
    size: int
    datafile: int
    offset: int

    @property
    def end(self) -> int:
        return self.start + self.size

    def within(self, start: int, end: int) -> "Extent":
        """Returns the part that lies in a range. Its size is 0 if there is none."""
        first = max(start, self.start)
        return Extent(first, max(0, min(end, self.end) - first), self.datafile, self.offset + first - self.start)


class Use(NamedTuple):
    """An extent as a journal of this epoch has named it."""

    epoch: int
    offset: int
    size: int
    crc: int


def blocks_of(offset: int, size: int) -> range:
    return range(offset // BLOCK_BYTES, -(-(offset + size) // BLOCK_BYTES))


class Contents:
    """Finds the bytes of a datafile in the tail, in its objects, or where compaction has copied them.

    Extents keep the place that they were written to. A Relocate only adds a further place to look.
    """

    def __init__(self, source: Source) -> None:
        self.source = source
        # The keys of these two are a datafile and a block of it. The values begin with an offset in that datafile.
        self.unpushed: dict[tuple[int, int], list[tuple[int, bytes]]] = defaultdict(list)
        self.copies: dict[tuple[int, int], list[Extent]] = defaultdict(list)
        self.lost: dict[int, set[range]] = defaultdict(set)
        self.last_use: dict[int, Use] = {}
        self.checkpoint_epoch = sys.maxsize
        self.chosen: dict[int, list[StoredObject]] = {}
        self.last_failure = ""

    def add_unpushed(self, datafile: int, offset: int, data: bytes) -> None:
        for start, size in split_at_multiples(offset, len(data), BLOCK_BYTES):
            self.unpushed[datafile, start // BLOCK_BYTES].append((start, data[start - offset:start - offset + size]))

    def add_copy(self, former_datafile: int, copy: Extent) -> None:
        for block in blocks_of(copy.start, copy.size):
            self.copies[former_datafile, block].append(copy)

    def is_meant(self, stored: StoredObject) -> bool:
        """Whether an object with a counted id belongs to the history that was replayed."""
        use = self.last_use.get(stored.name.datafile)
        if use is None:
            return stored.name.epoch <= self.checkpoint_epoch
        if stored.name.epoch == use.epoch:
            return True
        with suppress(Unreadable):
            return zlib.crc32(read_any([stored], self.source.kit, use.offset, use.size)) == use.crc
        return False

    def objects_of(self, datafile: int) -> list[StoredObject]:
        if datafile not in self.chosen:
            objects = sorted(self.source.data.get(datafile, []), key=lambda stored: -stored.name.epoch)
            if datafile <= COUNTED_ID_MAX:
                epoch = next((stored.name.epoch for stored in objects if self.is_meant(stored)), None)
                objects = [stored for stored in objects if stored.name.epoch == epoch]
            self.chosen[datafile] = objects
        return self.chosen[datafile]

    def read(self, extent: Extent, visited: tuple[int, ...] = ()) -> Iterator[tuple[int, bytes]]:
        """Yields the parts of an extent that can be read, each with its start. They ascend and do not overlap."""
        for offset, size in split_at_multiples(extent.offset, extent.size, BLOCK_BYTES):
            position = offset
            for start, data in sorted(self.candidates(extent.datafile, offset, size, visited)):
                if new := data[max(0, position - start):max(0, offset + size - start)]:
                    position = max(position, start)
                    yield extent.start + position - extent.offset, new
                    position += len(new)

    def candidates(self, datafile: int, offset: int, size: int, visited: tuple[int, ...]) -> list[tuple[int, bytes]]:
        """Returns what is known of a range within one block. The parts may overlap, and may exceed the range."""
        block = (datafile, offset // BLOCK_BYTES)
        parts = list(self.unpushed.get(block, []))
        try:
            is_lost = any(lost.start < offset + size and offset < lost.stop for lost in self.lost.get(datafile, ()))
            if is_lost or datafile == LOST_DATAFILE:
                raise Unreadable("their loss was accepted with `qsfs fsck`")
            return [(offset, read_any(self.objects_of(datafile), self.source.kit, offset, size))]
        except Unreadable as error:
            self.last_failure = str(error)
        for copy in self.copies.get(block, []):
            if copy.datafile not in visited:
                parts += self.read(copy.within(offset, offset + size), (*visited, datafile))
        return parts


# The namespace
# -------------

ROOT_INO = 1
JOURNAL_VERSION_MAX = 7
END_OF_FILES = 1 << 64
RENAME_EXCHANGE = 2
# The fields of the actions that change nothing that is extracted, as `Postcard.skip` takes them.
IGNORED_ACTIONS = {
    10: "1",  # Reap
    11: "[1]",  # Released
    12: "2",  # SetFlags
    17: "1",  # PruneSnapshot
    18: "4",  # SetKeepRule
    20: "",  # ContinueRestore, because BeginRestore does the whole restore here
    21: "1 [2] 1",  # SetQuota
    22: "1 [1]",  # JoinQuota
    23: "1 [1]",  # LeaveQuota
    25: "2",  # HoldSnapshot
    26: "string",  # SetSnapshotDirectory
    27: "1 [2]",  # SetMember
    28: "1 byte 2",  # NoteResult
    29: "3",  # BeginTerm
    30: "3",  # JoinExtents
    31: "3",  # OwnTree
    32: "1",  # ReleaseTree
}


@dataclass(slots=True)
class Inode:
    mode: int = 0
    uid: int = 0
    gid: int = 0
    device: int = 0
    size: int = 0
    atime_ns: int = 0
    mtime_ns: int = 0
    target: bytes = b""
    entries: dict[bytes, int] = field(default_factory=dict)
    xattrs: dict[bytes, bytes] = field(default_factory=dict)
    # The extents ascend and do not overlap.
    extents: list[Extent] = field(default_factory=list)

    def copy(self) -> "Inode":
        return replace(self, entries=dict(self.entries), xattrs=dict(self.xattrs), extents=list(self.extents))

    def overlapping(self, start: int, end: int) -> slice:
        first = bisect.bisect_right(self.extents, start, key=lambda extent: extent.end)
        return slice(first, bisect.bisect_left(self.extents, end, first, key=lambda extent: extent.start))

    def replace_range(self, start: int, end: int, new: Iterable[Extent] = ()) -> None:
        place = self.overlapping(start, end)
        before = [extent.within(0, start) for extent in self.extents[place][:1]]
        after = [extent.within(end, END_OF_FILES) for extent in self.extents[place][-1:]]
        self.extents[place] = [extent for extent in (*before, *new, *after) if extent.size]

    def clear_privileges(self) -> None:
        if not stat.S_ISDIR(self.mode):
            self.mode &= ~(stat.S_ISUID | (stat.S_ISGID if self.mode & stat.S_IXGRP else 0))
            self.xattrs.pop(b"security.capability", None)

    def set_row(self, letter: bytes, rest_of_key: bytes, value: bytes | None) -> None:
        """Takes a row of a checkpoint. `None` says that the row does not exist."""
        if letter == b"e":
            self.set_extent_row(int.from_bytes(rest_of_key, "big"), value)
        elif value is not None:
            if letter == b"d":
                self.entries[rest_of_key] = Postcard(value).number()
            elif letter == b"x":
                self.xattrs[rest_of_key] = value
            else:
                self.set_inode_row(Postcard(value))
        elif letter != b"i":
            (self.entries if letter == b"d" else self.xattrs).pop(rest_of_key, None)

    def set_extent_row(self, start: int, value: bytes | None) -> None:
        index = bisect.bisect_left(self.extents, start, key=lambda extent: extent.start)
        if index < len(self.extents) and self.extents[index].start == start:
            del self.extents[index]
        if value is not None:
            datafile, offset, size = Postcard(value).numbers(3)
            self.extents.insert(index, Extent(start, size, datafile, offset))

    def set_inode_row(self, fields: Postcard) -> None:
        mode_and_flags, _, self.uid, self.gid, self.device, self.size, _ = fields.numbers(7)
        self.mode = mode_and_flags & 0xFFFF
        self.atime_ns = fields.time_ns()
        self.mtime_ns = fields.time_ns()
        fields.skip("2 2 1 1 [1] 1")  # The ctime, the btime, the parent, and what other rows tell as well.
        self.target = fields.string()


def rows_of(batch: bytes) -> Iterator[tuple[bytes, bytes]]:
    fields = Postcard(batch)
    check_journal_version(fields)
    while not fields.is_at_end():
        key_size, value_size = struct.unpack("<HI", fields.take(6))
        yield fields.take(key_size), fields.take(value_size)


def check_journal_version(fields: Postcard) -> int:
    [version] = fields.take(1)
    if not 1 <= version <= JOURNAL_VERSION_MAX:
        raise Fatal(f"The journal has the unknown version {version}. {NEWER_FORMAT}")
    return version


def sequence_and_time(record: bytes) -> tuple[int, int]:
    fields = Postcard(record)
    check_journal_version(fields)
    return fields.number(), fields.time_ns()


class Namespace:
    """The present files and the snapshots. An inode that loses its last name stays, because no path leads to it."""

    def __init__(self, contents: Contents) -> None:
        self.contents = contents
        self.present = {ROOT_INO: Inode(stat.S_IFDIR | 0o755)}
        # For each snapshot, the inodes as they were before their first change after it.
        self.former: dict[int, dict[int, Inode]] = defaultdict(dict)
        self.snapshots: dict[bytes, int] = {}
        self.newest_snapshot = 0
        # The source of the last restore, and the newest snapshot that does not show a half-restored tree.
        self.last_restore = (0, 0)
        self.sequence = 0
        self.last_record: bytes | None = None
        self.time_ns = 0
        self.newest_time_ns = 0
        self.epoch = 0
        self.actions: dict[int, Callable[[Postcard], None]] = {
            0: self.create, 1: self.link, 2: self.unlink, 3: self.rmdir, 4: self.rename, 5: self.set_attr,
            6: self.write, 7: self.punch, 8: self.set_xattr, 9: self.remove_xattr, 13: self.share, 14: self.relocate,
            15: self.create_snapshot, 16: self.remove_snapshot, 19: self.begin_restore, 24: self.restart_restore,
            33: self.mark_lost,
        }

    def changed_since(self, snapshot: int) -> ChainMap[int, Inode]:
        return ChainMap(*(self.former[number] for number in sorted(self.former) if number >= snapshot))

    def tree_at(self, snapshot: int) -> Mapping[int, Inode]:
        return ChainMap(*self.changed_since(snapshot).maps, self.present)

    def edit(self, ino: int) -> Inode:
        """Returns an inode of the present that may be changed."""
        if self.newest_snapshot and ino not in self.former[self.newest_snapshot]:
            self.former[self.newest_snapshot][ino] = self.present[ino].copy()
        return self.present[ino]

    def load_checkpoint(self, batches: Iterable[bytes], epoch: int) -> None:
        self.contents.checkpoint_epoch = epoch
        history: dict[int, list[tuple[bytes, bytes | None]]] = defaultdict(list)
        for key, value in itertools.chain.from_iterable(map(rows_of, batches)):
            if key[:1] in (b"d", b"e", b"i", b"x"):
                ino = int.from_bytes(key[1:9], "big")
                self.present.setdefault(ino, Inode()).set_row(key[:1], key[9:], value)
            elif key[:2] in (b"hd", b"he", b"hi", b"hx"):
                history[int.from_bytes(key[-8:], "big")].append((key[1:-9], value[1:] if value[:1] == b"\1" else None))
            else:
                self.load_volume_row(key, Postcard(value))
        for snapshot in sorted(history, reverse=True):
            self.load_history(snapshot, history[snapshot])
        if self.last_restore[0]:
            self.restore(*self.last_restore)

    def load_volume_row(self, key: bytes, fields: Postcard) -> None:
        if key == b"m":
            self.sequence, _, _ = fields.numbers(3)
            self.newest_time_ns = fields.time_ns()
        elif key == b"n":
            self.newest_snapshot = fields.number()
        elif key == b"r":
            self.last_restore = (fields.number(), fields.number())
        elif key[:1] == b"t":
            self.snapshots[key[1:]] = fields.number()

    def load_history(self, snapshot: int, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        later = self.tree_at(snapshot + 1)
        inodes = self.former[snapshot]
        for key, value in rows:
            ino = int.from_bytes(key[1:9], "big")
            if ino not in inodes:
                inodes[ino] = later.get(ino, Inode()).copy()
            inodes[ino].set_row(key[:1], key[9:], value)

    def apply(self, record: bytes, epoch: int) -> None:
        """Applies the next operation, and skips one that is known already."""
        fields = Postcard(record)
        version = check_journal_version(fields)
        sequence = fields.number()
        if sequence <= self.sequence:
            return
        if sequence != self.sequence + 1:
            raise Unreadable(f"operation {self.sequence + 1} is missing")
        self.time_ns = fields.time_ns()
        self.epoch = epoch
        try:
            self.apply_action(fields)
            for _ in range(fields.number() if version > 1 else 0):
                self.apply_action(fields)
        except KeyError:
            raise Unreadable(f"operation {sequence} names a file or a snapshot that does not exist") from None
        if not fields.is_at_end():
            raise Unreadable(f"operation {sequence} has unknown fields")
        self.sequence = sequence
        self.last_record = record
        self.newest_time_ns = max(self.newest_time_ns, self.time_ns)

    def apply_action(self, fields: Postcard) -> None:
        variant = fields.number()
        if variant in self.actions:
            self.actions[variant](fields)
        elif variant in IGNORED_ACTIONS:
            fields.skip(IGNORED_ACTIONS[variant])
        else:
            raise Fatal(f"The journal has the unknown action {variant}. {NEWER_FORMAT}")

    def edit_entries(self, directory: int) -> dict[bytes, int]:
        inode = self.edit(directory)
        inode.mtime_ns = self.time_ns
        return inode.entries

    def finish_write(self, inode: Inode, end: int, clears_privileges: int) -> None:
        inode.size = max(inode.size, end)
        inode.mtime_ns = self.time_ns
        if clears_privileges:
            inode.clear_privileges()

    def read_extent(self, fields: Postcard, start: int) -> Extent:
        datafile, offset, size, crc = fields.numbers(4)
        self.contents.last_use[datafile] = Use(self.epoch, offset, size, crc)
        return Extent(start, size, datafile, offset)

    def create(self, fields: Postcard) -> None:
        entries = self.edit_entries(fields.number())
        name = fields.string()
        ino, mode, uid, gid, device = fields.numbers(5)
        target = fields.string()
        if ino in self.present:
            self.edit(ino)
        self.present[ino] = Inode(mode & 0xFFFF, uid, gid, device, len(target), self.time_ns, self.time_ns, target)
        entries[name] = ino

    def link(self, fields: Postcard) -> None:
        ino, parent = fields.numbers(2)
        self.edit_entries(parent)[fields.string()] = ino

    def rmdir(self, fields: Postcard) -> None:
        del self.edit_entries(fields.number())[fields.string()]

    def unlink(self, fields: Postcard) -> None:
        self.rmdir(fields)
        fields.skip("1")

    def rename(self, fields: Postcard) -> None:
        parent = fields.number()
        name = fields.string()
        new_parent = fields.number()
        new_name = fields.string()
        mode, _ = fields.numbers(2)
        ino = self.present[parent].entries[name]
        if self.present[new_parent].entries.get(new_name) == ino:
            return
        del self.edit_entries(parent)[name]
        if mode == RENAME_EXCHANGE:
            self.edit_entries(parent)[name] = self.present[new_parent].entries[new_name]
        self.edit_entries(new_parent)[new_name] = ino

    def set_attr(self, fields: Postcard) -> None:
        inode = self.edit(fields.number())
        mode, uid, gid, size = [fields.optional(fields.number) for _ in range(4)]
        atime_ns, mtime_ns = [fields.optional(fields.time_ns) for _ in range(2)]
        if size is not None:
            inode.replace_range(size, END_OF_FILES)
            inode.size = size
            inode.mtime_ns = self.time_ns
        if fields.number():
            inode.clear_privileges()
        inode.mode = inode.mode if mode is None else stat.S_IFMT(inode.mode) | mode & 0o7777
        inode.uid = inode.uid if uid is None else uid
        inode.gid = inode.gid if gid is None else gid
        inode.atime_ns = inode.atime_ns if atime_ns is None else atime_ns
        inode.mtime_ns = inode.mtime_ns if mtime_ns is None else mtime_ns

    def write(self, fields: Postcard) -> None:
        inode = self.edit(fields.number())
        start, count = fields.numbers(2)
        for _ in range(count):
            extent = self.read_extent(fields, start)
            inode.replace_range(extent.start, extent.end, [extent])
            start = extent.end
        self.finish_write(inode, start if count else 0, fields.number())

    def punch(self, fields: Postcard) -> None:
        ino, start, size, extend_to, clears_privileges = fields.numbers(5)
        inode = self.edit(ino)
        inode.replace_range(start, start + size)
        self.finish_write(inode, extend_to, clears_privileges)

    def set_xattr(self, fields: Postcard) -> None:
        inode = self.edit(fields.number())
        name = fields.string()
        inode.xattrs[name] = fields.string()
        fields.skip("1")

    def remove_xattr(self, fields: Postcard) -> None:
        del self.edit(fields.number()).xattrs[fields.string()]

    def share(self, fields: Postcard) -> None:
        origin, start, ino, new_start, size, clears_privileges = fields.numbers(6)
        snapshot, origin_ino = divmod(origin, 1 << 42)
        original = (self.tree_at(snapshot) if snapshot else self.present)[origin_ino]
        overlapping = original.extents[original.overlapping(start, start + size)]
        parts = [extent.within(start, start + size) for extent in overlapping]
        moved = [part._replace(start=part.start - start + new_start) for part in parts]
        inode = self.edit(ino)
        inode.replace_range(new_start, new_start + size, moved)
        self.finish_write(inode, new_start + size, clears_privileges)

    def relocate(self, fields: Postcard) -> None:
        copies = [self.read_extent(fields, 0) for _ in range(fields.number())]
        origins = [fields.numbers(2) for _ in range(fields.number())]
        fields.skip("[3] [3]")
        for copy, (datafile, offset) in zip(copies, origins, strict=False):
            self.contents.add_copy(datafile, copy._replace(start=offset))

    def mark_lost(self, fields: Postcard) -> None:
        datafile, start, end, _, _ = fields.numbers(5)
        self.contents.lost[datafile].add(range(start, end))

    def create_snapshot(self, fields: Postcard) -> None:
        self.newest_snapshot += 1
        self.snapshots[fields.string()] = self.newest_snapshot
        fields.skip("1")

    def remove_snapshot(self, fields: Postcard) -> None:
        removed = fields.number()
        self.snapshots = {name: number for name, number in self.snapshots.items() if number != removed}

    def begin_restore(self, fields: Postcard) -> None:
        self.restore(fields.number(), self.newest_snapshot)

    def restart_restore(self, _: Postcard) -> None:
        source, last_whole = self.last_restore
        self.snapshots = {name: number for name, number in self.snapshots.items() if number <= last_whole}
        if not self.snapshots:
            raise Unreadable("a restore has no snapshot left to return to")
        left = self.snapshots.values()
        self.restore(source if source in left else max(left), self.newest_snapshot + 1)

    def restore(self, source: int, last_whole: int) -> None:
        self.last_restore = (source, last_whole)
        for ino, inode in list(self.changed_since(source).items()):
            if ino in self.present:
                self.edit(ino)
            self.present[ino] = inode.copy()


# Choosing and replaying the journals
# -----------------------------------

KIND_RECORD, KIND_CHECKPOINT_BEGIN, KIND_BATCH, KIND_CHECKPOINT_END = 1, 2, 3, 4
LOST_ENTRIES_MAX = 256


class Span(NamedTuple):
    """The sequence numbers of the operations in a meta datafile. `first` is 0 for a checkpoint."""

    name: Name
    first: int
    last: int


def read_meta(source: Source, name: Name) -> dict[int, list[bytes]]:
    """Returns the payloads of a journal or a checkpoint, by the kinds of their frames."""
    data = read_any(source.meta.get(name, []), source.kit)
    payloads: dict[int, list[bytes]] = defaultdict(list)
    for frame in FramedFile(lambda offset, size: data[offset:offset + size]):
        payloads[frame.kind].append(data[frame.offset:frame.offset + frame.size])
    return payloads


def read_span(source: Source, name: Name) -> Span:
    payloads = read_meta(source, name)
    if records := payloads[KIND_RECORD]:
        return Span(name, sequence_and_time(records[0])[0], sequence_and_time(records[-1])[0])
    batch_count = struct.pack("<Q", len(payloads[KIND_BATCH]))
    if payloads[KIND_CHECKPOINT_BEGIN] and payloads[KIND_CHECKPOINT_END] == [batch_count]:
        return Span(name, 0, int.from_bytes(payloads[KIND_CHECKPOINT_BEGIN][0], "little"))
    raise Unreadable("it is neither a journal nor a complete checkpoint")


def read_spans(source: Source, names: Iterable[Name]) -> tuple[list[Span], dict[Name, Unreadable]]:
    """Returns the readable meta datafiles in the order of their ids, and why the others cannot be read."""
    spans = []
    failures = {}
    for name in sorted(names, key=lambda name: (name.datafile, name.epoch)):
        try:
            spans.append(read_span(source, name))
        except Unreadable as error:
            failures[name] = error
    return spans, failures


def without_abandoned(names: Sequence[Name], epoch: int, rollbacks: Mapping[int, int]) -> list[Name]:
    """Leaves out what rollbacks have abandoned, as a writer of this epoch sees it. Each rollback begins a branch."""

    def branch_of(epoch: int) -> int:
        return max((first for first in rollbacks if first <= epoch), default=0)

    branch = branch_of(epoch)
    last_ids = {branch: 1 << 64}
    while targets := [name for name in names if name.datafile == rollbacks.get(branch) and name.epoch < branch]:
        branch = branch_of(max(targets).epoch)
        last_ids[branch] = targets[0].datafile
    return [name for name in names if name.datafile <= last_ids.get(branch_of(name.epoch), -1)]


def may_precede(earlier: Span, journal: Span) -> bool:
    distance = journal.name.datafile - earlier.name.datafile
    # A writer that gets a new epoch while it pushes may give the earlier of two journals the later epoch.
    is_same_writer = earlier.name.datafile > COUNTED_ID_MAX and distance <= 1024
    is_earlier = distance > 0 and (earlier.name.epoch <= journal.name.epoch or is_same_writer)
    return is_earlier and earlier.last + 1 >= journal.first


def rank_as_predecessor(earlier: Span, journal: Span) -> tuple[bool, bool, bool, Name]:
    # The checkpoint of a former writer may have operations that the next writer has never seen.
    is_certain = earlier.first > 0 or earlier.name.epoch == journal.name.epoch
    is_adjacent = earlier.last + 1 == journal.first
    return earlier.name.epoch <= journal.name.epoch, is_certain, is_certain or is_adjacent, earlier.name


def newest_chain(spans: Iterable[Span]) -> list[Span]:
    """Returns a checkpoint or a first journal, and the journals after it. The spans are in the order of their ids."""
    predecessors: dict[Span, Span | None] = {}
    epochs: dict[Span | None, int] = {None: 0}
    checkpoints: list[Span] = []
    journals_by_end: dict[int, list[Span]] = defaultdict(list)
    for span in spans:
        candidates = [other for other in journals_by_end[span.first - 1] + checkpoints if may_precede(other, span)]
        if span.first > 1 and not candidates:
            continue
        rank = functools.partial(rank_as_predecessor, journal=span)
        predecessors[span] = max(candidates, key=rank) if span.first > 1 else None
        epochs[span] = max(span.name.epoch, epochs[predecessors[span]])
        (journals_by_end[span.last] if span.first else checkpoints).append(span)
    chain = []
    link = max(predecessors, key=lambda span: (epochs[span], span.name.datafile, span.name.epoch), default=None)
    while link:
        chain.append(link)
        link = predecessors[link]
    return chain[::-1]


def replay(namespace: Namespace, source: Source, chain: Iterable[Span]) -> None:
    for span in chain:
        payloads = read_meta(source, span.name)
        if span.first == 0:
            namespace.load_checkpoint(payloads[KIND_BATCH], span.name.epoch)
        for record in payloads[KIND_RECORD]:
            namespace.apply(record, span.name.epoch)


class TailItem(NamedTuple):
    sequence: int
    # The datafile and the offset of file contents. A journal record has no place.
    place: list[int]
    data: bytes


def read_tail_file(path: Path, kit: Kit, epoch: int, segment: int, entries: dict[int, bytes]) -> int:
    """Adds the intact entries of a file. Returns the number of the first entry after them if it is damaged, or -1."""
    file = FramedFile(functools.partial(read_file_at, path))
    number = int(path.name, 16)
    first_damaged = sys.maxsize
    for frame in file:
        message = file.read(frame.offset, frame.size)
        if zlib.crc32(message) != frame.crc:
            first_damaged = min(first_damaged, frame.offset)
            continue
        # An entry does not store its number, so after a loss the following numbers are tried.
        for candidate in range(number, number + LOST_ENTRIES_MAX):
            if (plaintext := decrypt_message(message, kit, epoch, segment, candidate)) is not None:
                entries[candidate] = plaintext
                number = candidate + 1
                break
        else:
            return number
    return number if file.has_damage or first_damaged < file.durable else -1


def read_segment(source: Source, epoch: int, segment: int) -> tuple[list[TailItem], bool]:
    """Joins the copies of a segment. Also returns whether its end may be lost."""
    entries: dict[int, bytes] = {}
    ends = [read_tail_file(path, source.kit, epoch, segment, entries) for path in source.tails[epoch, segment]]
    items = []
    for _, entry in sorted(entries.items()):
        fields = Postcard(entry)
        for _ in range(fields.number()):
            items.append(TailItem(fields.number(), fields.numbers(2) if fields.number() else [], fields.string()))
    return items, max(ends, default=-1) > max(entries, default=-1)


class TailReplay:
    """Applies the unpushed changes to a namespace that has all pushed ones."""

    def __init__(self, namespace: Namespace, source: Source) -> None:
        self.namespace = namespace
        self.source = source
        self.pushed = namespace.sequence
        self.known = {self.pushed: namespace.last_record}

    def run(self, first_epoch: int) -> None:
        """Applies the newest tail first. An older tail can continue it, if they agree."""
        epochs = sorted({epoch for epoch, _ in self.source.tails if epoch >= first_epoch}, reverse=True)
        outcomes = [self.apply_epoch(epoch) for epoch in epochs]
        if outcomes and not outcomes[0]:
            raise Unreadable("a journal or some unpushed changes are damaged, or on other disks")

    def apply_epoch(self, epoch: int) -> bool:
        """Returns false if the tail of this epoch has changes that cannot be reached."""
        beyond_gap = 0
        is_cut = False
        contents: list[TailItem] = []
        for segment in sorted(number for own, number in self.source.tails if own == epoch):
            items, is_cut = read_segment(self.source, epoch, segment)
            for item in items:
                if item.sequence > self.namespace.sequence + 1:
                    # The next segment may begin again with what this one lacks.
                    beyond_gap = max(beyond_gap, item.sequence)
                    break
                if item.place:
                    contents.append(item)
                elif not self.agrees(item):
                    return True
                elif item.sequence > self.namespace.sequence:
                    self.add_contents(contents)
                    self.namespace.apply(item.data, epoch)
                    self.known[item.sequence] = item.data
        self.add_contents(contents)
        return not is_cut and beyond_gap <= self.namespace.sequence

    def agrees(self, item: TailItem) -> bool:
        """Whether a record belongs to the history that was replayed so far."""
        if item.sequence not in self.known:
            return True
        if self.known[item.sequence] is None:
            # A checkpoint has replaced the record, so only the time can be compared.
            return sequence_and_time(item.data)[1] <= self.namespace.newest_time_ns
        return self.known[item.sequence] == item.data

    def add_contents(self, items: list[TailItem]) -> None:
        """Takes over the contents that have waited until their tail turned out to belong to this history."""
        while items:
            _, (datafile, offset), data = items.pop()
            self.namespace.contents.add_unpushed(datafile, offset, data)


# Opening a volume
# ----------------

SEARCH_DEPTH_MAX = 6


@dataclass
class Places:
    """The directories and files of QSFS below the paths of --from."""

    pieces: list[Path] = field(default_factory=list)
    labels: list[Path] = field(default_factory=list)
    segments: dict[Path, tuple[int, int]] = field(default_factory=dict)
    mirrors: list[Path] = field(default_factory=list)
    # These files say that a backend keeps its tails on another disk.
    tail_pointers: list[Path] = field(default_factory=list)
    # The directories that these files may name.
    tail_directories: set[Path] = field(default_factory=set)

    def search(self, directory: Path, volume: bytes, report: Report, depth: int = 0) -> None:
        if directory.name.startswith("backend-"):
            self.tail_directories.add(directory)
        if directory.name == f"qsfs-{volume.hex()}":
            self.mirrors.append(directory)
        elif segment := re.fullmatch(volume.hex() + r"-(\d{1,19})-(\d{1,9})", directory.name):
            self.segments[directory] = (int(segment[1]), int(segment[2]))
        elif directory.name != "lost+found" and depth <= SEARCH_DEPTH_MAX:
            try:
                for path in self.note_children(sorted(directory.iterdir())):
                    self.search(path, volume, report, depth + 1)
            except OSError as error:
                report.problem(f"{error}. Run the reader as root, or give --from only the directories of QSFS.")

    def note_children(self, paths: Sequence[Path]) -> list[Path]:
        """Returns the children that are directories."""
        self.pieces += {path.parent for path in paths if re.fullmatch(r"[0-9a-f]{8}\.zdb", path.name)}
        self.labels += [path for path in paths if path.name == "qsfs-label"]
        self.tail_pointers += [path for path in paths if path.match("tails/elsewhere")]
        return [path for path in paths if path.is_dir() and not path.is_symlink()]

    def lacks_tail_directory(self) -> bool:
        """Compares only the last part of each path, because the disk may be mounted at another place now."""
        found = Counter(path.name for path in self.tail_directories)
        try:
            lists = [os.fsdecode(pointer.read_bytes()).splitlines() for pointer in self.tail_pointers]
        except OSError:
            return True
        return any(Counter(Path(line).name for line in lines) - found for lines in lists)


def no_beginning(failures: Mapping[Name, Unreadable], advice: str) -> Fatal:
    reason = failures[max(failures)] if failures else "no checkpoint and no first journal was found"
    return Fatal(f"The names of the files cannot be read: {reason}. {'' if isinstance(reason, UnknownKey) else advice}")


def open_mirror(kit: Kit, mirror: Path, state_number: int | None, report: Report) -> Namespace:
    source = Source(kit)
    state = read_mirror_state(mirror, state_number, report)
    add_mirror(source, mirror, state)
    spans, failures = read_spans(source, object_names(line for line in state if line.startswith("journal ")))
    beginnings = [index for index, span in enumerate(spans) if span.first <= 1]
    if not beginnings and (spans or failures):
        raise no_beginning(failures, "Try an earlier --state, another mirror, or the disks.")
    chain = spans[max(beginnings, default=0):]
    for name, reason in failures.items():
        if name.datafile > chain[0].name.datafile:
            report.problem(f"Journal {name.datafile} cannot be read: {reason}. Later changes may be missing.")
    namespace = Namespace(Contents(source))
    with report.failure_of_replay():
        replay(namespace, source, chain)
    # The lists of the state have chosen among the versions of counted ids already.
    namespace.contents.checkpoint_epoch = sys.maxsize
    return namespace


def scan_disks(kit: Kit, places: Places, report: Report) -> Source:
    source = Source(kit)
    add_stripes(source, places.pieces, report)
    for directory, segment in places.segments.items():
        source.tails[segment] += [path for path in directory.iterdir() if re.fullmatch("[0-9a-f]{16}", path.name)]
    if not (source.meta or source.data or source.tails):
        raise Fatal("The paths of --from have nothing of the volume of this kit. Give other disks, or another kit.")
    return source


def open_journal(source: Source, label: Label, journal: int, report: Report) -> Namespace:
    """Returns the state at the end of one journal on the disks."""
    wanted = max((name for name in source.meta if name.datafile == journal), default=None)
    if wanted is None:
        raise Fatal(f"The disks do not have journal {journal}. Check the number, or give more disks.")
    names = [name for name in source.meta if name <= wanted]
    spans, failures = read_spans(source, without_abandoned(names, wanted.epoch, label.rollbacks))
    chain = newest_chain(spans)
    if not chain or chain[-1].name != wanted:
        raise no_beginning(failures, "Give more disks, or choose another --journal.")
    namespace = Namespace(Contents(source))
    with report.failure_of_replay():
        replay(namespace, source, chain)
    return namespace


def head_of(chain: Sequence[Span]) -> Name:
    """Returns the last journal of a chain, with the epoch that its writer had reached."""
    return Name(max(span.name.epoch for span in chain), chain[-1].name.datafile) if chain else Name(0, 0)


def open_newest(source: Source, label: Label, lacks_tail_directory: bool, report: Report) -> Namespace:
    """Returns the newest state on the disks, with the unpushed changes."""
    newest_epoch = max([0, *(name.epoch for name in source.meta), *label.rollbacks])
    names = without_abandoned(list(source.meta), newest_epoch, label.rollbacks)
    spans, failures = read_spans(source, names)
    chain = newest_chain(spans)
    head = head_of(chain)
    namespace = Namespace(Contents(source))
    with report.failure_of_replay():
        replay(namespace, source, chain)
        TailReplay(namespace, source).run(max([head.epoch, *label.rollbacks]))
    if not chain and namespace.sequence == 0:
        raise no_beginning(failures, "Give more disks with --from.")
    is_continued = namespace.sequence > (chain[-1].last if chain else 0)
    report_newer_journals([name for name in names if name > head], failures, is_continued, report)
    if not is_continued and has_signs_of_later_journal(namespace, label, head):
        report.problem("The volume may have later changes than could be read. Give more disks with --from.")
    if lacks_tail_directory and all(epoch < head.epoch for epoch, _ in source.tails):
        report.problem("Unpushed changes may be on another disk, which `tails/elsewhere` names. Give it with --from.")
    report_former_history(namespace, names, chain, report)
    return namespace


def report_newer_journals(
    newer: Sequence[Name], failures: Mapping[Name, Unreadable], is_continued_by_tail: bool, report: Report
) -> None:
    if newer:
        failure = failures.get(min(newer))
        # The tail has the operations of one journal whose push was interrupted.
        if not (is_continued_by_tail and len(newer) == 1 and failure and not isinstance(failure, UnknownKey)):
            reason = failure or "the journal before it is missing"
            report.problem(f"Later changes are missing. Journal {min(newer).datafile} cannot be used: {reason}.")


def has_signs_of_later_journal(namespace: Namespace, label: Label, head: Name) -> bool:
    source = namespace.contents.source
    known = {name.datafile for name in source.meta} | source.data.keys() | namespace.contents.last_use.keys()
    if not source.has_intact_disk or any(datafile > head.datafile for datafile in source.unidentified - known):
        return True
    return label.head is not None and label.head.datafile > head.datafile and label.head.epoch >= head.epoch


def report_former_history(namespace: Namespace, names: Iterable[Name], chain: Sequence[Span], report: Report) -> None:
    """A recovery that could not see the files begins a new history, which must not hide the former one."""
    if chain and chain[0].first == 1:
        own = {span.name.datafile for span in chain}
        if former := [name for name in names if name.epoch < chain[0].name.epoch and name.datafile not in own]:
            tell = report.note if namespace.present[ROOT_INO].entries else report.problem
            tell(f"The volume has begun anew. Get its former files with --journal {max(former).datafile}.")


# Writing the files
# -----------------

INCOMPLETE_SUFFIX = b".qsfs-incomplete"
NAME_BYTES_MAX = 255
ACLS = (b"system.posix_acl_access", b"system.posix_acl_default")
# S3 gateways keep their access keys under this prefix. A mount does not list these attributes either.
INCOMPLETE_XATTR = b"trusted.qsfs.incomplete"
HIDDEN_XATTRS = (b"trusted.qsfs.s3.", INCOMPLETE_XATTR)
Tree = Mapping[int, Inode]


def is_plain_name(name: bytes) -> bool:
    return name not in (b"", b".", b"..") and b"/" not in name and b"\0" not in name


def walk(tree: Tree, visit: Callable[[bytes, int], bool], report: Report) -> None:
    """Visits each path and its inode number. Enters a directory only if `visit` returns true for it."""
    waiting = [(b"", ROOT_INO)]
    entered = {ROOT_INO}
    while waiting:
        prefix, directory = waiting.pop()
        for name, ino in sorted(tree[directory].entries.items()):
            if not is_plain_name(name) or ino not in tree or ino in entered:
                report.problem(f"{printable(prefix + name)} is left out, because no filesystem can have this entry.")
            elif visit(prefix + name, ino) and stat.S_ISDIR(tree[ino].mode):
                if INCOMPLETE_XATTR in tree[ino].xattrs:
                    report.problem(f"{printable(prefix + name)} lacks names that write-behind had not sent.")
                entered.add(ino)
                waiting.append((prefix + name + b"/", ino))


def list_tree(tree: Tree, report: Report) -> None:
    def show(path: bytes, ino: int) -> bool:
        print(f"{stat.filemode(tree[ino].mode)} {tree[ino].size:>14} {printable(path)}")
        return True

    walk(tree, show, report)


def succeeds(change: Callable[[], None]) -> bool:
    try:
        change()
    except (OSError, OverflowError, ValueError):
        return False
    return True


def set_attributes(path: bytes, inode: Inode) -> bool:
    """Returns whether all were set. A file without its owner or its ACL is closed to all other users."""
    has_owner = succeeds(lambda: os.chown(path, inode.uid, inode.gid, follow_symlinks=False))
    refused = {
        name for name, value in inode.xattrs.items()
        if not name.startswith(HIDDEN_XATTRS)
        and not succeeds(functools.partial(os.setxattr, path, name, value, follow_symlinks=False))
    }
    mode = stat.S_IMODE(inode.mode) if has_owner and refused.isdisjoint(ACLS) else inode.mode & stat.S_IRWXU
    has_mode = stat.S_ISLNK(inode.mode) or succeeds(lambda: os.chmod(path, mode))
    has_times = succeeds(lambda: os.utime(path, ns=(inode.atime_ns, inode.mtime_ns), follow_symlinks=False))
    return has_owner and not refused and has_mode and has_times


def enter_new_directory(target: Path) -> None:
    """Creates a private directory, and makes it the working directory, so that nobody can swap it later."""
    try:
        target.mkdir(mode=0o700)
    except FileExistsError:
        raise Fatal(f"{target} exists. Give --to a new directory, so that no file is replaced.") from None
    descriptor = os.open(target, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    os.fchdir(descriptor)
    os.close(descriptor)
    for name in ACLS:
        with suppress(OSError):
            os.removexattr(".", name)
    status = os.stat(".")
    if status.st_mode & 0o077 or status.st_uid != os.geteuid() or os.listdir("."):
        raise Fatal(f"{target} cannot be kept private. Choose a filesystem with owners and permissions, or mount "
                    "this one for your user with the option umask=077.")


class Extraction:
    """Writes a tree into the working directory, which must be empty and private.

    No path leads outside: every name is plain, nothing that exists is opened or replaced, and only directories that
    this class has just created are entered. That also holds if the target takes two names for the same.
    """

    def __init__(self, tree: Tree, contents: Contents, report: Report) -> None:
        self.tree = tree
        self.contents = contents
        self.report = report
        # The first path of each inode that is complete.
        self.written: dict[int, bytes] = {}

    def run(self) -> None:
        walk(self.tree, self.visit, self.report)
        # Children come first, because a directory may deny access once it has its mode.
        lacking = sum(not set_attributes(path, self.tree[ino]) for ino, path in reversed(self.written.items()))
        if lacking:
            self.report.note(f"{lacking} files lack their owner or other attributes. These need root, and a target "
                             "that supports them.")
        self.report.note(f"Extracted {len(self.written)} files and directories.")

    def visit(self, path: bytes, ino: int) -> bool:
        try:
            self.create(path, ino)
        except Unreadable as error:
            self.report.problem(f"{printable(path)} is incomplete: {error}.")
        except (OSError, OverflowError, ValueError) as error:
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise Fatal("The target is full. Remove what was extracted, and give --to a larger disk.") from None
            self.report.problem(f"{printable(path)} cannot be written: {error}. Try as root, or on another filesystem.")
        else:
            self.written.setdefault(ino, path)
            return True
        return False

    def create(self, path: bytes, ino: int) -> None:
        inode = self.tree[ino]
        if ino in self.written:
            os.link(self.written[ino], path, follow_symlinks=False)
        elif stat.S_ISDIR(inode.mode):
            os.mkdir(path, 0o700)
        elif stat.S_ISLNK(inode.mode):
            os.symlink(inode.target, path)
        elif stat.S_ISREG(inode.mode):
            self.create_file(path, inode)
        else:
            os.mknod(path, stat.S_IFMT(inode.mode) | 0o600, inode.device)

    def create_file(self, path: bytes, inode: Inode) -> None:
        """A file gets its own name only when it is complete. Until then, its name has a suffix."""
        directory, name = os.path.split(path)
        unfinished = os.path.join(directory, name[:NAME_BYTES_MAX - len(INCOMPLETE_SUFFIX)] + INCOMPLETE_SUFFIX)
        while os.path.lexists(unfinished) or unfinished == path:
            unfinished = os.path.join(directory, os.urandom(8).hex().encode() + INCOMPLETE_SUFFIX)
        if missing := self.write_contents(unfinished, inode):
            raise Unreadable(f"{missing} of {inode.size} bytes are missing ({self.contents.last_failure}). "
                             f"The rest is in {printable(unfinished)}")
        if INCOMPLETE_XATTR in inode.xattrs:
            raise Unreadable(f"write-behind had sent only the part that is in {printable(unfinished)}")
        if os.path.lexists(path):
            raise FileExistsError("the target takes its name for that of another file")
        os.rename(unfinished, path)

    def write_contents(self, path: bytes, inode: Inode) -> int:
        """Returns the number of bytes that cannot be read."""
        missing = sum(extent.size for extent in inode.extents)
        with open(path, "xb") as file:
            for extent in inode.extents:
                for start, data in self.contents.read(extent):
                    file.seek(start)
                    missing -= file.write(data)
            file.truncate(inode.size)
        return missing


# The command
# -----------


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kit", action="append", required=True, type=Path, metavar="FILE",
                        help="the newest recovery kit, or a typed paper kit; repeat it for the parts of a split kit")
    parser.add_argument("--from", action="append", required=True, type=Path, metavar="DIR", dest="sources",
                        help="a directory with disks, which may be repeated, or with one mirror")
    parser.add_argument("--snapshot", type=os.fsencode, metavar="NAME", help="read this snapshot, not the present")
    parser.add_argument("--state", type=int, metavar="NUMBER", help="read this state of a mirror, not the newest")
    parser.add_argument("--journal", type=int, metavar="NUMBER", help="read disks only up to the end of this journal")
    parser.add_argument("--trust-former-keys", action="store_true", help="accept data with keys that the kit retires")
    output = parser.add_mutually_exclusive_group(required=True)
    output.add_argument("--to", type=Path, metavar="DIR", help="write the files into this new directory")
    output.add_argument("--list", action="store_true", help="print the paths, without reading any contents")
    return parser.parse_args()


def open_volume(options: argparse.Namespace, report: Report) -> Namespace:
    kit = read_kit(options.kit, report)
    if options.trust_former_keys or options.state is not None or options.journal is not None:
        kit = Kit(kit.volume, kit.keys + kit.retired)
    elif kit.retired:
        report.note("The kit retires its former keys. Data that still has one is read only with --trust-former-keys.")
    places = Places()
    for directory in options.sources:
        places.search(directory.resolve(strict=True), kit.volume, report)
    if places.mirrors:
        if len(places.mirrors) > 1 or places.pieces or options.journal is not None:
            raise Fatal(f"Read either disks, or one mirror without --journal. One mirror is {places.mirrors[0]}.")
        return open_mirror(kit, places.mirrors[0], options.state, report)
    if options.state is not None:
        raise Fatal("No mirror of this volume was found, and --state is only for mirrors. For disks, use --journal.")
    source = scan_disks(kit, places, report)
    label = newest_label(places.labels, kit, report)
    if options.journal is not None:
        return open_journal(source, label, options.journal, report)
    return open_newest(source, label, places.lacks_tail_directory(), report)


def run(options: argparse.Namespace, report: Report) -> None:
    namespace = open_volume(options, report)
    names = sorted(namespace.snapshots, key=namespace.snapshots.__getitem__)
    report.note(f"Snapshots: {', '.join(map(printable, names)) or 'none'}.")
    if options.snapshot is not None and options.snapshot not in names:
        raise Fatal("The volume has no snapshot of this name. Give --snapshot one of the names above.")
    tree = namespace.present if options.snapshot is None else namespace.tree_at(namespace.snapshots[options.snapshot])
    if options.list:
        list_tree(tree, report)
    else:
        os.umask(0o077)
        enter_new_directory(options.to)
        Extraction(tree, namespace.contents, report).run()


def main() -> int:
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    report = Report()
    try:
        run(parse_arguments(), report)
    except Fatal as error:
        sys.exit(str(error))
    except OSError as error:
        sys.exit(f"{error}. Check the path. The disks of QSFS can usually be read only by root.")
    if report.problems:
        report.note("The result is incomplete. More disks, another mirror or `qsfs extract` may give the rest.")
    return EXIT_INCOMPLETE if report.problems else 0


if __name__ == "__main__":
    sys.exit(main())
