# The prediction of page faults, for `rewind_node.storage.engine.file_pages`.
# `PageTrees` has no Python reference: without it, a node limits the time that it waits for its disk.
# `CheckedGet` repeats `LmdbReader.get`, and returns rows from the map.

from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

cdef extern from *:
    """
    #include <sys/mman.h>
    #include <unistd.h>
    static int is_resident(const uint8_t *byte) {
        unsigned char flags = 0;
        uintptr_t address = (uintptr_t)byte;
        return mincore((void *)(address - address % sysconf(_SC_PAGESIZE)), 1, (void *)&flags) || flags & 1;
    }
    """
    bint is_resident(const uint8_t *byte)  # It does not read the byte. If the system cannot tell, the answer is yes.

cdef enum:
    MISSING_PAGES_MAX = 512  # per lookup, which is more than may be requested at once
    SKIPPED_LEAVES_MAX = 256  # if they are adjacent in the file, and so share few requests
    SCATTERED_LEAF_COST = 4  # Any other counts as so many.
    RECENT_PAGES = 4096

cdef double RECENT_S = 0.1  # A page that was cached is believed to stay so for this long, which saves system calls.


cdef inline double monotonic_s() noexcept:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return now.tv_sec + 1e-9 * now.tv_nsec


@cython.final
cdef class PageTrees(MappedTrees):
    """Trees that also tell which pages a lookup lacks. For that they read a page only if it is cached."""

    cdef const uint8_t *last_leaf
    cdef uint64_t last_node, visits_left, skips_left
    cdef int leaf_depth  # that of the walk's first leaf, or 0 before it
    cdef uint64_t[RECENT_PAGES] recent  # numbers of cached pages
    cdef double forget_at
    cdef list found

    def is_cached(self, uint64_t number):
        """Return whether a page is in memory now."""
        if number < self.page_count and not is_resident(self.page_at(number)):
            return False
        self.recent[number % RECENT_PAGES] = number
        return True

    def missing_ahead(self, uint64_t root, bytes key, Py_ssize_t count):
        """Return the missing pages of `count` rows after a cached one. A missing leaf counts as one row."""
        self.skips_left = SKIPPED_LEAVES_MAX
        try:
            return self.missing(root, key, count, False)[1]
        finally:
            self.skips_left = 0

    cpdef tuple missing(self, uint64_t root, bytes key, Py_ssize_t count, bint reverse):
        """Return the last key of `count` rows from `key` on, None if the table ends first, and their missing pages."""
        cdef double now = monotonic_s()
        if now >= self.forget_at:
            self.forget_at = now + RECENT_S
            for slot in range(RECENT_PAGES):
                self.recent[slot] = 0
        self.found, self.visits_left, self.leaf_depth = [], count + 2 * TREE_DEPTH_MAX, 0
        try:
            if self.walk(root, key, count, reverse, TREE_DEPTH_MAX) == 0:
                return self.key(self.last_leaf, self.last_node) if count > 1 else key, self.found
        except Unusual:  # The table is empty, or a page is malformed, which LMDB will report.
            pass
        return None, self.found

    cdef int has(self, uint64_t number) except -1:
        """Return whether a page is cached, and otherwise add it to `found`."""
        cdef const uint8_t *page = self.page_at(number)
        if self.recent[number % RECENT_PAGES] != number:
            if not is_resident(page):
                self.found.append(number)
                return False
            self.recent[number % RECENT_PAGES] = number
        return True

    cdef Py_ssize_t walk(self, uint64_t number, bytes key, Py_ssize_t wanted, bint reverse, int depth) except -2:
        """Check the rows below a page. Return how many are still wanted after them, or -1 if the walk cannot go on."""
        cdef const uint8_t *page = self.page_at(number)
        cdef uint64_t node, first, each
        cdef Py_ssize_t slot, high, middle, count, order
        if not depth or not self.visits_left:
            return -1
        if not self.has(number):
            if self.skips_left <= SCATTERED_LEAF_COST or depth != self.leaf_depth:
                return -1
            self.skips_left -= 1 if len(self.found) > 1 and self.found[-2] == number - 1 else SCATTERED_LEAF_COST
            return wanted - 1
        self.visits_left -= 1
        cdef bint is_branch = self.field(page, PAGE_FLAGS_AT, 2) & BRANCH_PAGE
        if depth < TREE_DEPTH_MAX:
            self.prefetch_page(number)
        count = self.slot_count(page)
        slot, high = is_branch, count  # The first node of a branch has no key.
        while slot < high:
            middle = (slot + high) // 2
            order = self.compare(page, middle, key)
            if order < 0 or (order == 0 and (is_branch or reverse)):
                slot = middle + 1
            else:
                high = middle
        slot -= is_branch or reverse
        while wanted > 0 and 0 <= slot < count:
            if is_branch:
                wanted = self.walk(self.child_at(page, slot), key, wanted, reverse, depth - 1)
            else:
                node = self.node_at(page, slot)
                wanted, self.last_leaf, self.last_node, self.leaf_depth = wanted - 1, page, node, depth
                if self.field(page, node + NODE_FLAGS_AT, 2) & OVERFLOW_NODE:
                    first = self.field(page, node + NODE_HEADER_BYTES + self.field(page, node + KEY_BYTES_AT, 2), 6)
                    value_bytes = self.field(page, node + VALUE_BYTES_AT, 4)
                    for each in range(first, first + 1 + (PAGE_HEADER_BYTES + value_bytes - 1) // self.page_bytes):
                        if not self.has(each) and len(self.found) >= MISSING_PAGES_MAX:
                            return -1
            slot += -1 if reverse else 1
        # The next branch above leaves hides hundreds of them, so a scan requests it early, and before all others.
        if self.skips_left and is_branch and depth == self.leaf_depth + 2 and slot < count:
            if not self.has(self.child_at(page, slot)):
                self.found.insert(0, self.found.pop())
        return wanted


@cython.final
cdef class CheckedGet:
    """`LmdbReader.get` for one table. It costs a Python call only if a page is missing, or a sample is due."""

    cdef object lookup, cache, table
    cdef double check_at, sample_at  # Until the latter, a check would pass if the row's pages are cached.
    cdef PageTrees trees
    cdef uint64_t root
    cdef bint reads_map  # The rows in `trees` are current, so only newer ones need LMDB's `lookup`.

    def __init__(self, lookup, cache, table, is_changed):
        self.lookup, self.cache, self.table, self.check_at = lookup, cache, table, cache.check_at
        self.trees, self.root = cache.pages.tree(table)
        self.reads_map = self.trees is not None and not is_changed

    def get(self, key):
        cdef double now = monotonic_s()
        if now >= self.check_at:
            if now >= self.sample_at or self.trees is None or self.trees.missing(self.root, key, 1, False)[1]:
                self.cache.check(self.table, key)
                self.check_at, self.sample_at = self.cache.check_at, self.cache.sample_at
        values = self.trees.values(self.root, key, 1) if self.reads_map else None
        return self.lookup(key) if values is None else values[0]
