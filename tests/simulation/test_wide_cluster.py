"""Wide clusters, judged by counts: the largest one that the manual advises, and the work that must not grow with it."""

import gc
import io
import sys
from collections import Counter, defaultdict
from uuid import UUID

import pytest
import state_checks
from histories.logs import log_of_store
from long_runs import long_only
from node_cores.wide_world import ZONES, WideWorld
from rich.console import Console
from simulator import wide_runs
from simulator.profiles import draw_plan

from rewind.cli.partitions import _cells
from rewind.cli.status import render
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_node.health.status import status

NODES, PARTITIONS = 48, 192
APPEND_INTERVAL_US = 20_000
STREAMS = 100
TURN_US = 3000  # Slow turns take many messages at once, which makes the simulation a third faster.


@pytest.fixture
def unchecked(monkeypatch):
    """Leave out the checks after each turn and the collection of garbage, which would double the time."""
    monkeypatch.setattr(state_checks, "ENABLED", False)
    gc.disable()
    yield
    gc.enable()


def calls_of(action, *arguments):
    """Return how many Python functions an action calls."""
    calls, earlier = Counter(), sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: calls.update([event]))
    try:
        action(*arguments)
    finally:
        sys.setprofile(earlier)
    return calls["call"]


def stored_events(host, partition):
    """Return the stream, version, position and ID of each event in a replica's log."""
    log = log_of_store(host.node.state.store, partition, host.name)
    appends = (append for entry in log.entries for append in entry.appends)
    return [(each.stream, each.first_version, each.first_position, *each.ids) for each in appends]


def check_replicas(world, appends):
    """Assert that all appends were acknowledged, and that each replica has exactly those of its partition."""
    acknowledged = defaultdict(list)
    for call, (stream, event_id) in appends.items():
        assert call.error is None
        acknowledged[call.result.partition].append((stream, call.result.version, call.result.position, event_id))
    copies = [(host, partition) for host in world.hosts for partition in host.node.state.replicas if partition]
    assert len(copies) == 3 * PARTITIONS
    for host, partition in copies:
        assert stored_events(host, partition) == sorted(acknowledged[partition], key=lambda event: event[2])


@pytest.mark.slow
@pytest.mark.usefixtures("unchecked")
def test_48_nodes_with_192_partitions_form_lose_a_zone_get_it_back_and_restart_under_load():
    world, appends, is_loaded = WideWorld(NODES, partitions=PARTITIONS), {}, True
    for host in world.hosts:
        host.load_us = TURN_US

    def append_steadily():
        if is_loaded:
            stream = f"s-{len(appends) % STREAMS}"
            call = world.begin(stream)
            appends[call] = stream, UUID(int=world.events).hex
            world.at(world.now_us + APPEND_INTERVAL_US, append_steadily)

    def leaderships(*hosts):
        return sum(leader in hosts for leader in world.leaders().values())

    def elections():
        return world.logged.pop("campaigning", 0)

    world.bootstrap().await_ready(*world.hosts)
    assert elections() == PARTITIONS + 1
    assert {len(host.node.state.replicas) for host in world.hosts} == {1 + 3 * PARTITIONS // NODES}
    append_steadily()

    zone = world.hosts[::ZONES]
    lost = leaderships(*zone)
    for host in zone:
        host.crash(notice=False)
    world.until(world.serves)
    assert lost <= elections() <= 2 * lost  # A vote may split.
    output = io.StringIO()
    document = status(world.hosts[1].node.state)
    Console(file=output, width=10_000).print(render(document, plain=True))
    assert "48 nodes" in _cells(document["partitions"][0], {})
    assert max(len(line) for line in output.getvalue().splitlines() if line.startswith(" ")) <= 120

    for host in zone:
        host.start()
    world.await_ready(*world.hosts)
    assert elections() == 0

    for host in [*world.hosts[:ZONES], *long_only(*world.hosts[ZONES:])]:
        led, starts = leaderships(host), host.starts
        host.stop(0)
        world.until(lambda host=host, starts=starts: host.starts > starts)
        world.await_ready(host)
        assert elections() == led

    is_loaded = False
    world.finish(*appends)
    world.until(lambda: status(world.hosts[0].node.state)["well"], poll_us=200_000)
    assert len(appends) > STREAMS
    check_replicas(world, appends)


@pytest.mark.slow
@pytest.mark.usefixtures("unchecked")
def test_a_status_is_linear_in_the_partitions_and_a_client_s_map_costs_no_calls_for_each():
    def calls(partitions):
        node = WideWorld(1, replication_factor=1, partitions=partitions).bootstrap().hosts[0].node
        return calls_of(status, node.state), calls_of(node.client_protocol.map_message, 1)

    (few_status, few_map), (many_status, many_map) = calls(32), calls(256)

    assert many_status <= 8 * few_status
    assert many_map == few_map


def test_a_node_that_restarts_parses_the_bootstrap_record_once_and_not_in_every_hello(monkeypatch):
    world, parsed, unpack = WideWorld(6).bootstrap(), [], BootstrapRecord.unpack
    monkeypatch.setattr(BootstrapRecord, "unpack", lambda packed: parsed.append(packed) or unpack(packed))

    world.hosts[0].crash()
    world.hosts[0].start()
    world.await_ready(world.hosts[0])

    assert len(parsed) == 1


def test_wide_runs_have_ten_to_twenty_nodes():
    shapes = [draw_plan(seed).shape for seed in wide_runs.SEEDS[:10]]

    assert all(10 <= shape.nodes + shape.late_nodes <= 20 for shape in shapes)
