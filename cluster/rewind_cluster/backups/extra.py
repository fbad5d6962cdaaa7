"""The check for the extra `backup`. Commands run it before they import a module that needs those libraries."""

from importlib.util import find_spec

from rewind_cluster.backups.errors import MissingExtraError
from rewind_cluster.util.formatting import listed

LIBRARIES = ("cryptography", "zstandard")


def require_extra(libraries: tuple[str, ...] = LIBRARIES) -> None:
    """Raise `MissingExtraError` unless the libraries for backups are installed."""
    if missing := [name for name in libraries if find_spec(name) is None]:
        raise MissingExtraError(f"backups need {listed(missing)}: pip install '.[backup]' in a clone of Rewind")
