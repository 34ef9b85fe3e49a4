#!/usr/bin/env python3
"""Damages the disks and the mirror of a small volume, and checks what `qsfs extract` gives after each fault.

Every kind of structure gets every kind of fault, and the remaining cases hit random places. Run it as root.
"""

import argparse
import dataclasses
import functools
import itertools
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from faults import Damage, Fault
from judge import INCOMPLETE, Case, Extraction, Violation
from specimen import PATIENCE_S, Specimen
from structures import UNUSED, UNUSED_FILE, WHOLE_FILES, Place, Survey

IMAGES = ["stopped", "running"]
# These files have several structures, so the loss of such a file has its own line in the report.
CONTAINERS = {
    "*.zdb": "0-db: whole datafile",
    "tails/*/*": "tail: whole file",
    "data-*": "contents: whole object",
    "objects/*/*": "names: whole object",
}


@functools.cache
def undamaged(specimen: Specimen, image: str) -> list[Case]:
    """Returns a case without damage for the mirror, or for each choice of just enough disks."""
    top = specimen.dir / image
    choices = [(top,)] if image == "mirror" else itertools.combinations(sorted(top.iterdir()), specimen.needed)
    written = specimen.steps[:-1] if image == "running" else specimen.steps
    cases = []
    for sources in choices:
        survey = Survey(list(sources), specimen.objects)
        paths = {place.path for place in survey.places}
        cases.append(Case(specimen, survey, [step for step in written if not step.tail or paths & step.tail.keys()]))
    return cases


def hit(case: Case, place: Place, fault: Fault, dice: random.Random) -> Case:
    # The sectors at the ends of a structure also belong to its neighbours.
    offset = dice.choice([place.span[0], place.span[-1], *dice.choices(place.span, k=4)])
    structure = place.structure
    if fault == Fault.MISSING:
        structure = next((name for pattern, name in CONTAINERS.items() if place.path.match(pattern)), structure)
    return dataclasses.replace(case, structure=structure, damages=[Damage(fault, place.path, offset)])


def systematic(choices: list[Case], dice: random.Random) -> Iterator[Case]:
    places = defaultdict(list)
    for case in choices:
        for place in case.survey.places:
            places[place.structure].append((case, place))
    for structure, fault in itertools.product(sorted(places), Fault):
        # The largest one of a kind is the most likely to give the worst case.
        largest = max(len(place.span) for _, place in places[structure]) if fault in (Fault.BIT, Fault.MISSING) else 0
        case, place = dice.choice([pair for pair in places[structure] if len(pair[1].span) >= largest])
        if fault != Fault.MISSING or place.path.suffix != ".zdb" or structure == "0-db: file header":
            yield hit(case, place, fault, dice)
    for datafile, stored in sorted(choices[0].specimen.objects.items()):
        case = dice.choice([case for case in choices if case.tail_files()] or choices)
        pieces = [piece for piece in case.survey.pieces if piece.datafile == datafile]
        if pieces and stored.kind != "contents":
            # These bytes are in the ids of the object header, and in the checksum of the piece header before it.
            offsets = dice.choice([[40], [40, -1]]) if pieces[0].offset else [40]
            damages = [Damage(Fault.BIT, piece.path, piece.offset + at) for piece in pieces for at in offsets]
            structure = f"{stored.kind}: every copy"
            yield dataclasses.replace(case, structure=structure, damages=damages, lost_journal=datafile)


def at_random(choices: list[Case], dice: random.Random) -> Case:
    case = dice.choice(choices)
    places = case.survey.places
    # By size alone, nearly every case would hit file contents.
    if dice.random() < 0.5:
        structure = dice.choice(sorted({place.structure for place in places}))
        places = [place for place in places if place.structure == structure]
    else:
        places = [place for place in places if place.structure not in (UNUSED, UNUSED_FILE)]
    [place] = dice.choices(places, [len(place.span) for place in places])
    [fault] = dice.choices(list(Fault), [3, 3, 3, 1])
    return hit(case, place, fault, dice)


def extract(case: Case) -> Extraction:
    target = Path("extracted")
    shutil.rmtree(target, ignore_errors=True)
    command = [str(case.specimen.program), "extract", f"--kit={case.specimen.kit}", f"--to={target}"]
    command += [f"--from={source}" for source in case.survey.sources] + ["/", *sorted(case.snapshots())]
    with ExitStack() as stack:
        for damage in case.damages:
            stack.enter_context(damage.applied())
        done = subprocess.run(
            command, env=case.specimen.environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
        )
    return Extraction.read(target, done.returncode, f"{' '.join(command)}\n{done.stdout}{done.stderr}")


def check_judge(intact: Case) -> None:
    """The judge must refuse each of these forgeries of a correct extraction."""
    place = next(place for place in intact.survey.places if place.structure == "contents: chunk")
    case = dataclasses.replace(intact, damages=[Damage(Fault.BIT, place.path, place.span[0])])
    right = extract(case)
    case.check(right)
    lost = min(right.listed)
    good = min(right.files.keys() & case.tree().keys() - right.listed.keys())
    without_good = {path: contents for path, contents in right.files.items() if path != good}
    forgeries = [
        Extraction(0, right.files, right.listed),
        Extraction(0, right.files, {}),
        Extraction(right.code, right.files, right.listed | {good: "incomplete"}),
        Extraction(right.code, right.files | {good: right.files[good][::-1]}, right.listed),
        Extraction(right.code, right.files | {lost: b""}, right.listed),
        Extraction(right.code, right.files | {lost + INCOMPLETE: b"x" * len(case.remains()[lost])}, right.listed),
        Extraction(right.code, without_good | {good + INCOMPLETE: b""}, right.listed | {good: "incomplete"}),
    ]
    for number, forgery in enumerate(forgeries):
        try:
            case.check(forgery)
        except Violation:
            continue
        raise RuntimeError(f"the judge has accepted forgery {number}")


def run_all(cases: list[Case]) -> int:
    """Prints the failed cases, and the worst case of each structure. Returns the number of failures."""
    worst: dict[str, dict[str, tuple[int, str]]] = defaultdict(dict)
    failures = 0
    for case in cases:
        found = extract(case)
        try:
            lost = case.check(found)
            cost = (lost, f"{lost} ({case.damages[0].fault.value})" if lost else "0")
        except Violation as violation:
            failures += 1
            cost = (sys.maxsize, "FAILED")
            damages = ", ".join(map(str, case.damages))
            print(f"FAILED: {case.structure}: {damages}: {violation}\n{found.output}", flush=True)
        column = "mirror" if case.survey.sources[0].name == "mirror" else case.specimen.policy
        worst[case.structure][column] = max(cost, worst[case.structure].get(column, cost))
    files = sum(path[0] != "." for path in cases[0].specimen.tree)
    print(f"== report\n{len(cases)} cases, {failures} failed. The most files lost, of {files}:")
    columns = sorted({column for row in worst.values() for column in row})
    rows = [[name, *(row[key][1] if key in row else "-" for key in columns)] for name, row in sorted(worst.items())]
    for name, *cells in [["STRUCTURE", *columns], *rows]:
        print(f"{name:32}{''.join(f'{cell:21}' for cell in cells)}".rstrip())
    return failures


def plan(specimens: list[Specimen], count: int, dice: random.Random) -> list[Case]:
    groups = [undamaged(specimen, image) for specimen in specimens for image in IMAGES]
    groups.append(undamaged(specimens[0], "mirror"))
    cases = [case for choices in groups for case in systematic(choices, dice)]
    expected = {*WHOLE_FILES.values(), "tail: entry", "checkpoint: chunk", "journal: chunk", "0-db: deletion"}
    if absent := expected - {case.structure for case in cases}:
        raise RuntimeError(f"the volumes lack these structures: {absent}")
    cases = dice.sample(cases, min(count, len(cases)))
    cases += [at_random(dice.choice(groups), dice) for _ in range(count - len(cases))]
    return cases


def isolate() -> int:
    """Runs this script again in namespaces of its own, so that no process and no mount outlives it."""
    with tempfile.TemporaryDirectory(prefix="qsfs-sweep-") as scratch:
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        return subprocess.call([*unshare, sys.executable, "-B", *sys.argv, f"--inside={scratch}"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=lambda path: Path(path).resolve(strict=True))
    parser.add_argument("--cases", type=int, default=100, help="about 400 cover all structures [default: 100]")
    parser.add_argument("--seed", type=int, default=1, help="chooses the files and the cases [default: 1]")
    parser.add_argument("--policies", nargs="+", default=["1+1", "3+2"], metavar="K+M", help="[default: 1+1 3+2]")
    parser.add_argument("--keep", type=lambda path: Path(path).resolve(), help="copy the undamaged volumes there")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.cases < 1 or os.geteuid() != 0:
        parser.error("the sweep needs root, and at least one case")
    if not options.inside:
        return isolate()
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    # The program must not find a cluster that this machine belongs to.
    for path in filter(os.path.isdir, [options.inside, "/etc/qsfs", "/var/lib/qsfs", "/run"]):
        subprocess.check_call(["mount", "-t", "tmpfs", "-o", "size=64g", "sweep", path])
    os.chdir(options.inside)
    specimens = [Specimen(options.program, policy, options.seed) for policy in options.policies]
    for specimen in specimens:
        print(f"== write a volume with the policy {specimen.policy} and the seed {options.seed}", flush=True)
        specimen.make()
    if options.keep:
        subprocess.check_call(["cp", "-a", ".", options.keep])
    check_judge(undamaged(specimens[0], "mirror")[0])
    return 1 if run_all(plan(specimens, options.cases, random.Random(options.seed))) else 0


if __name__ == "__main__":
    sys.exit(main())
