"""Finds the changes that break a program which was written for a release.

An item of the release corresponds to whatever its public path leads to today, wherever that is defined.
"""

import re
from collections import defaultdict
from dataclasses import dataclass, field

from .signatures import Writer, type_parameters
from .workspace import DATA_TYPES, Item, Workspace

# Rustdoc lists more traits that the compiler implements, but programs do not depend on them.
IGNORED_TRAITS = {"Freeze", "UnsafeUnpin", "UnwindSafe", "RefUnwindSafe", "StructuralPartialEq", "TrivialClone"}


@dataclass(frozen=True, order=True)
class Difference:
    path: str
    # missing, changed, added (a member of an exhaustive type), required (of a trait's implementors), closed (a type
    # that users can no longer build or match whole), or new (an item or method that the documentation shows)
    kind: str
    detail: str = field(compare=False, default="")


@dataclass
class Fields:
    shape: str
    public: dict
    exhaustive: bool


def is_internal(path: str) -> bool:
    """The module `internal` of a crate is not offered to other programs, so its items may change."""
    return "internal" in path.split("::")[1:2]


def differences(old, new, later_releases=()):
    """New members of a type are reported only for the newest release that has the type."""
    later_types = {
        path for release in later_releases for (path, _), item in release.public.items() if item.kind != "module"
    }

    def is_reported_later(difference):
        parts = difference.path.split("::")
        # The member is a field or a variant of the type, or a field of one of its variants.
        return difference.kind == "added" and any("::".join(parts[:-depth]) in later_types for depth in (1, 2))

    found = Comparison(old, new).run()
    return [each for each in found if not is_reported_later(each) and not is_internal(each.path)]


def growth(old: Workspace, new: Workspace) -> list[Difference]:
    """Returns the items and methods that the release lacks, unless they are hidden from the documentation."""

    def is_hidden(item: Item) -> bool:
        return "#[doc(hidden)]" in str(item.attrs)

    hidden_modules = tuple(f"{path}::" for (path, _), item in new.public.items() if is_hidden(item))
    released = {new.public[key] for key in old.public if key in new.public and not is_internal(key[0])}
    found = {}
    # An item is reported once, under its shortest path.
    for key in sorted(new.public, key=lambda key: (key[0].count("::"), key)):
        path, item = key[0], new.public[key]
        if is_hidden(item) or path.startswith(hidden_modules):
            continue
        if item not in released and "::" in path:
            found.setdefault(item, path)
        elif key in old.public and item.kind in DATA_TYPES:
            known = old.associated_items(old.without_alias(old.public[key]))
            for name, definitions in new.associated_items(item).items():
                for method, _ in definitions:
                    if name not in known and not is_hidden(method):
                        found.setdefault(method, f"{path}::{name}")
    advice = "Export it from the module `internal` instead, or mark it #[doc(hidden)]."
    return sorted(Difference(path, "new", advice) for path in found.values())


class Comparison:
    def __init__(self, old, new):
        self.old = old
        self.new = new
        self.found = set()
        # The shortest offered path comes first, and is the one under which the members of an item are reported.
        self.paths = sorted(old.public, key=lambda key: (is_internal(key[0]), key[0].count("::"), key))
        self.successors = {}
        self.names = {}
        for key in self.paths:
            self.names.setdefault(old.public[key], key[0])
            if key in new.public:
                self.successors.setdefault(old.public[key], new.public[key])
        self.new_by_name = defaultdict(list)
        for item in (new.local(*place) for place in new.definitions.values()):
            if item.kind in DATA_TYPES | {"trait"}:
                self.new_by_name[item.name].append(item)
        self.new_writer = Writer(new)
        self.old_writer = Writer(old, rename=self.successor_text)
        self.old_display = Writer(old, for_people=True)
        self.new_display = Writer(new, for_people=True)

    def successor_text(self, item, arguments):
        successor = self.successors.get(item)
        # A type can appear in signatures without having a public path; then only its name identifies it.
        if not successor and item.crate and len(self.new_by_name[item.name]) == 1:
            successor = self.new_by_name[item.name][0]
        return successor and self.new_writer.reference(successor, arguments)

    def report(self, path, kind, detail=""):
        self.found.add(Difference(path, kind, detail))

    def run(self):
        compared = set()
        for key in self.paths:
            old = self.old.public[key]
            new = self.new.public.get(key)
            if not new:
                self.report(key[0], "missing", self.describe_missing(old))
            elif (old, new) not in compared:
                compared.add((old, new))
                self.compare_item(key[0], old, new)
        self.compare_implementations()
        return sorted(self.found)

    def describe_missing(self, item):
        if item in self.successors:
            return f"{item.kind}, now {self.successors[item].path}"
        return short(self.old_display.signature(item)) if item.crate else f"re-export of {item.path}"

    def compare_item(self, path, old, new):
        if old.kind == "module" and new.kind == "module":
            return
        if old.kind == "type_alias" or not old.crate:
            arguments = [f"T{number}" for number, _ in enumerate(type_parameters(old))]
            before = self.old_writer.reference(old, arguments)
            after = self.new_writer.reference(new, arguments)
            if before != after:
                self.report(path, "changed", contrast(before, after))
            return
        target = self.new.without_alias(new)
        if target.kind != old.kind or not target.crate:
            self.report(path, "changed", contrast(old.kind, f"{target.kind} {target.path}"))
        elif old.kind in DATA_TYPES:
            self.compare_data_type(path, old, new, target)
        else:
            self.compare_signature(path, (old, None), [(new, None)])
            if old.kind == "trait":
                self.compare_trait(path, old, new)

    def compare_signature(self, path, old, candidates):
        """Each argument is an item with its parent. One of the candidates must have the old signature."""
        if not candidates:
            self.report(path, "missing", short(self.old_display.signature(*old)))
            return
        before = self.old_writer.signature(*old)
        after = [self.new_writer.signature(*candidate) for candidate in candidates]
        # A function may become `const`.
        if before not in after and f"const {before}" not in after:
            shown = contrast(self.old_display.signature(*old), self.new_display.signature(*candidates[0]))
            self.report(path, "changed", shown)

    def compare_data_type(self, path, old, new, target):
        required = [p for p in type_parameters(new) if not p["kind"].get("type", {}).get("default")]
        if not len(required) <= len(type_parameters(old)) <= len(type_parameters(new)):
            self.report(path, "changed", "the number of type parameters differs")
        associated = self.new.associated_items(target)
        for name, definitions in self.old.associated_items(old).items():
            for definition in definitions:
                self.compare_signature(f"{path}::{name}", definition, associated.get(name))
        if old.kind == "enum":
            self.compare_enum(path, old, target, associated)
            return
        self.compare_fields(path, (old, old), (target, target))
        before = fields(self.old, old)
        has_constructor = before.exhaustive and before.shape != "named"
        if has_constructor and new != target and (path, "value") not in self.new.public:
            self.report(path, "closed", "a type alias is no constructor of a unit or tuple struct; use `pub use`")

    def compare_enum(self, path, old, new, associated):
        before = by_name(self.old, old, "variants")
        after = by_name(self.new, new, "variants")
        for name, variant in before.items():
            is_constant = any(item.kind == "assoc_const" for item, _ in associated.get(name, []))
            if name in after:
                self.compare_fields(f"{path}::{name}", (variant, old), (after[name], new))
            elif not (is_constant and fields(self.old, variant).shape == "unit"):
                own = fields(self.old, variant).public.items()
                listed = ", ".join(f"{key}: {self.old_display.signature(item, old)}" for key, item in own)
                self.report(f"{path}::{name}", "missing", short(f"variant {{{listed}}}" if listed else "variant"))
        if "non_exhaustive" in old.attrs:
            return
        if "non_exhaustive" in new.attrs:
            self.report(path, "closed", "became #[non_exhaustive]")
        for name in after.keys() - before.keys():
            self.report(f"{path}::{name}", "added", "variant of an exhaustive enum")

    def compare_fields(self, path, old, new):
        """Each argument is a struct or a variant, with the type whose parameters its fields use."""
        before = fields(self.old, old[0])
        after = fields(self.new, new[0])
        for name, item in before.public.items():
            candidates = [(after.public[name], new[1])] if name in after.public else []
            self.compare_signature(f"{path}::{name}", (item, old[1]), candidates)
        if not before.exhaustive:
            return
        if before.shape != after.shape:
            self.report(path, "changed", contrast(f"{before.shape} fields", f"{after.shape} fields"))
        if not after.exhaustive:
            self.report(path, "closed", "became #[non_exhaustive], or has private fields")
        for name in after.public.keys() - before.public.keys():
            self.report(f"{path}::{name}", "added", "field of an exhaustive type")

    def compare_trait(self, path, old, new):
        before = by_name(self.old, old, "items")
        after = by_name(self.new, new, "items")
        if old.inner["is_dyn_compatible"] and not new.inner["is_dyn_compatible"]:
            self.report(path, "changed", "can no longer be used with `dyn`")
        for name, item in before.items():
            self.compare_signature(f"{path}::{name}", (item, old), [(after[name], new)] if name in after else [])
        for name, item in after.items():
            if is_required(item) and not (name in before and is_required(before[name])):
                self.report(f"{path}::{name}", "required", short(self.new_display.signature(item, new)))

    def compare_implementations(self):
        present = {self.new_writer.implementation(block) for block in trait_impls(self.new)}
        for block in trait_impls(self.old):
            mentioned = []
            shown = Writer(self.old, lambda item, _: mentioned.append(item), for_people=True).implementation(block)
            own = [item for item in mentioned if item.crate]
            # The implementations of an item that is private or missing need no report of their own.
            if not own or not all(item in self.successors for item in own):
                continue
            if self.old_writer.implementation(block) not in present:
                subject = self.old.item_of_type(block.crate, block.inner["for"])
                trait = short(shown).removeprefix("impl ").split(" for ")[0].replace(" ", "")
                self.report(f"{self.names.get(subject) or self.names[own[0]]}::<{trait}>", "missing", short(shown))


def trait_impls(workspace):
    for block in workspace.impls:
        trait = block.inner["trait"]
        if trait and not block.inner["is_negative"] and trait["path"].split("::")[-1] not in IGNORED_TRAITS:
            yield block


def by_name(workspace, parent, key):
    return {item.name: item for item in workspace.children(parent, parent.inner[key])}


def fields(workspace, item):
    """The fields of a struct, union or variant."""
    kind = item.inner.get("kind", {"plain": item.inner})
    if isinstance(kind, str):
        return Fields("unit", {}, "non_exhaustive" not in item.attrs)
    ((shape, inner),) = kind.items()
    keys = inner if shape == "tuple" else inner["fields"]
    has_private = None in keys if shape == "tuple" else inner["has_stripped_fields"]
    public = {child.name: child for child in workspace.children(item, keys)}
    exhaustive = not has_private and "non_exhaustive" not in item.attrs
    return Fields("tuple" if shape == "tuple" else "named", public, exhaustive)


def is_required(item):
    default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[item.kind]
    return not item.inner[default]


def short(text):
    return re.sub(r"\b[a-z_][a-z0-9_]*::", "", text)


def contrast(before, after):
    if short(before) != short(after):
        return f"was {short(before)}\nnow {short(after)}"
    return f"was {before}\nnow {after}"
