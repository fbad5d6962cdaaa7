"""Markers: the results of verifications, kept as empty files in a chain's folder.

A *chain* is a full backup with its increments. It is *complete* once the full backup has finished.
`verified-TIME` says that a complete chain was intact, and `damaged-TIME` that it was not. `TIME` is the verifying
machine's clock in microseconds. Since that clock may be wrong, markers are never ordered by it: a damaged marker stays
valid until a successful verification deletes it.

`seen-TIME` says when a run has first seen a chain whose timestamps are ahead of the clock. Its age counts from then.
"""

import re

from rewind_cluster.backups.chains import Chain

VERIFIED, DAMAGED, SEEN = "verified", "damaged", "seen"
VALID_FOR_US = 86_400 * 1_000_000
CLOCK_SKEW_MAX_US = 300 * 1_000_000  # Two clocks that differ by less are both considered right.

_MARKER = re.compile(rf".*/({VERIFIED}|{DAMAGED}|{SEEN})-(\d{{1,20}})", re.ASCII)


def marker_path(chain: Chain, result: str, wall_us: int) -> str:
    """Return the path of a new marker."""
    return f"{chain.folder}{result}-{wall_us}"


def is_marker(path: str) -> bool:
    """Return whether a path is that of a marker."""
    return bool(_MARKER.fullmatch(path))


def marker_paths(chain: Chain, *kinds: str) -> list[str]:
    """Return the paths of a chain's markers, by default of all kinds."""
    found = (_MARKER.fullmatch(file.path) for file in chain.others)
    return [marker[0] for marker in found if marker and (not kinds or marker[1] in kinds)]


def is_ahead(chain: Chain, now_us: int) -> bool:
    """Return whether a chain's first recovery point lies in the future."""
    return (chain.first_point_us or 0) > now_us + CLOCK_SKEW_MAX_US


def completed_us(chain: Chain, now_us: int) -> int:
    """Return the time from which a chain's age counts, or 0 if it is not complete."""
    seen_us = _times_us(chain, SEEN) if is_ahead(chain, now_us) else ()
    return max(seen_us, default=chain.first_point_us or 0)


def is_marked_damaged(chain: Chain) -> bool:
    """Return whether a verification or a run has found damage in a chain."""
    return bool(_times_us(chain, DAMAGED))


def is_known_damaged(chain: Chain) -> bool:
    """Return whether a listing shows that a chain lacks a file, has an empty one, or has failed a verification."""
    return bool(chain.holes) or 0 in chain.sizes.values() or is_marked_damaged(chain)


def is_recently_verified(chain: Chain, wall_us: int) -> bool:
    """Return whether a chain passed a verification within the last day. A marker from the future does not count."""
    return any(-CLOCK_SKEW_MAX_US <= wall_us - time_us <= VALID_FOR_US for time_us in _times_us(chain, VERIFIED))


def _times_us(chain: Chain, result: str) -> list[int]:
    found = (_MARKER.fullmatch(file.path) for file in chain.others)
    return [int(marker[2]) for marker in found if marker and marker[1] == result]
