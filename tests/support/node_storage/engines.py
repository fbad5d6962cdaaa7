"""Engines under test, each with a way to lose its process, and stores on top of them."""

import shutil
import threading
from pathlib import Path
from typing import Protocol

from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_node.storage.base.tables import Tables
from rewind_node.storage.engine.file_pages import UNMAPPING_THREAD
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.engine.memory_engine import MemoryEngine

SMALL_MAP_BYTES = 1 << 20
SMALL_JOURNAL_BYTES = 16 << 10  # full after some thirty commits


class Machine(Protocol):
    """Something an engine runs on; `crash` ends the process and starts another on what was durable."""

    engine: Tables

    def crash(self) -> Tables: ...

    def stop(self) -> None: ...


class MemoryMachine:
    def __init__(self) -> None:
        self.engine = MemoryEngine()

    def crash(self) -> MemoryEngine:
        self.engine.crash()
        return self.engine

    def stop(self) -> None:
        self.engine.close()


class LmdbMachine:
    """Crashes by copying the files as they are, transaction open, and going on with the copies."""

    def __init__(self, path: Path, map_bytes: int) -> None:
        self._path = path
        self._map_bytes = map_bytes
        self._starts = 0
        self.engine = self._start()

    def _start(self) -> LmdbEngine:
        directory = self._path / f"start-{self._starts}"
        directory.mkdir(exist_ok=True)
        engine = LmdbEngine.open(directory, map_bytes=self._map_bytes)
        engine.keep_journal(SMALL_JOURNAL_BYTES)
        return engine

    def crash(self) -> LmdbEngine:
        survivor = self._path / f"start-{self._starts + 1}"
        survivor.mkdir()
        for name in ("data.mdb", "journal"):
            shutil.copy(self._path / f"start-{self._starts}" / name, survivor)
        self._starts += 1
        self.engine.close()
        self.engine = self._start()
        return self.engine

    def stop(self) -> None:
        self.engine.close()


class Log:
    """Makes entries that continue each other."""

    def __init__(self) -> None:
        self.last: Entry | None = None

    def entry(
        self, body: bytes = b"", *, term: int = 1, kind: EntryKind = EntryKind.RECORDS, context: int = 0
    ) -> Entry:
        self.last = Entry.build(
            kind,
            term=term,
            index=self.last.index + 1 if self.last else 1,
            timestamp=1,
            previous_digest=self.last.digest if self.last else NO_DIGEST,
            body=body,
            context=context,
        )
        return self.last


def wait_until_unmapped() -> None:
    """Wait until the native module's replaced maps are gone."""
    for thread in threading.enumerate():
        if thread.name == UNMAPPING_THREAD:
            thread.join()
