"""The check for the extra `backup`. Commands run it before they import a module that needs those libraries."""

from rewind_cluster.backups.errors import MissingExtraError
from rewind_cluster.util.extras import missing_extra

LIBRARIES = ("cryptography", "zstandard")


def require_extra(libraries: tuple[str, ...] = LIBRARIES) -> None:
    """Raise `MissingExtraError` unless the libraries for backups are installed."""
    if text := missing_extra("a backup", "backup", libraries):
        raise MissingExtraError(text)
