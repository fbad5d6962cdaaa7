"""`python defragmenting_writer.py DISK`: a store that is defragmented without pause, beside writes.

Commit number N has entry N, a vote in term N and a mark of N. The program prints N when the commit has returned, which
is when a node would acknowledge all three.
"""

import os
import sys
from pathlib import Path

from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_node.storage.base import layout
from rewind_node.storage.base.layout import MarkRow, ReplicaState
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.engine import defrag
from rewind_node.storage.log.store import NodeStore

PARTITION = 1
MARKS = 5
SWITCHED = "switched"  # The new file has this row, with the number of the last commit before the switch.


def entry_of(number: int) -> Entry:
    """Return an entry. One in eight is larger than a page, so that it is stored in pieces."""
    body = number.to_bytes(4) * (20 if number % 8 else 1500)
    return Entry.build(
        EntryKind.RECORDS, term=number, index=number, timestamp=number, previous_digest=NO_DIGEST, body=body
    )


def state_of(number: int) -> ReplicaState:
    """Return the state with the vote of a term."""
    return ReplicaState(1, number, 1 + number % 3, number, b"", 0, b"", 0)


def mark_of(number: int) -> MarkRow:
    """Return the mark that a commit advances."""
    return MarkRow(1, f"mark-{number % MARKS}", number)


def commit_next(store: NodeStore) -> int:
    """Make the next commit, and print and return its number."""
    number = store.last_index(PARTITION) + 1
    store.append_entries(PARTITION, [entry_of(number)])
    store.put_replica_state(PARTITION, state_of(number))
    store.put_marks(PARTITION, [mark_of(number)])
    store.commit()
    os.write(sys.stdout.fileno(), b"%d\n" % number)
    return number


def main(disk: Path) -> None:
    """Write and defragment until the process is killed."""
    defrag.SLICE_BYTES, defrag.COMMIT_BYTES, defrag.SYNC_BYTES = 128 << 10, 256 << 10, 512 << 10
    defrag.UNMAP_BYTES = 256 << 10
    store = DataDirectory.open(disk / "data").store
    store.raise_format()
    store.create_partition(PARTITION)
    number = commit_next(store)
    while True:
        run = store.engine.defragment()
        while not run.work():
            number = commit_next(store)
        run.switch(layout.NODE, [(SWITCHED.encode(), layout.seal(SWITCHED.encode(), number.to_bytes(4)))])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
