"""Reads accepted.txt, whose first paragraph describes its format."""

import re
from pathlib import Path

FILE = Path(__file__).with_name("accepted.txt")


def read():
    """Returns the set of (release, kind, path)."""
    entries = set()
    for paragraph in FILE.read_text().strip().split("\n\n"):
        if not paragraph.startswith("#"):
            raise SystemExit(f"{FILE}: these entries have no reason above them:\n{paragraph}")
        for line in re.sub(r"\n +", " ", paragraph).splitlines():
            if line.startswith("#"):
                continue
            parts = re.fullmatch(r"(\S+) (\w+) ([^\s{]+)(?:\{(.+)\})?", line)
            if not parts:
                raise SystemExit(f"{FILE}: expected RELEASES KIND PATH: {line}")
            releases, kind, path, names = parts.groups("")
            for release in releases.split(","):
                entries |= {(release, kind, path + name.strip()) for name in names.split(",")}
    return entries
