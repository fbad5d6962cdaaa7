"""A plugin for the API reference. It shows the docstrings' examples as code, and hides internal constructors."""

import re
from typing import Any

import griffe

EXAMPLE = re.compile(r"^>>> .*(?:\n.+)*", re.MULTILINE)  # Markdown takes `>>>` for a quotation.
# Users get these from `connect` and from a store's methods.
MADE_BY_THE_LIBRARY = re.compile(r"(Async)?(Store|EventReader|ContextReader|Subscription|Group|Delivery)")


class ApiReference(griffe.Extension):
    """The extension that `mkdocs.yml` loads."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Put a fence around each example of an object."""
        if obj.docstring:
            obj.docstring.value = EXAMPLE.sub(r"```pycon\n\g<0>\n```", obj.docstring.value)

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        """Remove the constructors that users never call, including those that a class inherits."""
        modules = [pkg] if pkg.name == "rewind" else []
        for module in modules:
            modules += [each for each in module.members.values() if isinstance(each, griffe.Module)]
            for cls in module.members.values():
                if isinstance(cls, griffe.Class) and MADE_BY_THE_LIBRARY.fullmatch(cls.name):
                    for each in (cls, *cls.mro()):
                        each.members.pop("__init__", None)
