"""`python defragmenting_writer.py DISK [STEP]`: a store that is defragmented without pause, beside writes.

Commit number N has entry N, a vote in term N and a mark of N. The program prints N when the commit has returned, which
is when a node would acknowledge all three. With STEP, it cuts the disk's power at that step of its first switch.
"""

import os
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path

from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_node.storage.base import layout
from rewind_node.storage.base.layout import MarkRow, ReplicaState
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.engine import defrag
from rewind_node.storage.log.store import Store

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


def commit_next(store: Store) -> int:
    """Make the next commit, and print and return its number."""
    number = store.last_index(PARTITION) + 1
    store.append_entries(PARTITION, [entry_of(number)])
    store.put_replica_state(PARTITION, state_of(number))
    store.put_marks(PARTITION, [mark_of(number)])
    store.commit()
    os.write(sys.stdout.fileno(), b"%d\n" % number)
    return number


def cut_power_at(disk: Path, step: int) -> None:
    """Cut the power and exit, after so many more calls that delete, rename or sync a file."""
    from chaos.disks import LoopDisk  # noqa: PLC0415 - Only the power cuts need it on the path.

    steps, fsync = count(1), os.fsync

    def counted(function: Callable[..., None], *, is_sync: bool) -> Callable[..., None]:
        def call(*arguments: object, **options: object) -> None:
            function(*arguments, **options)
            if next(steps) == step:
                if not is_sync:  # Syncing any file makes ext4 store all changes of names, but no other file's data.
                    fsync(os.open(disk / f"other-{step}", os.O_CREAT | os.O_WRONLY))
                LoopDisk(disk, disk).cut_power()
                os._exit(0)

        return call

    for name in ("unlink", "rename", "fsync", "fdatasync"):
        setattr(os, name, counted(getattr(os, name), is_sync="sync" in name))


def main(disk: Path, step: int) -> None:
    """Write and defragment until the process is killed or the power is cut."""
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
        if step:
            cut_power_at(disk, step)
            step = 0
        run.switch(layout.NODE, [(SWITCHED.encode(), layout.seal(SWITCHED.encode(), number.to_bytes(4)))])


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else 0)
