"""Read-only access to the data directory of a stopped node, for the offline dump.

Commits that only the journal has are replayed in an LMDB transaction that is never committed, so the changed pages stay
in memory.
"""

import os
from collections.abc import Sequence
from pathlib import Path

import lmdb

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.engine.journal import NO_JOURNAL, read_journal
from rewind_node.storage.engine.lmdb_reader import DATA_FILE, LmdbReader, open_environment
from rewind_node.storage.engine.lmdb_writer import LmdbWriter

MAP_BYTES = 256 << 20  # Address space beyond the file's size, so that the journal's changes always fit.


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
    environment = open_environment(path, map_size=map_bytes, create=False)
    try:
        return _JournalReader(environment, payloads)
    except DamagedError as error:
        environment.close()
        raise StorageFailedError(
            f"the latest commits, which are in the journal, cannot be repeated: {error}"
        ) from error


class _JournalReader(LmdbWriter):
    """A view of the tables with the journal's changes applied."""

    def __init__(self, environment: lmdb.Environment, payloads: Sequence[bytes]) -> None:
        self._payloads = payloads
        self._replay_transaction: lmdb.Transaction | None = None
        super().__init__(environment)

    def _begin(self) -> None:
        """Read in a transaction nested in the replay's, so that a corrupt page invalidates only the inner one."""
        if self._replay_transaction is None:
            super()._begin()
            self._replay_journal(self._payloads)
            self._cursors.clear()
            self._replay_transaction = self._transaction
        self._transaction = self._environment.begin(write=True, parent=self._replay_transaction)
