"""A start with an empty page cache, on a disk with slow reads: how often the load of the replicas waits."""

from contextlib import closing

import pytest
from node_storage.aged_store import CHECKPOINT_ROWS, AgedNode
from stores.large.disks import create_image, mounted

from rewind_node.storage.base import layout
from rewind_node.storage.engine.lmdb_engine import LmdbEngine

pytestmark = pytest.mark.xdist_group("mounts")

READ_DELAY_S = 0.003
PARTITIONS = 4


def uncached_start(image, *, terms=1, rows=CHECKPOINT_ROWS):
    """Return the waits of the second start on data without stored terms, and the number of its filters' pages."""
    create_image(image, 1 << 30)
    with mounted(image) as disk:
        node = AgedNode(disk, partitions=PARTITIONS, entries=4000, terms=terms, rows=rows, body_bytes=1000)
        with closing(LmdbEngine.open(disk)) as engine:
            engine.delete_range(layout.NODE, b"terms:", layout.prefix_end(b"terms:"))
            engine.commit()
            filter_pages = engine.count(layout.FILTERS)
        node.start(disk)
    with mounted(image, READ_DELAY_S, read_ahead_kib=16) as disk:
        return node.start(disk), filter_pages


def test_a_start_waits_neither_for_each_term_nor_for_each_page_of_the_filters(tmp_path):
    young, _ = uncached_start(tmp_path / "young")
    old, _ = uncached_start(tmp_path / "old", terms=1000)
    large, filter_pages = uncached_start(tmp_path / "large", rows=20 * CHECKPOINT_ROWS)

    assert young > PARTITIONS, "the disk was not cold"
    assert old <= 1.5 * young
    assert large - young < filter_pages / 4
