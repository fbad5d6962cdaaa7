"""The native module `_fast`, where it was built: compiled twins of the loops that every event passes through.

The rule: a function in Python is the reference, and stands where it belongs. Its twin has its name and gives the same
results, sooner. Limits and classes are handed to the twin, so that each is defined once. Who changes a function with
one of these decorators changes its twin, in a `.pxi` file here; `tests/fast` holds the two equal.
"""

import sysconfig
from collections.abc import Callable
from functools import partial, update_wrapper
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, TypeVar, cast
from zlib import crc32

F = TypeVar("F", bound=Callable[..., Any])


class Pair(NamedTuple):
    """A function that has a twin, and what the twin is `given` before the arguments of a call."""

    reference: Callable[..., Any]
    given: tuple[object, ...]

    def twin(self, native: ModuleType) -> Callable[..., Any]:
        """Return what stands in for the reference."""
        compiled = getattr(native, self.reference.__name__.removeprefix("_"))
        return update_wrapper(partial(compiled, *self.given), self.reference)


def sources_checksum() -> int:
    """Return what tells one state of the module's sources from another."""
    return crc32(b"".join(path.read_bytes() for path in sorted(Path(__file__).parent.glob("*.p[xy][ix]"))))


def _load() -> ModuleType | None:
    """Return the native module, unless there is none, or a checkout has changed its sources since it was built."""
    if sysconfig.get_config_var("Py_GIL_DISABLED"):  # loading it would turn the GIL on for the whole program
        return None
    try:
        native = import_module(f"{__name__}._fast")
    except ImportError:
        return None
    return native if native.built_from() == sources_checksum() else None


NATIVE = _load()
IN_USE = "pure Python" if NATIVE is None else "native module"
PAIRS: dict[str, Pair] = {}  # by name


def twinned(*given: object) -> Callable[[F], F]:
    """Let a function's twin do all of its work."""
    return lambda reference: _choose(reference, given)


def shortcut(*given: object) -> Callable[[F], F]:
    """Let a function's twin do what is usual. It is given the reference first, for the rest and for all errors."""
    return lambda reference: _choose(reference, (reference, *given))


def _choose(reference: F, given: tuple[object, ...]) -> F:
    pair = PAIRS[reference.__name__] = Pair(reference, given)
    return reference if NATIVE is None else cast("F", pair.twin(NATIVE))
