"""The logger of `rewind.app`, and the form in which errors appear in it."""

import logging
from traceback import StackSummary, format_tb, walk_tb

from rewind.errors import RewindError

log = logging.getLogger("rewind.app")

_OWN_PACKAGES = {"rewind", "rewind_cluster", "asyncio", "concurrent", "contextlib"}  # with those that call for Rewind


def describe(error: BaseException) -> str:
    """Return an error for the log, with the application's frames, but no foreign message, which may quote data.

    A foreign error without such frames may be a bug in Rewind, so it shows all its frames.
    """
    if not isinstance(error, RewindError):
        frames = _frames_of_application(error) or "".join(format_tb(error.__traceback__))
        return f"{type(error).__name__}\n{frames}".rstrip()
    if error.__cause__ and "_quotes_cause" not in vars(error):  # A `ProjectionFailed` does if a commit was refused.
        return f"{error}: {describe(error.__cause__)}"
    return f"{error}\n{_frames_of_application(error)}".rstrip()


def _frames_of_application(error: BaseException) -> str:
    frames = (
        (frame, line)
        for frame, line in walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _OWN_PACKAGES
    )
    return "".join(StackSummary.extract(frames).format())
