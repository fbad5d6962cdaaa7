"""What a cluster of many machines could do, computed from what an event costs on one: no measurement, a bound.

    python deploy/benchmarks/cluster_model.py --nodes 3,4 --cores 4 --partitions 16

A node is one loop in one thread, and beside it ZeroMQ's threads. Of every event in a partition, the node that leads
it pays a leader's cost, those that follow a follower's. So a node that holds `leads` + `follows` replicas of P
partitions, over which events are spread evenly, pays for each event of the whole cluster

    (leads x leader + follows x follower) / P

of its loop's time, and the busiest node bounds the cluster: at one second of loop a second; or, on a machine with few
cores, at as many seconds a second as it has cores for all of a node's threads.

A loop does not work while it waits for its disk: a turn of length t ends in a commit of length c, so 1 - c/t of the
time is left for events. Longer turns leave more and take longer to answer. An append waits for the rest of the leader's
turn, half of one on the average, for the rest of the follower's and its own there, and for the rest of the leader's
once more, and for a round trip to the leader and one on to a follower: 2.5 turns and 2 round trips. The leader's own
commit runs beside the follower's (`node/README.md`, "A turn").
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from math import ceil
from pathlib import Path
from statistics import median

import click
import msgspec

US = 1_000_000
TURNS_AN_APPEND = 2.5
ROUND_TRIPS_AN_APPEND = 2
ROUND_TRIP_MS = 0.2  # within a data centre, through two network cards and a switch
MEASURED_NODES = 3  # by `scaling.py`, each with a replica of every partition
USUAL_LOAD = 512  # appends under way, of the figures whose names tell no other number
GUIDE_SHAPES = ((3, 4), (3, 16), (3, 64), (4, 16), (6, 4), (6, 16), (12, 4), (12, 16), (12, 64))  # nodes, partitions
GUIDE_TABLE = re.compile(r"(?<=<!-- cluster_model\.py --into -->\n).*?(?=<!-- end -->)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Cost:
    """Microseconds of processor time for an event at one replica: of the node's loop, and of all its threads."""

    loop_us: float
    all_us: float

    def times(self, factor: float) -> "Cost":
        """Return the cost so many times."""
        return Cost(self.loop_us * factor, self.all_us * factor)

    def plus(self, other: "Cost") -> "Cost":
        """Return the sum of both."""
        return Cost(self.loop_us + other.loop_us, self.all_us + other.all_us)


@dataclass(frozen=True, slots=True)
class Costs:
    """What an event costs where it is led, at each follower, and at the client that appends it."""

    leader: Cost
    follower: Cost
    client_us: float

    def fitted(self, replicas: int, measured: Cost) -> "Costs":
        """Return costs in the same proportion that add up to what all replicas of an event were measured to cost.

        Leader and follower can be told apart where there is one partition; with more of them every node is both.
        """
        told_apart = self.leader.plus(self.follower.times(replicas - 1))
        loop, everything = measured.loop_us / told_apart.loop_us, measured.all_us / told_apart.all_us
        return Costs(
            Cost(self.leader.loop_us * loop, self.leader.all_us * everything),
            Cost(self.follower.loop_us * loop, self.follower.all_us * everything),
            self.client_us,
        )


@dataclass(frozen=True, slots=True)
class Shape:
    """A cluster: nodes of so many cores each, partitions, and how many replicas each has."""

    nodes: int
    cores: int
    partitions: int
    replicas: int = 3

    def __post_init__(self) -> None:
        if min(self.nodes, self.cores, self.partitions, self.replicas) < 1 or self.replicas > self.nodes:
            raise ValueError(f"{self} is no cluster: each at least 1, and a node holds one replica of a partition")

    @property
    def leads(self) -> int:
        """How many partitions the busiest node leads where they are spread as evenly as they can be."""
        return ceil(self.partitions / self.nodes)

    @property
    def follows(self) -> int:
        """How many partitions that node follows: replicas are spread evenly, too."""
        return ceil(self.partitions * self.replicas / self.nodes) - self.leads

    @property
    def data_in(self) -> float:
        """The share of all events that comes to the busiest node."""
        return (self.leads + self.follows) / self.partitions

    @property
    def data_out(self) -> float:
        """How often each event of the cluster leaves that node for followers, on the average."""
        return self.leads * (self.replicas - 1) / self.partitions


@dataclass(frozen=True, slots=True)
class Bound:
    """Events a second that no cluster of this kind exceeds.

    `ceiling`: of the processors alone. `events`: where loops wait for their disks for a share of their time.
    `is_loop`: the loop's thread is what bounds it, and more cores would not help. `client_cores`: what clients need,
    on machines of their own. `append_ms`: how long an append then takes.
    """

    ceiling: float
    events: float
    is_loop: bool
    client_cores: float
    append_ms: float


def bound(costs: Costs, shape: Shape, *, commit_ms: float, commit_share: float, round_trip_ms: float) -> Bound:
    """Return the bound. `commit_share`: for which share of a turn the loop waits for its commit, 0 to 1."""
    if not 0 < commit_share < 1:
        raise ValueError(f"a share of {commit_share} of a turn leaves nothing for the rest, or for the commit")
    node = costs.leader.times(shape.leads).plus(costs.follower.times(shape.follows)).times(1 / shape.partitions)
    by_loop = US / node.loop_us
    by_cores = shape.cores * US / node.all_us
    ceiling = min(by_loop, by_cores)
    events = min(by_loop * (1 - commit_share), by_cores)  # while a loop waits, a core is free for other threads
    turn_ms = commit_ms / commit_share
    return Bound(
        ceiling=ceiling,
        events=events,
        is_loop=by_loop * (1 - commit_share) <= by_cores,
        client_cores=events * costs.client_us / US,
        append_ms=TURNS_AN_APPEND * turn_ms + ROUND_TRIPS_AN_APPEND * round_trip_ms,
    )


@dataclass(frozen=True, slots=True)
class Measured:
    """What `scaling.py` has found: the figures of each round, by number of partitions."""

    rounds: Mapping[int, Sequence[Mapping[str, float]]]

    @property
    def loads(self) -> list[int]:
        """The numbers of appends under way that were measured with."""
        named = re.findall(r"(\d+) under way", " ".join(self.rounds[1][0]))
        return sorted({USUAL_LOAD, *map(int, named)})

    def figure(self, name: str, held: int, load: int = USUAL_LOAD) -> float:
        """Return a figure of nodes that hold so many replicas: a median, or on the line between the nearest two."""
        if held > max(self.rounds):
            raise ValueError(
                f"a node would hold {held} replicas, and no more than {max(self.rounds)} were measured: take more "
                "nodes or fewer partitions, or measure more with scaling.py --partitions"
            )
        name = name if load == USUAL_LOAD else f"{name}, {load} under way"
        below, above = max(n for n in self.rounds if n <= held), min(n for n in self.rounds if n >= held)
        low, high = (median(each[name] for each in self.rounds[number]) for number in (below, above))
        return low if below == above else low + (high - low) * (held - below) / (above - below)

    @property
    def costs(self) -> Costs:
        """What an event costs with one partition, where leader and follower can be told apart."""
        leader, follower = (
            Cost(self.figure(f"{role}'s loop, µs/event", 1), self.figure(f"{role}, µs/event", 1))
            for role in ("leader", "follower")
        )
        return Costs(leader, follower, self.figure("clients, µs/event", 1))

    def bound(self, shape: Shape, load: int = USUAL_LOAD) -> Bound:
        """Return the bound of a cluster, by the measured nodes that held as many replicas as its busiest one."""
        loops, nodes, clients, commit_ms, share = (
            self.figure(name, shape.leads + shape.follows, load)
            for name in (
                "loops, µs/event",
                "nodes, µs/event",
                "clients, µs/event",
                "commit, ms",
                "commit, share of time",
            )
        )
        costs = replace(self.costs.fitted(MEASURED_NODES, Cost(loops, nodes)), client_us=clients)
        return bound(costs, shape, commit_ms=commit_ms, commit_share=share, round_trip_ms=ROUND_TRIP_MS)


def table(measured: Measured, shapes: Sequence[Shape]) -> str:
    """Return the bounds of clusters, as text that is Markdown as well."""
    rows = [["nodes", "partitions", *(f"{_rough(load / MEASURED_NODES)} under way" for load in measured.loads)]]
    for shape in shapes:
        events = (_rough(measured.bound(shape, load).events) for load in measured.loads)
        rows.append([str(shape.nodes), str(shape.partitions), *events])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, [":".rjust(width, "-") for width in widths])
    return (
        "Events a second at most, by the appends under way for each node. Computed,\n"
        f"not measured, for a machine a node (cores: {shapes[0].cores}, replicas: {shapes[0].replicas}):\n\n"
    ) + "".join(f"| {' | '.join(map(str.rjust, row, widths))} |\n" for row in rows)


def _rough(number: float) -> str:
    """Return a number with two digits that count: a model knows no more."""
    return f"{float(f'{number:.2g}'):,.0f}"


def _numbers(context: click.Context, parameter: click.Parameter, value: str | None) -> list[int]:
    words = [] if value is None else value.split(",")
    return [click.IntRange(1, 1024)(word, parameter, context) for word in words]


@click.command()
@click.option("--nodes", callback=_numbers, metavar="N,…", help="How many, on a machine each.  [default: 3]")
@click.option("--partitions", callback=_numbers, metavar="N,…", help="How many.  [default: 16]")
@click.option("--cores", type=click.IntRange(1, 1024), default=4, show_default=True, help="Of each machine.")
@click.option("--replicas", type=click.Choice([1, 3, 5, 7]), default=3, show_default=True, help="Of each partition.")
@click.option(
    "--figures",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    default=Path(__file__).with_name("SCALING.json"),
    help="What scaling.py has measured.  [default: SCALING.json here]",
)
@click.option(
    "--into",
    type=click.Path(exists=True, dir_okay=False, writable=True, path_type=Path),
    help="Replace the table in this page, deploy/README.md.",
)
def main(nodes: list[int], partitions: list[int], cores: int, replicas: int, figures: Path, into: Path | None) -> None:
    """Compute how many events a second clusters take at most: some common ones, or those that are asked for."""
    asked = list(product(nodes or [3], partitions or [16]) if nodes or partitions else GUIDE_SHAPES)
    if min(asked)[0] < replicas:
        raise click.UsageError(f"{replicas} replicas need {replicas} nodes: give more --nodes or fewer --replicas")
    try:
        measured = Measured(msgspec.json.decode(figures.read_text("utf-8-sig"), type=dict[int, list[dict[str, float]]]))
        text = table(measured, [Shape(count, cores, parts, replicas) for count, parts in asked])
    except (msgspec.DecodeError, UnicodeError, LookupError, ZeroDivisionError) as error:
        raise click.UsageError(f"{figures} is not the JSON that scaling.py writes: {error!r}") from None
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if into is None:
        click.echo(text, nl=False)
        return
    page, found = GUIDE_TABLE.subn(f"\n{text}\n", into.read_text("utf-8"))
    if not found:
        raise click.UsageError(
            f"{into} has no lines <!-- cluster_model.py --into --> and <!-- end --> to write between"
        )
    into.write_text(page, encoding="utf-8")


if __name__ == "__main__":
    main()
