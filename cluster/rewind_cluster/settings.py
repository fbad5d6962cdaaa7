"""Cluster settings: their names, valid values and defaults.

Partition 0 stores each as the text that the operator typed, so that a later version can accept more values.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from rewind_cluster.clock import CLOCK_AHEAD_MAX_US
from rewind_cluster.errors import InvalidArgumentError

REPLICAS_MAX = 7  # Seven replicas survive three simultaneous failures, and each further one slows every append.
SPREAD_MAX = 8  # Labels in `spread`: more levels than any data centre has.
LABEL_MAX = 64  # Characters of a label's name in `spread`.
UNITS_US = {"s": 1_000_000, "m": 60_000_000, "h": 3_600_000_000, "d": 86_400_000_000}
DURATION = re.compile(r"([1-9][0-9]{0,5})([smhd])\Z")


@dataclass(frozen=True, slots=True)
class Settings:
    """The values of the cluster settings.

    - `replicas`: the replication factor, an odd number.
    - `replace_after_us`: how long a node may be unresponsive before its replicas are placed elsewhere, None for never.
    - `spread`: the labels of failure domains, outermost first.
    - `copy_share`: the percent of a node's time that copying and deleting replicas may take while it serves clients.
    - `hold_level`: the feature level does not increase.
    - `balance`: a rebalance is in progress. It starts when a node joins, leaves or changes its labels, and the
      controller ends it when no move would help.
    - `clock_lead_us`: how far event timestamps may be ahead of a node's clock before that needs attention.
    """

    replicas: int = 3
    replace_after_us: int | None = 30 * UNITS_US["m"]
    spread: tuple[str, ...] = ("zone", "rack", "host")
    copy_share: int = 20
    hold_level: bool = False
    balance: bool = False
    key_age_us: int | None = None  # Users' keys that are older than this are reported as a health problem.
    # The default exceeds what a client's wrong clock can cause.
    clock_lead_us: int | None = CLOCK_AHEAD_MAX_US + 5_000_000
    backup_max_age_us: int | None = None  # an older backup, or none, needs attention
    defrag_every_us: int | None = 7 * UNITS_US["d"]  # A node rewrites its database file at most this often.

    def change(self, name: str, value: str) -> "Settings":
        """Return these settings with one changed, or raise `InvalidArgumentError`."""
        if name not in _FIELDS:
            raise InvalidArgumentError(f"there is no setting {name!r}; there are {', '.join(_FIELDS)}")
        field, read = _FIELDS[name]
        return replace(self, **{field: read(name, value)})

    def texts(self) -> dict[str, str]:
        """Return the settings that operators can change, formatted as they would type them."""
        return {
            "replicas": str(self.replicas),
            "replace-after": _duration_text(self.replace_after_us),
            "spread": ",".join(self.spread),
            "copy-share": f"{self.copy_share}%",
            "hold-level": "yes" if self.hold_level else "no",
            "key-age": _duration_text(self.key_age_us),
            "clock-lead": _duration_text(self.clock_lead_us),
            "backup-max-age": _duration_text(self.backup_max_age_us),
            "defrag-every": _duration_text(self.defrag_every_us),
        }


def _odd_number(name: str, value: str) -> int:
    number = _number(name, value, REPLICAS_MAX)
    if number % 2 == 0:
        raise InvalidArgumentError(f"{name} is {number}, but an even number survives no more failures than one less")
    return number


def _percent(name: str, value: str) -> int:
    return _number(name, value.removesuffix("%").rstrip(), 100)


def _number(name: str, value: str, maximum: int) -> int:
    if not (value.isascii() and value.isdigit() and len(value) <= len(str(maximum)) and 1 <= int(value) <= maximum):
        raise InvalidArgumentError(f"{name} is {value!r}, not a number from 1 to {maximum}")
    return int(value)


def _duration_us(name: str, value: str) -> int | None:
    if value == "never":
        return None
    found = DURATION.match(value)
    if not found:
        raise InvalidArgumentError(f"{name} is {value!r}, neither a time such as 30m nor never")
    return int(found[1]) * UNITS_US[found[2]]


def _duration_text(duration_us: int | None) -> str:
    if duration_us is None:
        return "never"
    unit, unit_us = next((unit, us) for unit, us in reversed(UNITS_US.items()) if duration_us % us == 0)
    return f"{duration_us // unit_us}{unit}"


def _labels(name: str, value: str) -> tuple[str, ...]:
    labels = tuple(label.strip() for label in value.split(",")) if value else ()
    if (
        len(labels) > SPREAD_MAX
        or len(set(labels)) != len(labels)
        or not all(0 < len(each) <= LABEL_MAX for each in labels)
    ):
        raise InvalidArgumentError(f"{name} is {value!r}, not at most {SPREAD_MAX} labels such as zone,rack")
    return labels


def _yes_or_no(name: str, value: str) -> bool:
    if value not in ("yes", "no"):
        raise InvalidArgumentError(f"{name} is {value!r}, neither yes nor no")
    return value == "yes"


_FIELDS: dict[str, tuple[str, Callable[[str, str], Any]]] = {
    "replicas": ("replicas", _odd_number),
    "replace-after": ("replace_after_us", _duration_us),
    "spread": ("spread", _labels),
    "copy-share": ("copy_share", _percent),
    "hold-level": ("hold_level", _yes_or_no),
    "key-age": ("key_age_us", _duration_us),
    "clock-lead": ("clock_lead_us", _duration_us),
    "backup-max-age": ("backup_max_age_us", _duration_us),
    "defrag-every": ("defrag_every_us", _duration_us),
    "balance": ("balance", _yes_or_no),
}
