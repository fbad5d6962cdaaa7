"""The logger of `rewind.app`, and the form in which errors appear in it."""

import logging
import traceback

from rewind.errors import RewindError

log = logging.getLogger("rewind.app")


def describe(error: BaseException) -> str:
    """Return a handler's error for the log: its class and traceback, but no foreign message, which may quote data."""
    if isinstance(error, RewindError):
        is_explained = vars(error).get("_reason")  # of a `ProjectionFailed`
        return f"{error}: {describe(error.__cause__)}" if error.__cause__ and not is_explained else str(error)
    return f"{type(error).__name__}\n{''.join(traceback.format_tb(error.__traceback__))}".rstrip()
