"""Measures what distance adds to appends, reads and subscriptions, the traffic between regions, and `lead=no`.

    sudo python tests/benchmarks/regions.py [--output tests/benchmarks/RESULTS.md]

Three nodes run in network namespaces, with round trips of 10, 35 and 70 ms. The application is beside n1, and the other
two have the label. In the first minute each node still leads one partition, which gives the times by leader. Then n1
gets all leaderships, is killed, and is started again. It takes under three minutes.
"""

import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import click
from programs import exit_on_error, say
from tables import OUTPUT, Table, conditions, publish, rounded

import rewind
from rewind.bench.fleet import BenchError

sys.path.append(str(Path(__file__).parents[1] / "support"))

from chaos.distance import distances
from chaos.named import named_cluster
from real_nodes.named_site import REGIONS_MS, Site, append_to_all, streams
from waiting import until

CALLS = 21
IDLE_S = 5
SINGLE_EVENTS, PIPELINED_EVENTS = 200, 5000
LEADERS_S = 120
EVENT_DATA = bytes(range(256))
ROUND_TRIPS = {"n1": "0 + 10", "n2": "10 + 10", "n3": "35 + 35"}  # to the leader, and on to its nearest follower


def event() -> rewind.NewEvent:
    """Return an event of 256 bytes."""
    return rewind.NewEvent("Happened", EVENT_DATA)


def seconds_of(work: Callable[[], object]) -> float:
    """Return how long some work takes."""
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s


def median_ms(call: Callable[[], object]) -> str:
    """Return the median time of a call."""
    return rounded(1000 * statistics.median(seconds_of(call) for _ in range(CALLS)))


def times_of(store: rewind.Store, stream: str) -> list[str]:
    """Return the times of an append, of a read, and from an append's start until a subscriber has its event."""
    times = [median_ms(lambda: store.append(stream, event())), median_ms(lambda: list(store.read(stream, limit=1)))]
    for ordered in False, True:
        with store.subscribe(after=rewind.NOW, ordered=ordered) as events:
            times.append(median_ms(lambda: (store.submit(stream, event()), next(events))))
        store.append(stream, event())  # The next subscription must not get an event that is still in flight.
    return times


def latencies(site: Site) -> Table:
    """Return the times by leader."""
    leaders = site.leaders(site.nodes[0])
    with site.connect() as store:
        rows = [[name, ROUND_TRIPS[name], *times_of(store, streams(store)[each])] for each, name in leaders.items()]
    if site.leaders(site.nodes[0]) != leaders or set(leaders.values()) != ROUND_TRIPS.keys():
        raise BenchError("the leaders have moved during the measurement: run it on an idle machine")
    return [["leader", "round trips", "append", "read", "subscription", "ordered subscription"], *sorted(rows)]


def traffic(site: Site, total_bytes: Callable[[], int]) -> Table:
    """Return the IP bytes between the regions, in both directions. Those of events are beyond the idle rate."""

    def bytes_of(work: Callable[[], object], idle_rate: float = 0) -> float:
        before = total_bytes()
        return -idle_rate * seconds_of(work) + total_bytes() - before

    idle_rate = bytes_of(lambda: time.sleep(IDLE_S)) / IDLE_S
    with site.connect() as store:
        append_to_all(store)
        single = bytes_of(lambda: [store.append("single", event()) for _ in range(SINGLE_EVENTS)], idle_rate)
        appends = (store.submit("pipelined", event()) for _ in range(PIPELINED_EVENTS))
        pipelined = bytes_of(lambda: [each.result() for each in list(appends)], idle_rate)
    return [
        ["load", "between the regions"],
        ["an idle cluster with 3 partitions", f"{rounded(idle_rate / 1000)} kB a second"],
        ["an event of 256 bytes, appended alone", f"{rounded(single / SINGLE_EVENTS)} bytes"],
        ["the same in a pipeline", f"{rounded(pipelined / PIPELINED_EVENTS)} bytes"],
    ]


def wait_for_leaders(site: Site, since_s: float) -> str:
    """Return when n1 has all leaderships, in seconds since a time."""
    until(lambda: set(site.leaders(site.nodes[1]).values()) == {"n1"}, "n1 leads", limit_s=LEADERS_S, poll_s=0.5)
    return f"{rounded(time.monotonic() - since_s)} s"


@click.command(help=__doc__)
@OUTPUT
def main(output: Path | None) -> None:
    """Run the cluster, and publish the tables."""
    with (
        exit_on_error("regions"),
        tempfile.TemporaryDirectory() as directory,
        named_cluster(Path(directory)) as cluster,
        distances(cluster.network, REGIONS_MS) as total_bytes,
    ):
        site, began_s = Site(cluster), time.monotonic()
        near, *distant = site.nodes
        for node in distant:
            node.flags = "--label", "lead=no"
        site.serve()
        say("measuring the times by leader")
        times = latencies(site)
        say("waiting for the leaderships to move")
        gathered = wait_for_leaders(site, began_s)
        site.wait_well()
        between = traffic(site, total_bytes)
        with site.connect() as store:
            append_to_all(store)
            site.kill(near)
            stall_s = seconds_of(lambda: append_to_all(store))
        say("waiting for the leaderships to return")
        site.start(near)
        label = [
            ["after", "until", "time"],
            ["the cluster starts", "n1 leads all partitions", gathered],
            ["n1 is killed", "all partitions have accepted an append", f"{rounded(stall_s)} s"],
            ["n1 starts again", "n1 leads all partitions", wait_for_leaders(site, time.monotonic())],
        ]
    publish("regions", {"times": times, "label": label, "traffic": between, "conditions": conditions()}, None, output)


if __name__ == "__main__":
    main()
