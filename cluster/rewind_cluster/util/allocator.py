"""The C allocator's handling of large messages."""

from functools import cache

BLOCK_BYTES = 8 * 1024 * 1024


@cache
def reuse_large_buffers() -> None:
    """Let glibc reuse the memory of large messages, instead of getting new pages from the kernel for each.

    Once it has freed a large block, it keeps up to twice that much for reuse; see `M_MMAP_THRESHOLD` in mallopt(3).
    The block is never touched, and a program's own settings of the allocator stay in force.
    """
    bytes(BLOCK_BYTES)
