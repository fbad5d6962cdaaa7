"""A store belongs to the process that has connected it: its thread and its sockets do not survive a fork.

Callers compare `os.getpid()` at each call. A cached ID would be wrong under servers that fork in C, such as uWSGI,
because Python's at-fork hooks do not run there.
"""

from rewind.errors import Closed


def belongs_to(owner: int) -> Closed:
    """Return the error of a store that belongs to another process."""
    return Closed(f"this store belongs to process {owner}, which forked this one; connect again after a fork")
