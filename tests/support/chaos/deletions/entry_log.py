"""The original log entries of a run, which each node process copies to a file outside its disk.

Compaction removes deleted events from the logs, and with them old group operations and marks. The checkers need the
uncompacted logs, so they read them from these files. A node writes an entry here before it stores it.
"""

import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

from histories.uncompacted import UncompactedLogs

from rewind_cluster.entry import Entry
from rewind_node.storage.log.store import NodeStore

LENGTH = struct.Struct("<I")
SUFFIX = ".entries"


def record_entries(directory: Path) -> None:
    """Patch this process's stores to copy each original entry to a new file in `directory`."""
    file = os.open(directory / f"{os.getpid()}{SUFFIX}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    append_entries = NodeStore.append_entries

    def record_and_append(store: NodeStore, partition: int, entries: Sequence[Entry]) -> int:
        os.write(file, b"".join(LENGTH.pack(len(each.data)) + each.data for each in entries if not each.horizon))
        return append_entries(store, partition, entries)

    NodeStore.append_entries = record_and_append  # type: ignore[method-assign] # in a test's own process


def read_entries(directory: Path) -> UncompactedLogs:
    """Return the entries that all node processes have recorded."""
    logs = UncompactedLogs()
    for path in directory.glob(f"*{SUFFIX}"):
        logs.record(list(_entries_in(path.read_bytes())))
    return logs


def _entries_in(content: bytes) -> Iterator[Entry]:
    end = 0
    while (start := end + LENGTH.size) <= len(content):
        end = start + LENGTH.unpack_from(content, end)[0]
        if end <= len(content):  # A killed process may have written only a part of its last entry.
            yield Entry.decode(content[start:end])
