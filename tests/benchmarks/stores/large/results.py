"""The results of `large_store.py` as tables."""

from collections.abc import Callable, Mapping, Sequence
from statistics import median

from tables import Table, rounded

from stores.large.loads import Figures
from stores.large.subjects import Baseline, Compressed, Postgresql, Rewind

Rounds = Mapping[str, Mapping[str, Sequence[Figures]]]  # by the place of the data, then by the store's title

MAIN_FIGURES = {
    "commands: commands a second": "commands a second",
    "replay: events a second": "events a second in a replay",
    "disk space of a server: MB": "disk space",
    "start: seconds": "seconds to start",
}


def ratios(found: Rounds, other: str, show: Callable[[float], str] = rounded) -> Table:
    """Return the main figures of Rewind divided by another store's of the same round, as medians."""

    def ratio(stores: Mapping[str, Sequence[Figures]], title: str, name: str) -> str:
        pairs = zip(stores[title], stores[other], strict=True)
        return show(median(ours[name] / theirs[name] for ours, theirs in pairs))

    rows = [
        [label + suffix, *(ratio(stores, title, name) for stores in found.values())]
        for title, suffix in ((Rewind.title, ""), (Compressed.title, ", with compression"))
        if all(title in stores and other in stores for stores in found.values())
        for name, label in MAIN_FIGURES.items()
    ]
    return [[f"Rewind divided by {other}", *found], *rows]


def blocks_of(found: Rounds) -> dict[str, Table | str]:
    """Return the page's blocks for one kind of events, by the names of their markers. The baseline is in none."""
    columns = {
        f"{title}, {place}": rounds
        for place, stores in found.items()
        for title, rounds in stores.items()
        if title != Baseline.title
    }
    figures = [pair for rounds in columns.values() for each in rounds for pair in each.items()]
    names = dict.fromkeys(name for name, _ in figures if not name.endswith("elections"))
    elections = sum(value for name, value in figures if name not in names)  # A median would hide one.
    rows = [[name, *(rounded(median(each[name] for each in rounds)) for rounds in columns.values())] for name in names]
    return {
        "ratios": ratios(found, Postgresql.title),
        "figures": [["", *columns], *rows],
        "elections": f"Elections under load: {elections}." if elections else "No load caused an election.",
    }
