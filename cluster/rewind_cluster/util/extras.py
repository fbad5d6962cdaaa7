"""The check for an extra's libraries. A command runs it before it imports a module that needs them."""

from collections.abc import Iterable
from importlib.util import find_spec


def missing_extra(needed_by: str, extra: str, modules: Iterable[str]) -> str | None:
    """Return a text that says which of an extra's modules are not installed and how to get them, or None if all are."""
    missing = [name for name in modules if find_spec(name) is None]
    if not missing:
        return None
    return (
        f"{needed_by} needs {', '.join(missing)}, which the bare client leaves out; "
        f"pip install '.[{extra}]' in a clone of Rewind"
    )
