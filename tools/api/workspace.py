"""The public items of all crates of a workspace, by the paths under which users can reach them.

Rustdoc describes each crate alone. An item of another crate appears only as the path of its definition, and
`Workspace.resolve` finds the item by that path in the JSON of the other crate.
"""

from collections import defaultdict
from dataclasses import dataclass, field

VALUES = {"function", "constant", "static"}
MACROS = {"macro", "proc_macro", "proc_attribute", "proc_derive"}
DATA_TYPES = {"struct", "enum", "union"}


@dataclass(frozen=True)
class Item:
    """An item of the workspace, or an item from outside, which has only a kind and the path of its definition."""

    identity: tuple
    kind: str = field(compare=False)
    name: str = field(compare=False)
    path: str = field(compare=False)
    # The crate in whose JSON the ids of `inner` are valid; None for an item from outside.
    crate: str = field(compare=False, default=None)
    inner: dict = field(compare=False, default=None)
    attrs: list = field(compare=False, default=())

    @property
    def namespace(self):
        return "value" if self.kind in VALUES else "macro" if self.kind in MACROS else "type"


class Workspace:
    def __init__(self, crates):
        self.crates = {crate["index"][str(crate["root"])]["name"]: crate for crate in crates}
        self.definitions = {}
        self.impls = []
        for name, crate in self.crates.items():
            for key, entry in crate["index"].items():
                if key in crate["paths"]:
                    summary = crate["paths"][key]
                    self.definitions[summary["kind"], *summary["path"]] = (name, key)
                if "impl" in entry["inner"]:
                    self.impls.append(self.local(name, key))
        self.inherent_impls = defaultdict(list)
        for block in self.impls:
            if not block.inner["trait"] and (target := self.item_of_type(block.crate, block.inner["for"])):
                self.inherent_impls[self.without_alias(target)].append(block)
        # Maps (path, namespace) to the item.
        self.public = {}
        for name, crate in self.crates.items():
            self.walk(name, self.local(name, crate["root"]), ())

    def local(self, crate, key):
        entry = self.crates[crate]["index"][str(key)]
        ((kind, inner),) = entry["inner"].items()
        path = self.crates[crate]["paths"].get(str(key), {"path": [crate, entry["name"] or ""]})["path"]
        return Item((crate, str(key)), kind, entry["name"], "::".join(path), crate, inner, entry["attrs"])

    def children(self, parent, keys):
        index = self.crates[parent.crate]["index"]
        return [self.local(parent.crate, key) for key in keys if str(key) in index]

    def resolve(self, crate, key, written):
        """Returns the item to which an id refers. `written` is its path in the source."""
        if str(key) in self.crates[crate]["index"]:
            return self.local(crate, key)
        summary = self.crates[crate]["paths"].get(str(key), {"kind": "struct", "path": written.split("::")[-1:]})
        identity = (summary["kind"], *summary["path"])
        if identity in self.definitions:
            return self.local(*self.definitions[identity])
        return Item(identity, summary["kind"], summary["path"][-1], "::".join(summary["path"]))

    def item_of_type(self, crate, type_):
        reference = type_.get("resolved_path") if isinstance(type_, dict) else None
        return reference and self.resolve(crate, reference["id"], reference["path"])

    def without_alias(self, item):
        """Follows type aliases as long as they lead to a named type."""
        while item.kind == "type_alias" and item.crate:
            target = self.item_of_type(item.crate, item.inner["type"])
            if not target:
                break
            item = target
        return item

    def exports(self, module, globbing=()):
        """Maps (name, namespace) to the item. The variants of an enum are exports too, for `pub use Enum::*`."""
        if not module.crate or module in globbing:
            return {}
        named = {}
        globbed = {}
        for item in self.children(module, module.inner["variants" if module.kind == "enum" else "items"]):
            if item.kind == "use":
                target = self.resolve(item.crate, item.inner["id"], item.inner["source"])
                if item.inner["is_glob"]:
                    globbed |= self.exports(target, (*globbing, module))
                else:
                    named[item.inner["name"], target.namespace] = target
            elif item.name and not (item.kind == "module" and item.inner["is_stripped"]):
                named[item.name, item.namespace] = item
        return globbed | named

    def walk(self, path, module, parents):
        self.public[path, "type"] = module
        if module in parents:
            return
        for (name, namespace), item in self.exports(module).items():
            if item.kind == "module":
                self.walk(f"{path}::{name}", item, (*parents, module))
            else:
                self.public[f"{path}::{name}", namespace] = item

    def associated_items(self, data_type):
        """Maps the names of methods and associated constants to their definitions, each with its `impl` block."""
        found = defaultdict(list)
        for block in self.inherent_impls[data_type]:
            for item in self.children(block, block.inner["items"]):
                found[item.name].append((item, block))
        return found
