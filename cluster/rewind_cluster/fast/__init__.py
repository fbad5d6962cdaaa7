"""The optional native module `_fast`: compiled implementations of the loops that every event passes through.

The Python function is the reference, and stays in its own module. The native function has the same name and returns the
same results. Limits and classes are passed to it, so that each is defined once. If you change a function that has one
of these decorators, change its native implementation in a `.pxi` file here; `tests/fast` checks that they agree.
The same holds for a function whose comment `Short form:` names such a file. See `docs/design/native.md`.
"""

import sysconfig
from collections.abc import Callable
from contextlib import suppress
from functools import partial, update_wrapper
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, cast
from zlib import crc32


class Pair(NamedTuple):
    """A function with a native implementation, and the arguments that the latter is `given` before the caller's."""

    reference: Callable[..., Any]
    given: tuple[object, ...]

    def replacement(self, native: ModuleType) -> Callable[..., Any]:
        """Return the native replacement for the reference."""
        compiled = getattr(native, self.reference.__name__.removeprefix("_"))
        return update_wrapper(partial(compiled, *self.given), self.reference)


def sources_checksum() -> int:
    """Return a checksum of the module's sources, to detect a stale build."""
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


def _keep_avx512_from_libsodium(native: ModuleType) -> None:
    """Make the module's symbols global, see `avx512.pxi`. This has no effect once `zmq` has been imported."""
    with suppress(ImportError, OSError):  # Some builds of Python lack `ctypes`, or cannot load a library with it.
        ctypes = import_module("ctypes")
        ctypes.CDLL(native.__file__, ctypes.RTLD_GLOBAL)


NATIVE = _load()
if NATIVE is not None and NATIVE.is_slowed_by_avx512():
    _keep_avx512_from_libsodium(NATIVE)
IN_USE = "pure Python" if NATIVE is None else "native module"
PAIRS: dict[str, Pair] = {}  # All decorated functions by name, so that tests can compare the two implementations.


def native_implementation[F: Callable[..., Any]](*given: object) -> Callable[[F], F]:
    """Replace a function with its native implementation, if the module is loaded."""
    return lambda reference: _choose(reference, given)


def native_fast_path[F: Callable[..., Any]](*given: object) -> Callable[[F], F]:
    """Replace a function with a native one that handles only the usual inputs, if the module is loaded.

    The native function gets the Python one as its first argument, and calls it for all other inputs and all errors.
    """
    return lambda reference: _choose(reference, (reference, *given))


def _choose[F: Callable[..., Any]](reference: F, given: tuple[object, ...]) -> F:
    pair = PAIRS[reference.__name__] = Pair(reference, given)
    return reference if NATIVE is None else cast("F", pair.replacement(NATIVE))
