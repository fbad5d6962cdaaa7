"""The blocks that are allocated beyond the end of the database file."""

import os
from contextlib import closing

from rewind_node.storage.engine import headroom
from rewind_node.storage.engine.headroom import HEADROOM_BYTES, Headroom


def test_a_file_system_that_lengthens_the_file_when_it_allocates_is_asked_only_once(tmp_path, monkeypatch):
    def lengthen(descriptor, _mode, offset, size):
        os.ftruncate(descriptor, offset + size)

    monkeypatch.setattr(headroom, "_fallocate", lengthen)
    monkeypatch.setattr(headroom, "_file_system_type", lambda _: 0)
    file = tmp_path / "data.mdb"
    file.touch()

    with closing(Headroom(file)) as room:
        for _ in range(3):
            room.renew()

    assert file.stat().st_size == HEADROOM_BYTES
