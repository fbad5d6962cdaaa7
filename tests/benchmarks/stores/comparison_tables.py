"""The results of `compare.py` as tables and a chart."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from tables import Table, cell, rounded
from workloads import (
    APP_COMMAND,
    BATCHES,
    COMMAND,
    CONNECTIONS,
    DCB_COMMAND,
    DEEP_BATCHES,
    FAILOVER,
    FALLS_BEHIND,
    FEW_COMMANDS,
    FEW_CONNECTIONS,
    FIVE_GROUPS,
    FOLLOWED_COMMAND,
    LEADER_COMMAND,
    LONG_COMMAND,
    ONE,
    RATES,
    READ,
    READ_BATCHED,
    SHARED_COMMAND,
    SINGLES,
    SUBSCRIBED,
    Figures,
    Workload,
)

from stores.system import Facts

OURS = "rewind"
OUR_STORES = (OURS, "baseline")
PRINTED_ONLY = ("ratios", "cpu")  # The manual leaves these tables to its raw figures.
CLOSEST = ("nats-always", "postgresql", "postgresql-encrypted")  # Their acknowledgements mean what Rewind's do.
ENCRYPTED = {"postgresql-encrypted": "rewind-encrypted"}  # These stores are compared with that Rewind.
OUR_WORKLOADS = (APP_COMMAND, FOLLOWED_COMMAND, SUBSCRIBED, FIVE_GROUPS, FAILOVER)  # No other store runs these.
OUR_COLOUR, OTHER_COLOUR = "#c8553d", "#9aa5b1"
LABEL_ROOM = 1.4  # times the longest bar, for the figure behind it
P50, P99 = "append p50, ms", "append p99, ms"


@dataclass(frozen=True, slots=True)
class Measure:
    """A row of the results: one figure of a workload."""

    title: str
    workload: Workload
    figure: str


THROUGHPUT = (
    Measure("commands a second, 32 connections", COMMAND, "commands a second"),
    Measure("single appends a second, 32 connections", CONNECTIONS, "appends a second"),
    Measure("pipelined appends a second, 512 in flight", SINGLES, "appends a second"),
    Measure("events a second in appends of 100, 32 in flight", BATCHES, "append events a second"),
    Measure("events a second in appends of 100, 512 in flight", DEEP_BATCHES, "append events a second"),
    Measure("events read a second, appended one at a time", READ, "read events a second"),
    Measure("events read a second, appended in batches", READ_BATCHED, "read events a second"),
    Measure(
        'commands a second, 32 connections, Rewind with `consistency="leader"`', LEADER_COMMAND, "commands a second"
    ),
    Measure("single appends a second, 8 connections", FEW_CONNECTIONS, "appends a second"),
    Measure("commands a second, 8 connections", FEW_COMMANDS, "commands a second"),
    Measure("commands a second on 500 events", LONG_COMMAND, "commands a second"),
    Measure("commands a second beside a subscription and a group", FOLLOWED_COMMAND, "commands a second"),
    Measure("commands a second, 16 in flight in one process", SHARED_COMMAND, "commands a second"),
    Measure("commands a second through `rewind.app`, 16 in flight, warm cache", APP_COMMAND, "commands a second"),
    Measure("the same by two tags and a condition (DCB)", DCB_COMMAND, "commands a second"),
)
WITH_READERS = (
    Measure("at 1,000 a second beside a subscription, median ms", SUBSCRIBED, P50),
    Measure("delivery to that subscription, median ms", SUBSCRIBED, "delivery p50, ms"),
    Measure("at 200 a second beside five groups, median ms", FIVE_GROUPS, P50),
    Measure("at 200 a second beside five groups, p99 ms", FIVE_GROUPS, P99),
    Measure("delivery to those groups, median ms", FIVE_GROUPS, "delivery p50, ms"),
)
MEDIANS = (
    Measure("one append at a time, median ms", ONE, P50),
    *(Measure(f"at {each.rate:,} appends a second, median ms", each, P50) for each in RATES),
)
TAILS = (
    Measure("one append at a time, p99 ms", ONE, P99),
    *(Measure(f"at {each.rate:,} appends a second, p99 ms", each, P99) for each in RATES),
)
FAILOVERS = (Measure("slowest append when a leader is killed, ms", FAILOVER, "append max, ms"),)
COSTS = tuple(
    Measure(f"CPU µs of the {who}, {title}", workload, f"processor time of {who}, µs/event")
    for title, workload in (
        ("a command", COMMAND),
        ('a command with `consistency="leader"`', LEADER_COMMAND),
        ("a command of 16 in flight", SHARED_COMMAND),
        ("a command through `rewind.app`", APP_COMMAND),
        ("a DCB command", DCB_COMMAND),
        ("a pipelined append", SINGLES),
        ("an event in appends of 100", BATCHES),
    )
    for who in ("servers", "clients")
)
# The columns of the manual's table. The other tables leave these figures out, so that each stands once.
SUMMARY = (*THROUGHPUT[:3], THROUGHPUT[5])
MAIN = (*THROUGHPUT[:4], THROUGHPUT[5], MEDIANS[0], MEDIANS[2])  # These get ratios to the closest stores.
DRAWN = (*THROUGHPUT[:3], THROUGHPUT[5], MEDIANS[1], MEDIANS[3])


@dataclass(frozen=True, slots=True)
class Results:
    """All that was measured, by store. `left_out`: the stores that were not, with the reason."""

    facts: Mapping[str, Facts]
    versions: Mapping[str, str]
    rounds: Mapping[str, Sequence[Figures]]
    left_out: Mapping[str, str]

    def without(self, *stores: str) -> Results:
        """Return the results of all other stores."""
        facts = {store: each for store, each in self.facts.items() if store not in stores}
        return replace(self, facts=facts, rounds={store: each for store, each in self.rounds.items() if store in facts})

    def values(self, store: str, measure: Measure) -> list[float | None]:
        """Return a store's figure of each round; None where the workload did not run."""
        return [each.get(measure.workload.name, {}).get(measure.figure) for each in self.rounds[store]]

    def falls_behind(self, store: str, workload: Workload) -> bool:
        """Return whether a store failed to keep a rate, or a lower one, in most rounds."""
        rounds = self.rounds[store]
        behind = sum(each.get(workload.name, {FALLS_BEHIND: 1}).get(FALLS_BEHIND, 0) for each in rounds)
        return workload in RATES and behind > len(rounds) / 2


def tables_of(results: Results) -> dict[str, Table]:
    """Return the tables, by the names of their markers."""

    def shared(*measures: Measure) -> list[Measure]:
        return [each for each in measures if each.workload not in OUR_WORKLOADS]

    own = [each for each in (*THROUGHPUT, *WITH_READERS, *FAILOVERS) if each.workload in OUR_WORKLOADS]
    closest = results.without(*results.facts.keys() - {OURS, *CLOSEST, *ENCRYPTED.values()})
    compared = (*THROUGHPUT, *MEDIANS, *WITH_READERS, *FAILOVERS)
    return {
        "summary": _summary(results),
        "closest": _ratios(closest, MAIN, lambda ratios: rounded(median(ratios))),
        "throughput": _figures(results, [each for each in shared(*THROUGHPUT) if each not in SUMMARY]),
        "latency": _figures(results, (*MEDIANS, *TAILS)),
        "ratios": _ratios(results, compared if "baseline" in results.rounds else shared(*compared), cell),
        "cpu": _figures(results, COSTS),
        "own": _figures(results.without(*results.facts.keys() - OUR_STORES), own),
        "stores": [
            ["", "version", "how it ran", "acknowledged means", "not promised"],
            *(
                [
                    facts.title,
                    results.left_out.get(store) or results.versions[store],
                    facts.settings,
                    facts.promises,
                    facts.not_promised,
                ]
                for store, facts in results.facts.items()
            ),
        ],
    }


def beside_rewind(results: Results) -> Table:
    """Return all figures and ratios in one table, for a run with few stores."""
    measures = (*THROUGHPUT, *MEDIANS, *TAILS)
    head, *rows = _figures(results, measures)
    (_, *others), *ratios = _ratios(results, measures, cell)
    by_title = {title: cells for title, *cells in ratios}
    return [
        [*head, *(f"ratio to {each}" for each in others)],
        *([*row, *by_title.get(row[0], ["-"] * len(others))] for row in rows),
    ]


def _measured(results: Results, measures: Sequence[Measure]) -> list[Measure]:
    return [measure for measure in measures if any(value is not None for value in results.values(OURS, measure))]


def _summary(results: Results) -> Table:
    """Return the main medians, with a row for each store."""

    def text(store: str, measure: Measure) -> str:
        values = [value for value in results.values(store, measure) if value is not None]
        return rounded(median(values)) if values else "-"

    measures = _measured(results, SUMMARY)
    rows = [
        [facts.title, facts.promises.partition(";")[0], *(text(store, each) for each in measures)]
        for store, facts in results.facts.items()
        if store in results.rounds
    ]
    return [["", "an acknowledged event is", *(each.title for each in measures)], *rows]


def _figures(results: Results, measures: Sequence[Measure]) -> Table:
    def text(store: str, measure: Measure) -> str:
        if results.falls_behind(store, measure.workload):
            return FALLS_BEHIND
        return cell(value for value in results.values(store, measure) if value is not None)

    rows = [[each.title, *(text(store, each) for store in results.rounds)] for each in _measured(results, measures)]
    return [["", *(results.facts[store].title for store in results.rounds)], *rows]


def _ratios(results: Results, measures: Sequence[Measure], show: Callable[[list[float]], str]) -> Table:
    def text(store: str, measure: Measure) -> str:
        own = ENCRYPTED.get(store, OURS)
        if any(results.falls_behind(each, measure.workload) for each in (own, store)):
            return "-"
        pairs = zip(results.values(own, measure), results.values(store, measure), strict=True)
        ratios = [ours / theirs for ours, theirs in pairs if ours and theirs]
        return show(ratios) if ratios else "-"

    others = [store for store in results.rounds if store != OURS and ENCRYPTED.get(store, OURS) in results.rounds]
    rows = [[each.title, *(text(store, each) for store in others)] for each in _measured(results, measures)]
    compared = [row for row in rows if set(row[1:]) - {"-"}]
    titles = [results.facts[store].title + (" on both sides" if store in ENCRYPTED else "") for store in others]
    return [["Rewind divided by", *titles], *compared]


def draw(results: Results, path: Path) -> None:
    """Draw the main medians as bars."""
    from matplotlib.figure import Figure  # slow to import, and most runs draw nothing

    figure = Figure(figsize=(12.0, 8.0), layout="constrained")
    for place, measure in enumerate(_measured(results, DRAWN), 1):
        medians = {
            store: median(values)
            for store in results.rounds
            if (values := [value for value in results.values(store, measure) if value])
            and not results.falls_behind(store, measure.workload)
        }
        axes = figure.add_subplot(3, 2, place)
        colours = [OUR_COLOUR if store in (OURS, *ENCRYPTED.values()) else OTHER_COLOUR for store in medians]
        bars = axes.barh([results.facts[store].title for store in medians], list(medians.values()), color=colours)
        axes.bar_label(bars, [rounded(value) for value in medians.values()], padding=4, fontsize="small")
        axes.invert_yaxis()
        axes.set_xlim(right=LABEL_ROOM * max(medians.values(), default=1))
        axes.set_xticks([])
        axes.set_title(f"{measure.title}\n({'more' if measure in THROUGHPUT else 'less'} is better)", fontsize="medium")
    figure.savefig(path)
