"""The tables of the wire protocol's messages, made from their classes and comments. Run this file to print them."""

import ast
import inspect
import sys
from functools import cache
from importlib import import_module
from pkgutil import iter_modules

import msgspec
from msgspec import inspect as schema

from rewind_cluster import protocol
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, Code
from rewind_cluster.protocol.peer_messages import PEER_CODEC

INTRODUCTION = """# Messages

These messages are defined in `cluster/rewind_cluster/protocol/`. Read this page together with the
wire protocol in `docs/design/protocol.md`, and the rules in `client-protocol.md` or `peer-protocol.md`, which also
explain the fields that recur.

A message is a msgpack array of its code, and then its fields in the order shown. A [structure](#structures) is an array
of its fields, which begins with a code only if one is shown. Older versions may omit the fields that have a default.
`None` in a description means nil, and `uint` is an unsigned integer of up to 64 bits. Types in parentheses are the
items of an array.

A client's message that has the field `request` is answered with `Failed`, or with the message of the next code unless
its description names another.
"""
SCALARS: dict[type[schema.Type], str] = {
    schema.AnyType: "any",
    schema.BoolType: "bool",
    schema.BytesType: "bytes",
    schema.NoneType: "nil",
    schema.StrType: "text",
}


def messages_page() -> str:
    """Return the tables as a page of Markdown."""
    for module in iter_modules(protocol.__path__):
        import_module(f"{protocol.__name__}.{module.name}")  # This registers the module's messages.
    structures: dict[type, str] = {}
    parts = [INTRODUCTION]
    for title, codec in (("Client messages", CLIENT_CODEC), ("Peer messages", PEER_CODEC)):
        parts += [f"## {title}\n", *(_section(codec.classes[code], structures) for code in sorted(codec.classes))]
    notes = _comments(Code)
    codes = "".join(f"| {code.value} | {code.name} | {notes[code.name]} |\n" for code in Code)
    parts.append(f"## Result codes\n\n{inspect.getdoc(Code)}\n\n| code | name | meaning |\n|--:|---|---|\n{codes}")
    return "\n".join([*parts, "## Structures\n", *sorted(structures.values())])


def _section(cls: type, structures: dict[type, str]) -> str:
    """Return the section of a message or structure, and add the sections of its fields' types to `structures`."""
    struct, notes = schema.type_info(cls), _comments(cls)
    assert isinstance(struct, schema.StructType)
    assert struct.array_like
    code = "" if struct.tag is None else f"**Code {struct.tag}.** "
    rows = "".join(
        f"| `{field.name}` | {_type_name(field.type, structures)} | {_default(field)} | {notes[field.name]} |\n"
        for field in struct.fields
    )
    head = "| field | type | default | note |\n|---|---|---|---|"
    return f"### {cls.__name__}\n\n{code}{inspect.getdoc(cls)}\n\n{head}\n{rows}"


def _type_name(kind: schema.Type, structures: dict[type, str]) -> str:
    match kind:
        case schema.StructType(cls=cls):
            if cls not in structures:
                structures[cls] = _section(cls, structures)
            name = f"[{cls.__name__}](#{cls.__name__.lower()})"
        case schema.IntType(ge=lowest):
            name = "int" if lowest is None or lowest < 0 else "uint"
        case schema.UnionType(types=choices):
            # With nil first, "nil or list of text" cannot be taken for a list that holds nil.
            name = " or ".join(sorted((_type_name(each, structures) for each in choices), key=lambda n: n != "nil"))
        case schema.TupleType(item_types=items):
            name = f"({', '.join(_type_name(each, structures) for each in items)})"
        case schema.CollectionType(item_type=item):
            name = f"list of {_type_name(item, structures)}"
        case schema.DictType(key_type=key, value_type=value):
            name = f"map of {_type_name(key, structures)} to {_type_name(value, structures)}"
        case _:
            name = SCALARS[type(kind)]
    return name


def _default(field: schema.Field) -> str:
    if field.required:
        return ""
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    return "nil" if value is None else f"`{msgspec.json.encode(value).decode()}`"


def _comments(cls: type) -> dict[str, str]:
    """Return the comment of each field, also of inherited ones. One on its own line applies to all later fields."""
    notes = {}
    for base in (each for each in cls.__mro__ if each.__module__.startswith("rewind_cluster")):
        heading = ""
        for line in _class_bodies(base.__module__)[base.__name__]:
            code, _, comment = line.partition("  # ")
            if words := code.split():
                notes[words[0].removesuffix(":")] = f"{comment} {heading}".strip()
            elif comment:
                heading = f"({comment})"
    return notes


@cache
def _class_bodies(module: str) -> dict[str, list[str]]:
    """Return the lines after each class's docstring. `inspect` cannot find a class that `@message` has replaced."""
    source = inspect.getsource(import_module(module))
    classes = (node for node in ast.parse(source).body if isinstance(node, ast.ClassDef))
    return {node.name: source.splitlines()[node.body[0].end_lineno : node.end_lineno] for node in classes}


if __name__ == "__main__":
    sys.stdout.buffer.write(messages_page().encode())
