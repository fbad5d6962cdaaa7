"""Log entries that are joined, as backups have them."""

import pytest

from rewind_cluster.backups.entries import split_entries
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.errors import DamagedError


def test_joined_entries_are_split_unless_the_last_is_cut():
    entries = [Entry.build(RECORDS, 1, index, index, NO_DIGEST, b"body") for index in (1, 2)]
    first, second = (entry.data for entry in entries)

    assert split_entries(first + second) == entries
    for size in range(1, len(second)):
        with pytest.raises(DamagedError):
            split_entries(first + second[:size])
