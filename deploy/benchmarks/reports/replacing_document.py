"""What was found when nodes were replaced and others joined, as a document."""

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from maintenance.replacing import Replaced, Sizes
from maintenance.spreading import Commits, Spread
from own_cluster import MEGABYTE, NODES
from stores.rewind_servers import RewindServers

from reports.documents import markdown_table, points, prose, this_machine
from rewind.bench.report import shown
from rewind_cluster.settings import Settings

GIGABYTE = 1000 * MEGABYTE
GOAL_S = 15  # for each gigabyte while nobody appends, and twice that beside appends
GOAL_MS = 10  # without appends, or under a joint membership
FELT = (
    "seconds",
    "appends a second",
    "slowest second",
    "append p50, ms",
    "append p99, ms",
    "append max, ms",
    "failed or not begun in time",
)


@dataclass(frozen=True, slots=True)
class Found:
    """Everything. `spread_rate`: appends a second while nodes were drained, and while others joined.

    `drains_ms`: times without appends at the hand-overs of nodes that were drained. `large`: a node of another
    cluster, replaced while nobody appended.
    """

    sizes: Sizes
    spread_rate: float
    partitions: int
    machine: str
    idle: Replaced
    beside: Replaced
    drains_ms: Sequence[float]
    spread: Spread
    large: tuple[Sizes, Replaced] | None = None


def write(found: Found, path: Path) -> None:
    """Write the document."""
    path.write_text("\n".join(_lines(found)) + "\n", encoding="utf-8")


def _lines(found: Found) -> list[str]:
    gigabytes, rate = found.sizes.held_bytes / GIGABYTE, found.sizes.rate
    command = f"python deploy/benchmarks/replace.py --gigabytes {gigabytes:g} --rate {rate:g}"
    large = []
    if found.large is not None:
        sizes, replaced = found.large
        command += f" --large {sizes.held_bytes / GIGABYTE:g}"
        large = [_replaced(f"nobody appends, with {sizes.held_bytes / GIGABYTE:g} GB", replaced, sizes)]
    return [
        "# When nodes are replaced, and others join",
        "",
        *prose(
            f"Measured on {datetime.now(UTC):%Y-%m-%d} by `{command}`, see [README.md](README.md): one run with "
            f"default options, {found.partitions} partitions and events of {found.sizes.event_bytes} bytes. All nodes "
            "and clients share one machine."
        ),
        "",
        *points(RewindServers().versions(), this_machine(), f"before: {found.machine}"),
        "",
        f"## A node with {gigabytes:g} GB of events that has lost its disk",
        "",
        *prose(
            f"One of {NODES} nodes is killed with `kill -9`, its directory is deleted, and it is started again under "
            "its name. From the kill on it takes so long until each partition has all its replicas again. The first "
            "seconds pass until the cluster is sure that the old node is silent; then it copies:"
        ),
        "",
        *markdown_table(
            ("meanwhile", "seconds", "until it copies", "then MB of events a second"),
            [
                _replaced("nobody appends", found.idle, found.sizes),
                _replaced(f"{rate:,.0f} appends a second", found.beside, found.sizes),
                *large,
            ],
        ),
        "",
        *prose("What these appends felt, each timed from when it was meant to begin:"),
        "",
        *_felt(found.beside),
        "",
        *_spread(found.spread, found.spread_rate),
        *_pauses(found),
        *_commits(found.spread.commits),
        "",
        "## Goals",
        "",
        *markdown_table(
            ("", "at most", "measured", "goal"),
            [
                [name, shown(goal), shown(value), "met" if value <= goal else "missed"]
                for name, goal, value in _goals(found)
            ],
        ),
        "",
        "What stands in the way of these goals:",
        "",
        *points(
            f"**Replacing** begins with {found.idle.waited_s:.1f} s in which the new node starts and the cluster makes "
            "sure that the old one is silent. That weighs where there is little to copy.",
            "**Hand-overs and changes of voters** take several commits, one after the other. The times above also hold "
            'the usual wait between two answers, which the row "at any moment" shows.',
            f"**Commits after the deletion** share the machine among {2 * NODES} nodes, those before among {NODES}. "
            "So one machine cannot show whether they are as before. The deleted data is that of the moves above, and "
            "`--after` says for how long commits are watched.",
            f"**Beside appends** a copy gets {Settings().copy_share} % of the time of its sender and of its receiver: "
            "`rewind settings copy-share` trades what appends feel for how long it takes. Here all nodes also share "
            "their processors and one disk, so what one spends on a copy the others feel, too.",
        ),
    ]


def _goals(found: Found) -> Iterator[tuple[str, float, float]]:
    """Yield what has a goal and was measured: its name, the most that it should be, and what it was."""
    for sizes, replaced in filter(None, [(found.sizes, found.idle), found.large]):
        gigabytes = sizes.held_bytes / GIGABYTE
        yield f"replacing {gigabytes:g} GB, s", GOAL_S * gigabytes, replaced.seconds
    gigabytes = found.sizes.held_bytes / GIGABYTE
    yield f"replacing {gigabytes:g} GB beside appends, s", 2 * GOAL_S * gigabytes, found.beside.seconds
    before, during, p99 = found.beside.phases["before"], found.beside.phases["while it was replaced"], "append p99, ms"
    if p99 in before and p99 in during:
        yield "append p99 meanwhile, ms: twice that before", 2 * before[p99], during[p99]
    if "slowest second" in during:
        yield "missing in the slowest second, %", 10, max(0, 100 - 100 * during["slowest second"] / found.sizes.rate)
    spread = found.spread
    for name, times_ms in (
        ("no append at a hand-over", [*found.drains_ms, *spread.hand_overs_ms]),
        ("no append at a change of voters", spread.votes_ms),
        ("old and new voters were both needed", spread.joint_ms),
    ):
        if times_ms:
            yield f"{name}, median, ms", GOAL_MS, statistics.median(times_ms)
    yield "moves: the least possible", spread.least_moves, spread.moves
    yield "commit p99 after the deletion, ms: as before", spread.commits[0].p99_ms, spread.commits[-1].p99_ms


def _replaced(name: str, replaced: Replaced, sizes: Sizes) -> list[str]:
    pace = sizes.held_bytes / MEGABYTE / (replaced.seconds - replaced.waited_s)
    return [name, f"{replaced.seconds:.1f}", f"{replaced.waited_s:.1f}", shown(pace)]


def _felt(replaced: Replaced) -> list[str]:
    rows = [
        [name, *(shown(phase[name]) if name in phase else "-" for phase in replaced.phases.values())] for name in FELT
    ]
    return markdown_table(("", *replaced.phases), rows)


def _spread(spread: Spread, rate: float) -> list[str]:
    return [
        f"## From {NODES} nodes to {2 * NODES}",
        "",
        *prose(
            f"{NODES} more nodes are started beside {rate:,.0f} appends a second. After {spread.seconds:.1f} s each "
            f"node has its share of the replicas. {spread.moves} replicas have moved; the least possible is "
            f"{spread.least_moves}."
        ),
        "",
    ]


def _pauses(found: Found) -> list[str]:
    spread = found.spread
    return [
        "## Hand-overs and changes of voters",
        "",
        *prose(
            f"The longest time without an acknowledged append in a partition, beside {found.spread_rate:,.0f} appends "
            "a second to all of them: around any moment for comparison, around each hand-over of its lead, and around "
            "each change of its voters as replicas moved. During such a change it needs a majority of its old "
            "voters and one of its new ones:"
        ),
        "",
        *markdown_table(
            ("", "times", "median, ms", "longest, ms"),
            [
                _times("no append, at any moment", spread.quiet_ms),
                _times("no append, at a hand-over by `rewind node drain`", found.drains_ms),
                _times("no append, at a hand-over as replicas and leads move", spread.hand_overs_ms),
                _times("no append, at a change of voters", spread.votes_ms),
                _times("old and new voters were both needed", spread.joint_ms),
            ],
        ),
        "",
    ]


def _commits(commits: Sequence[Commits]) -> list[str]:
    return [
        "## Commits after data was deleted",
        "",
        *prose(
            "Half a minute after a replica has moved, its old node deletes its data. Commits are those of the first "
            f"{NODES} nodes, and their quantiles are read from Prometheus's buckets, each twice as wide as the one "
            "below:"
        ),
        "",
        *markdown_table(
            ("", "commits", "p50, ms", "p99, ms", "append p99, ms"),
            [
                [
                    each.name,
                    f"{each.count:,}",
                    shown(each.p50_ms),
                    shown(each.p99_ms),
                    "-" if each.append_p99_ms is None else shown(each.append_p99_ms),
                ]
                for each in commits
            ],
        ),
    ]


def _times(name: str, times_ms: Sequence[float]) -> list[str]:
    if not times_ms:
        return [name, "0", "-", "-"]
    return [name, str(len(times_ms)), shown(statistics.median(times_ms)), shown(max(times_ms))]
