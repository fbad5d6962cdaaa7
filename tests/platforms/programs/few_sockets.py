"""`python few_sockets.py LIMIT ARGUMENT…`: `rewind`, with a `select` that takes only so many sockets.

The limit is 512 in python.org's build for Windows, but 2,048 in conda-forge's.
"""

import select
import sys

from rewind.cli import main

LIMIT = int(sys.argv.pop(1))


def limited(readers, writers, *rest, real=select.select):
    if max(len(readers), len(writers)) > LIMIT:
        raise ValueError("too many file descriptors in select()")
    return real(readers, writers, *rest)


select.select = limited
main()
