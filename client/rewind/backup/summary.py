"""The summary of a chain (a full backup with its increments), for `rewind backup list`.

It needs no key, and usually reads the header of only one file.
"""

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from rewind.backup.markers import is_known_damaged
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.errors import DamagedFileError, NewerFormatError, ReadsRefusedError
from rewind_cluster.backups.layout import Header
from rewind_cluster.backups.names import FileName
from rewind_cluster.backups.reader import read_header
from rewind_cluster.backups.repository import Repository

HEADERS_MAX = 8  # An archived chain has thousands of files, and each attempt is a request.


class Summary(NamedTuple):
    """A row of the list.

    `header`: that of the file with the newest recovery point, or else of another file; None if none could be read.
    `ok`: no damage is known. Only a verification proves that there is none.
    `error`: that of the first header which could not be read.
    """

    chain: Chain
    header: Header | None
    ok: bool
    error: DamagedFileError | NewerFormatError | ReadsRefusedError | None = None


def summarize(repository: Repository, chain: Chain) -> Summary:
    """Return a chain's summary. Raises `RepositoryError`, because a failing service says nothing about the chain."""
    first_error = None
    for name in islice(_candidates(chain), HEADERS_MAX):
        try:
            header = read_header(repository, name, chain.sizes[name])
        except (DamagedFileError, NewerFormatError) as error:
            first_error = first_error or error
        else:
            has_its_sizes = header.sizes_checksum in (None, chain.sizes_checksum(chain.parent(name)))
            ok = has_its_sizes and not first_error and not is_known_damaged(chain)
            return Summary(chain, header, ok, first_error)
    return Summary(chain, None, ok=False, error=first_error)


def _candidates(chain: Chain) -> Iterator[FileName]:
    """Yield the files whose header may be read, best first: those with the newest recovery point, then all others."""
    if chain.until_us:
        yield from chain.points_covering(chain.until_us)
    yield from sorted(chain.sizes, reverse=True)
