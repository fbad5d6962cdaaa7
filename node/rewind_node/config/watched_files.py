"""Files that a running node reads again when they change: its key, its certificate and its configuration.

The node's loop does the polling, so an unchanged file costs one `stat`, and only regular files of a bounded size are
opened: a pipe would block the loop.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from rewind_cluster.util.files import file_stamp, irregularity
from rewind_node.exits import UsageError

RETRY_POLLS = 10  # a failed read is retried after this many polls, because its cause may pass without a change of file


class WatchedFiles[T]:
    """The last `value` that `read` returned for some files. `error` says why they are unusable now, if they are."""

    def __init__(self, paths: Sequence[Path], read: Callable[[], T]) -> None:
        self.paths = tuple(paths)
        self._read = read
        self._stamps: list[tuple[int, ...]] | None = None
        self._polls = 0
        self.value: T | None = None
        self.error = ""

    def poll(self) -> None:
        """Read the files again if they have changed."""
        stamps = [file_stamp(path) for path in self.paths]
        self._polls += 1
        if stamps == self._stamps and (not self.error or self._polls < RETRY_POLLS):
            return
        self._stamps, self._polls = stamps, 0
        try:
            for path in self.paths:
                if problem := irregularity(path):
                    raise UsageError(problem)
            self.value, self.error = self._read(), ""
        except UsageError as error:
            self.error = error.message
