"""The summary of a chain (a full backup with its increments), for `rewind backup list`.

It needs no key, and usually reads the header of only one file.
"""

from collections.abc import Iterator
from typing import NamedTuple

from rewind.backup.markers import is_known_damaged
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.errors import DamagedFileError
from rewind_cluster.backups.layout import Header
from rewind_cluster.backups.names import FileName
from rewind_cluster.backups.reader import read_header
from rewind_cluster.backups.repository import Repository


class Summary(NamedTuple):
    """A row of the list.

    `header`: that of the file with the newest recovery point, or else of another file; None if all are damaged.
    `ok`: no damage is known. Only a verification proves that there is none.
    """

    chain: Chain
    header: Header | None
    ok: bool


def summarize(repository: Repository, chain: Chain) -> Summary:
    """Return a chain's summary."""
    ok = not is_known_damaged(chain)
    for name in _candidates(chain):
        try:
            return Summary(chain, read_header(repository, name, chain.sizes[name]), ok)
        except DamagedFileError:
            ok = False
    return Summary(chain, None, ok=False)


def _candidates(chain: Chain) -> Iterator[FileName]:
    """Yield the files whose header may be read, best first: those with the newest recovery point, then all others."""
    if chain.until_us:
        yield from chain.points_covering(chain.until_us)
    yield from sorted(chain.sizes, reverse=True)
