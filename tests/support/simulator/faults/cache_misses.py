"""Runs in which rows are missing from the page cache, so that work waits for the disk and is repeated.

Only the pages are simulated. The attempts, their waits and the time budget are the product's own.
"""

import math
from dataclasses import replace
from random import Random
from zlib import crc32

from rewind_node.storage.base.page_cache import Pages
from simulator.disk import Stopwatch
from simulator.plan import Plan
from simulator.randomness import source

CHANCE = 0.75
MISS_RATES = (0.03, 0.1, 0.3)
BLIND_CHANCE = 0.15  # of a process
READ_US = (100, 12_000)
EVICTION_US = (20_000, 600_000)
ROWS_PER_PAGE = 4


def with_misses(plan: Plan) -> Plan:
    """Return a plan as campaigns run it: mostly with misses. Seeds that were pinned without them do not use this."""
    return replace(plan, shape=replace(plan.shape, cold=source(plan.seed, "cache misses").random() < CHANCE))


class SimulatedPages(Pages):
    """Pages of which the share `miss_rate` is missing after each eviction.

    If it `is_blind`, it reports none as missing, like a system without `mincore`, and a lookup waits for its page.
    """

    def __init__(self, random: Random, watch: Stopwatch, miss_rate: float, *, is_blind: bool = False) -> None:
        self.miss_rate = miss_rate
        self._random = random
        self._watch = watch
        self._is_blind = is_blind
        self._cached_us: dict[int, float] = {}  # from when each page is in memory, of those that were looked up
        self._requested: set[int] = set()  # not evicted before the node has seen them come
        self._eviction_us = 0
        self._faults = 0

    @classmethod
    def draw(cls, random: Random, watch: Stopwatch) -> SimulatedPages:
        """Return the pages of one process."""
        return cls(random, watch, random.choice(MISS_RATES), is_blind=random.random() < BLIND_CHANCE)

    def now(self) -> float:
        """Return the time in seconds."""
        return self._watch.now_us / 1e6

    def major_faults(self) -> int:
        """Count the faults. Each eviction causes one, which opens the gate."""
        if self._watch.now_us >= self._eviction_us:
            self._eviction_us = self._watch.now_us + self._random.randint(*EVICTION_US)
            self._cached_us = {page: self._cached_us[page] for page in self._requested}
            self._faults += 1
        return self._faults

    def missing(self, table: str, key: bytes, *_: object) -> tuple[bytes, list[int]]:
        """Return the key, and the page of its row if that is missing."""
        page = crc32(table.encode() + key[:-1], key[-1] // ROWS_PER_PAGE if key else 0)
        if page not in self._cached_us:
            self._cached_us[page] = math.inf if self._random.random() < self.miss_rate else 0
        if self._cached_us[page] <= self._watch.now_us:
            return key, []
        if not self._is_blind:
            return key, [page]
        self._watch.now_us += self._random.randint(*READ_US)
        self._cached_us[page] = 0
        self._faults += 1
        return key, []

    def is_cached(self, page: int) -> bool:
        """Return whether a requested page has come."""
        if self._cached_us.get(page, 0) > self._watch.now_us:
            return False
        self._requested.discard(page)
        return True

    def request(self, pages: range) -> None:
        """Let pages come after the time of one read."""
        cached_us = self._watch.now_us + self._random.randint(*READ_US)
        for page in pages:
            if self._cached_us.get(page) == math.inf:
                self._cached_us[page] = cached_us
                self._requested.add(page)
