"""Read-only access to the data directory of a stopped node, for the offline dump.

Commits that only the journal has are replayed in an LMDB transaction that is never committed, so the changed pages stay
in memory.
"""

import os
from collections.abc import Sequence
from pathlib import Path

import lmdb

from rewind_cluster.errors import DamagedError
from rewind_node.storage.errors import StorageFailedError
from rewind_node.storage.journal import NO_JOURNAL, read_journal
from rewind_node.storage.lmdb_reader import DATA_FILE, LmdbReader, open_environment
from rewind_node.storage.lmdb_writer import LmdbWriter

MAP_BYTES = 1 << 30  # beyond the file: address space, in which a journal's changes always have room


def open_offline(path: Path) -> LmdbReader:
    """Return the tables in directory `path` as of the last commit. No other process may write to them meanwhile."""
    reader = LmdbReader.open(path)
    try:
        payloads = read_journal(path, reader.journal_state() or NO_JOURNAL)
    except BaseException:
        reader.close()
        raise
    if not payloads:
        return reader
    reader.close()
    if not os.access(path / DATA_FILE, os.W_OK):
        raise StorageFailedError(
            f"{path} may not be written to, and LMDB reads the latest commits, which the journal has, only where it "
            "could write; nothing would be changed: copy the data directory, and read the copy"
        )
    map_bytes = (path / DATA_FILE).stat().st_size + MAP_BYTES
    environment = open_environment(path, map_size=map_bytes, lock=False, create=False)
    try:
        return _JournalReader(environment, payloads)
    except DamagedError as error:
        environment.close()
        raise StorageFailedError(
            f"the latest commits, which are in the journal, cannot be repeated: {error}"
        ) from error


class _JournalReader(LmdbWriter):
    """Tables with what the journal adds to them."""

    def __init__(self, environment: lmdb.Environment, payloads: Sequence[bytes]) -> None:
        self._payloads = payloads
        self._repeated: lmdb.Transaction | None = None
        super().__init__(environment)

    def _begin(self) -> None:
        """Read in a transaction nested in the replay's, so that a corrupt page invalidates only the inner one."""
        if self._repeated is None:
            super()._begin()
            self._repeat_journal(self._payloads)
            self._cursors.clear()
            self._repeated = self._transaction
        self._transaction = self._environment.begin(write=True, parent=self._repeated)
