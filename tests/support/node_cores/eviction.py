"""A host whose rows have left the page cache, on simulated time. Each row has a page of its own."""

from bisect import bisect_left
from itertools import islice

from rewind_node.storage.base.page_cache import EXTENT_BYTES, Pages
from rewind_node.storage.base.tables import TABLE_END

READ_S = 0.003
SPACING = EXTENT_BYTES // Pages.page_bytes  # So no request brings a second row.


class Eviction(Pages):
    """The pages of a host's engine from now on. `faults` counts the reads that have blocked, `requests` the others.

    Only `tables` are evicted, if they are given.
    """

    def __init__(self, host, *tables):
        self.faults = self.requests = 0
        self._cluster, engine = host.cluster, host.engine
        self._keys = {name: [key for key, _ in engine.scan(name, b"", TABLE_END)] for name in tables or engine.tables()}
        self._numbers = {name: number for number, name in enumerate(self._keys)}
        self._arrivals = {}
        read, scan, delete_range = engine._read, engine.scan, engine.delete_range

        def blocking_read(table, key):
            found = read(table, key)
            self._touch(table, key)
            return found

        def blocking_scan(table, *ends, **options):
            for row in scan(table, *ends, **options):
                self._touch(table, row[0])
                yield row

        def blocking_deletion(table, start, stop, count_max=None):
            list(islice(blocking_scan(table, start, stop), count_max))
            return delete_range(table, start, stop, count_max)

        engine._read, engine.scan, engine.delete_range = blocking_read, blocking_scan, blocking_deletion
        engine.cache.pages = self

    def now(self):
        return self._cluster.now_us / 1e6 + self.faults * READ_S

    def major_faults(self):
        return self.faults

    def missing(self, table, key, *_):
        page = self._page(table, key)
        return key, [] if page is None or self.is_cached(page) else [page]

    def is_cached(self, page):
        return self._arrivals.get(page, float("inf")) <= self.now()

    def request(self, pages):
        if pages.start not in self._arrivals:
            self.requests += 1
            self._arrivals[pages.start] = self.now() + READ_S

    def _page(self, table, key):
        """Return the page at which a search ends, or None for the table's end, which is always cached."""
        keys = self._keys.get(table, ())
        offset = bisect_left(keys, key)
        return (self._numbers[table] << 24 | offset) * SPACING if offset < len(keys) - 1 else None

    def _touch(self, table, key):
        if (page := self._page(table, key)) is not None and not self.is_cached(page):
            self.faults += 1
            self._arrivals[page] = 0.0
