# Reads of LMDB's last commit from a memory map, for `rewind_node.storage.engine.file_pages`.
#
# LMDB itself is the reference, and gets whatever is absent, large or malformed. Its binding releases the GIL twice for
# each row, and cannot prefetch: old pages are in no cache of the CPU, so that a search waits for each line in turn.
#
# A table is a B+tree of pages. A page has a header, and then a *slot* for each of its items, sorted by key. A slot
# holds the offset of the item, which LMDB calls a *node*: a header, a key, and in a leaf the value. A large value
# lies in overflow pages, and its node has the number of the first in its place. All numbers are little-endian.
#
# `page_at` and `within` check each pointer before it is used. If an `expect` fails, the result is None, which means
# "ask LMDB", and never "no such row". The caller must know that the rows have not changed since the last commit.

from cpython.buffer cimport PyBuffer_FillInfo
from cpython.exc cimport PyErr_SetFromErrno
from posix.mman cimport MAP_FAILED, MAP_SHARED, PROT_READ, mmap, munmap

cdef extern from *:
    void prefetch "__builtin_prefetch"(const void *, int is_write, int locality)  # It never causes a page fault.

cdef enum:  # LMDB's format; see also `rewind_node.storage.engine.lmdb_pages`.
    PAGE_NUMBER_AT = 0
    PAGE_FLAGS_AT = 10
    SLOTS_END_AT = 12
    NODES_START_AT = 14
    PAGE_HEADER_BYTES = 16
    SLOT_BYTES = 2
    CHILD_PAGE_AT = 0  # In a branch's node, it takes the place of the next two fields.
    VALUE_BYTES_AT = 0
    NODE_FLAGS_AT = 4
    KEY_BYTES_AT = 6
    NODE_HEADER_BYTES = 8
    BRANCH_PAGE = 1
    LEAF_PAGE = 2
    OVERFLOW_NODE = 1

cdef enum:
    TREE_DEPTH_MAX = 32  # LMDB's own limit. A corrupt tree can have a cycle.
    CACHE_LINE_BYTES = 64
    PREFETCHED_BYTES = 4096
    UNMAPPED_BYTES = 64 * 1024 * 1024  # at once, because no other thread can get new memory meanwhile


@cython.final
cdef class FileMap:
    """A read-only memory map. Unlike Python's it may be longer than its file, so the file can grow within it."""

    cdef void *address
    cdef readonly Py_ssize_t size

    def __cinit__(self, int descriptor, Py_ssize_t size):
        self.address = mmap(NULL, size, PROT_READ, MAP_SHARED, descriptor, 0)
        if self.address == MAP_FAILED:
            PyErr_SetFromErrno(OSError)
        self.size = size

    def __getbuffer__(self, Py_buffer *view, int flags):
        PyBuffer_FillInfo(view, self, self.address, self.size, True, flags)

    def __dealloc__(self):
        cdef Py_ssize_t start
        with nogil:
            for start from 0 <= start < self.size by UNMAPPED_BYTES:
                munmap(<char *>self.address + start, min(self.size - start, <Py_ssize_t>UNMAPPED_BYTES))


cdef inline uint64_t little_endian(const uint8_t *at, int size) noexcept:
    cdef uint64_t value = 0
    cdef int place
    for place in range(size):
        value |= <uint64_t>at[place] << 8 * place
    return value


cdef class MappedTrees:
    """The trees in the bytes of an LMDB file. Each is a table, and is identified by its root page."""

    cdef const uint8_t[::1] file
    cdef uint64_t page_bytes, page_count

    def __cinit__(self, const uint8_t[::1] file, uint64_t page_bytes):
        self.file, self.page_bytes, self.page_count = file, page_bytes, len(file) // page_bytes

    cpdef list values(self, uint64_t root, bytes key, Py_ssize_t count, bint are_numbered=False):
        """Return the values of `count` rows, of which the first has `key`, or None to leave them to LMDB.

        If they `are_numbered`, their keys must be consecutive numbers.
        """
        found = []
        try:
            self.collect(root, key, count, are_numbered, found, TREE_DEPTH_MAX)
        except Unusual:
            return None
        return found if len(found) == count else None

    def floor(self, uint64_t root, bytes key):
        """Return the pair with the greatest key at or below `key`, or None to leave it to LMDB.

        The table's last pair is left to LMDB too, because rows may have been appended after it since the commit.
        """
        cdef const uint8_t *page
        cdef uint64_t number = root
        cdef bint is_last = True
        try:
            for _ in range(TREE_DEPTH_MAX):
                self.prefetch_page(number)
                page = self.page_at(number)
                is_leaf, slot = self.is_leaf(page, number), self.search(page, key)
                is_last = is_last and slot + 1 == self.slot_count(page)
                if is_leaf:
                    expect(not is_last and self.compare(page, slot, key) <= 0)
                    return self.key(page, self.node_at(page, slot)), self.value(page, self.node_at(page, slot))
                number = self.child_at(page, slot)
        except Unusual:
            pass
        return None

    cdef inline const uint8_t *page_at(self, uint64_t number) except NULL:
        expect(number < self.page_count)
        return &self.file[number * self.page_bytes]

    cdef inline const uint8_t *within(self, const uint8_t *page, uint64_t start, uint64_t size) except NULL:
        expect(start + size <= self.page_bytes)
        return page + start

    cdef inline uint64_t field(self, const uint8_t *page, uint64_t start, int size):
        """Return the number of `size` bytes at an offset of a page."""
        return little_endian(self.within(page, start, size), size)

    cdef inline uint64_t node_at(self, const uint8_t *page, Py_ssize_t slot):
        return self.field(page, PAGE_HEADER_BYTES + SLOT_BYTES * slot, SLOT_BYTES)

    cdef inline uint64_t child_at(self, const uint8_t *page, Py_ssize_t slot):
        return self.field(page, self.node_at(page, slot) + CHILD_PAGE_AT, 6)

    cdef inline Py_ssize_t slot_count(self, const uint8_t *page):
        return (<Py_ssize_t>self.field(page, SLOTS_END_AT, 2) - PAGE_HEADER_BYTES) // SLOT_BYTES

    cdef inline int prefetch_page(self, uint64_t number) except -1:
        cdef const uint8_t *page = self.page_at(number)
        cdef int line
        for line in range(PREFETCHED_BYTES // CACHE_LINE_BYTES):
            prefetch(page + line * CACHE_LINE_BYTES, 0, 2)
        return 0

    cdef inline Py_ssize_t compare(self, const uint8_t *page, Py_ssize_t slot, bytes key):
        """Return a number below, at or above 0 if a node's key is below, at or above `key`."""
        cdef Py_ssize_t node = self.node_at(page, slot), size = self.field(page, node + KEY_BYTES_AT, 2)
        cdef int order = memcmp(self.within(page, node + NODE_HEADER_BYTES, size), <char *>key, min(size, len(key)))
        return order or size - len(key)

    cdef Py_ssize_t search(self, const uint8_t *page, bytes key) except -1:
        """Return the last slot whose key is not above `key`, or else 0. The first node of a branch has no key."""
        cdef Py_ssize_t middle, low = 0, high = self.slot_count(page)
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if self.compare(page, middle, key) <= 0 else (low, middle)
        return low

    cdef bint is_leaf(self, const uint8_t *page, uint64_t number) except -1:
        """Verify the header of a tree's page, and return whether it is a leaf."""
        cdef uint64_t kind = self.field(page, PAGE_FLAGS_AT, 2)
        expect(kind in (BRANCH_PAGE, LEAF_PAGE) and self.slot_count(page) > 0)
        expect(self.field(page, PAGE_NUMBER_AT, 8) == number)
        expect(self.field(page, SLOTS_END_AT, 2) <= self.field(page, NODES_START_AT, 2) <= self.page_bytes)
        return kind == LEAF_PAGE

    cdef int collect(
        self, uint64_t number, bytes key, Py_ssize_t count, bint are_numbered, list found, int depth
    ) except -1:
        """Add the values below a page to `found`, at least one. If that is empty, they begin at `key`."""
        cdef const uint8_t *page = self.page_at(number)
        cdef bint is_leaf = self.is_leaf(page, number)
        cdef Py_ssize_t slot, slots = self.slot_count(page), first = 0 if found else self.search(page, key)
        expect(depth > 0)
        if is_leaf and not found:
            expect(self.compare(page, first, key) == 0)  # A key that is absent here may have been appended since.
        for slot in range(first, slots):
            if len(found) >= count:
                break
            if is_leaf:
                node = self.node_at(page, slot)
                expect(not are_numbered or self.key_number(page, node) == number_at(key, 0, 8) + len(found))
                found.append(self.value(page, node))
                continue
            if not found:
                self.prefetch_page(self.child_at(page, slot))
            if count > 1 and slot + 1 < slots:
                self.prefetch_page(self.child_at(page, slot + 1))
            self.collect(self.child_at(page, slot), key, count, are_numbered, found, depth - 1)
        return 0

    cdef inline uint64_t key_number(self, const uint8_t *page, uint64_t node):
        expect(self.field(page, node + KEY_BYTES_AT, 2) == 8)
        return big_endian(self.within(page, node + NODE_HEADER_BYTES, 8), 8)

    cdef bytes key(self, const uint8_t *page, uint64_t node):
        cdef uint64_t size = self.field(page, node + KEY_BYTES_AT, 2)
        return self.within(page, node + NODE_HEADER_BYTES, size)[:size]

    cdef bytes value(self, const uint8_t *page, uint64_t node):
        """Return a copy of a leaf node's value. `within` leaves one that spans several pages to LMDB."""
        cdef uint64_t size = self.field(page, node + VALUE_BYTES_AT, 4)
        cdef uint64_t flags = self.field(page, node + NODE_FLAGS_AT, 2)
        cdef uint64_t start = node + NODE_HEADER_BYTES + self.field(page, node + KEY_BYTES_AT, 2)
        if flags:
            expect(flags == OVERFLOW_NODE)
            page, start = self.page_at(self.field(page, start, 8)), PAGE_HEADER_BYTES
        return self.within(page, start, size)[:size]
