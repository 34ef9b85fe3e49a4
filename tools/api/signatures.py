"""Writes rustdoc's types and signatures as text, such that equal types give equal text.

Type aliases and `Self` are expanded, type parameters are numbered, and lifetimes other than 'static are left out.
"""

from dataclasses import dataclass, field, replace

from .workspace import Workspace

# The aliases from outside the workspace that its signatures use. Rustdoc's JSON does not have their definitions.
OUTSIDE_ALIASES = {
    "std::io::error::Result": "core::result::Result<{}, std::io::error::Error>",
    "core::fmt::Result": "core::result::Result<(), core::fmt::Error>",
    "anyhow::Result": "core::result::Result<{}, anyhow::Error>",
}


@dataclass(frozen=True)
class Writer:
    workspace: Workspace
    # Called with an item and its written arguments. Returns the text for it, or None for the path of its definition.
    rename: object = None
    # For people, parameters keep their names.
    for_people: bool = False
    crate: str = None
    parameters: dict = field(default_factory=dict)

    def inside(self, item):
        """Returns the writer for the types in an item, which knows the item's type parameters."""
        parameters = dict(self.parameters)
        for parameter in type_parameters(item):
            number = len(parameters.keys() - {"Self"})
            parameters[parameter["name"]] = parameter["name"] if self.for_people else f"T{number}"
        writer = replace(self, crate=item.crate, parameters=parameters)
        if item.kind == "impl" and not self.for_people:
            parameters["Self"] = writer.type(item.inner["for"])
        elif item.kind in ("struct", "enum") and not self.for_people:
            parameters["Self"] = writer.reference(item, [parameters[p["name"]] for p in type_parameters(item)])
        return writer

    def reference(self, item, arguments):
        if item.path in OUTSIDE_ALIASES and len(arguments) < 2:
            return OUTSIDE_ALIASES[item.path].format(*arguments)
        arguments = list(arguments)
        if item.crate:
            own = replace(self, crate=item.crate, parameters={})
            for position, parameter in enumerate(type_parameters(item)):
                default = parameter["kind"].get("type", {}).get("default")
                if position == len(arguments) and default:
                    arguments.append(own.type(default))
                if position < len(arguments):
                    own.parameters[parameter["name"]] = arguments[position]
            if item.kind == "type_alias":
                return own.type(item.inner["type"])
        renamed = self.rename and self.rename(item, arguments)
        return renamed or item.path + enclosed("<", arguments, ">")

    def path(self, path):
        item = self.workspace.resolve(self.crate, path["id"], path["path"])
        arguments = path["args"] or {}
        if "parenthesized" in arguments:
            call = arguments["parenthesized"]
            return f"{item.path}({', '.join(map(self.type, call['inputs']))}){self.output(call['output'])}"
        bracketed = arguments.get("angle_bracketed", {"args": [], "constraints": []})
        written = [self.term(argument) for argument in bracketed["args"] if "lifetime" not in argument]
        for constraint in bracketed["constraints"]:
            binding = constraint["binding"]
            if "equality" in binding:
                written.append(f"{constraint['name']} = {self.term(binding['equality'])}")
            else:
                written.append(f"{constraint['name']}: {self.bounds(binding['constraint'])}")
        return self.reference(item, written)

    def term(self, term):
        if "type" in term:
            return self.type(term["type"])
        expression = (term.get("const") or term["constant"])["expr"]
        return self.parameters.get(expression, expression)

    def type(self, type_):
        ((kind, inner),) = type_.items()
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic":
                return self.parameters.get(inner, inner)
            case "primitive":
                return inner
            case "tuple":
                return f"({', '.join(map(self.type, inner))})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {self.parameters.get(inner['len'], inner['len'])}]"
            case "borrowed_ref":
                lifetime = "'static " if inner["lifetime"] == "'static" else ""
                return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                return "dyn " + " + ".join(sorted(self.path(bound["trait"]) for bound in inner["traits"]))
            case "function_pointer":
                inputs = ", ".join(self.type(type_) for _, type_ in inner["sig"]["inputs"])
                return f"fn({inputs}){self.output(inner['sig']['output'])}"
            case "qualified_path":
                return f"<{self.type(inner['self_type'])}>::{inner['name']}"
        raise SystemExit(f"rustdoc's JSON has a kind of type that this check does not know: {kind}")

    def output(self, type_):
        written = self.type(type_) if type_ else "()"
        return "" if written == "()" else f" -> {written}"

    def bounds(self, bounds):
        written = {"'static" for bound in bounds if bound.get("outlives") == "'static"}
        for bound in filter(None, (bound.get("trait_bound") for bound in bounds)):
            written.add(("?" if bound["modifier"] == "maybe" else "") + self.path(bound["trait"]))
        return " + ".join(sorted(written))

    def where(self, *items):
        """Writes the bounds of type parameters as one clause, wherever the source has them."""
        bounds = {}
        for item in items:
            for parameter in type_parameters(item):
                own = parameter["kind"].get("type", {}).get("bounds", [])
                bounds.setdefault(self.parameters[parameter["name"]], []).extend(own)
            for predicate in item.inner["generics"]["where_predicates"]:
                if bound := predicate.get("bound_predicate"):
                    bounds.setdefault(self.type(bound["type"]), []).extend(bound["bounds"])
        written = {subject: self.bounds(own) for subject, own in bounds.items()}
        return enclosed(" where ", sorted(f"{subject}: {own}" for subject, own in written.items() if own), "")

    def signature(self, item, parent=None):
        """Writes what users rely on, without the item's name. `parent` is its `impl` block, trait or type."""
        writer = (self.inside(parent) if parent else self).inside(item)
        match item.kind:
            case "function":
                return writer.function(item, parent)
            case "struct_field":
                return writer.type(item.inner)
            case "constant" | "assoc_const":
                return f"const: {writer.type(item.inner['type'])}"
            case "static":
                return f"static: {writer.type(item.inner['type'])}"
            case "assoc_type":
                return f"type: {writer.bounds(item.inner['bounds'])}"
            case "trait":
                return f"trait: {writer.bounds(item.inner['bounds'])}{writer.where(item)}"
            case "type_alias":
                return f"type = {writer.type(item.inner['type'])}"
        return item.kind

    def function(self, item, parent):
        header = "".join(f"{word} " for word in ("const", "async", "unsafe") if item.inner["header"][f"is_{word}"])
        inputs = [
            (f"{name}: " if self.for_people or name == "self" else "") + self.type(type_)
            for name, type_ in item.inner["sig"]["inputs"]
        ]
        generic = [parent, item] if parent and parent.kind == "impl" else [item]
        return f"{header}fn({', '.join(inputs)}){self.output(item.inner['sig']['output'])}{self.where(*generic)}"

    def implementation(self, block):
        """Writes the head of a trait implementation, with its associated types."""
        writer = self.inside(block)
        head = f"impl {writer.path(block.inner['trait'])} for {writer.type(block.inner['for'])}"
        if block.inner["is_synthetic"]:
            return head
        members = self.workspace.children(block, block.inner["items"])
        types = [f"{m.name} = {writer.inside(m).type(m.inner['type'])}" for m in members if m.kind == "assoc_type"]
        return head + writer.where(block) + enclosed(" [", sorted(types), "]")


def type_parameters(item):
    """The type and constant parameters of an item, without those that stand for `impl Trait` arguments."""
    generics = item.inner.get("generics") if isinstance(item.inner, dict) else None
    return [
        parameter
        for parameter in (generics["params"] if generics else [])
        if "lifetime" not in parameter["kind"] and not parameter["kind"].get("type", {}).get("is_synthetic")
    ]


def enclosed(opening, parts, closing):
    return f"{opening}{', '.join(parts)}{closing}" if parts else ""
