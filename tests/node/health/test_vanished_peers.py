"""`/readyz?peers`: the survivors report a node that has vanished, but not one that has shut down."""

import pytest

from rewind_node.admin.process import snapshot
from rewind_node.health import readiness
from rewind_node.health.readiness import reasons_not_ready, vanished_peers
from rewind_node.health.status import status
from rewind_node.loop import Stopping

WINDOW_MS = 9000  # in place of the minute, to simulate less


@pytest.fixture
def well(make_cluster, monkeypatch):
    monkeypatch.setattr(readiness, "VANISHED_US", WINDOW_MS * 1000)
    cluster = make_cluster(3, partitions=1).start()
    cluster.until(lambda: all(status(host.state)["well"] for host in cluster.hosts))
    return cluster


def follower(cluster):
    return next(host for host in cluster.hosts if host.core.leads == 0)


def vanished(cluster):
    return [vanished_peers(host.state) for host in cluster.hosts if host.node and not host.paused]


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["crash", "freeze"])
def test_all_survivors_report_a_vanished_node_for_a_limited_time_and_stay_ready(well, failure):
    lost = follower(well)
    assert vanished(well) == [[], [], []]

    if failure == "crash":
        lost.crash()
    else:
        lost.paused = True
    well.turns(WINDOW_MS - 2000)

    line = f"node {lost.name} has vanished without shutting down: stop no other node now"
    for host in set(well.hosts) - {lost}:
        assert (snapshot(host.state)["vanished"], reasons_not_ready(host.state)) == ([line], [])
    well.turns(2001)
    assert vanished(well) == [[], []]


@pytest.mark.slow
def test_a_vanished_node_that_returns_is_no_longer_reported(well):
    lost = follower(well)
    lost.crash()
    well.until(lambda: all(vanished(well)), 100)

    lost.start()

    well.until(lambda: not any(vanished(well)), 2000)


@pytest.mark.slow
def test_a_node_that_keeps_crashing_before_it_is_ready_does_not_extend_the_time(well):
    lost = follower(well)
    lost.full = True  # so it is never ready again

    for _ in range(WINDOW_MS // 2000 + 1):
        lost.crash()
        lost.start()
        well.turns(2000)
    lost.crash()
    well.turns(10)

    assert vanished(well) == [[], []]


@pytest.mark.parametrize("leads", [False, True])
def test_a_node_that_shuts_down_is_not_reported(well, leads):
    leaving = well.await_leader(1) if leads else follower(well)
    well.align(100_000, 10_000)  # its next maintenance, which reports too, comes too late
    stopping = Stopping(requested=True)

    while not stopping.is_over(leaving.core, well.now_us):
        well.turns(1)
    leaving.crash()
    well.turns(10)

    assert vanished(well) == [[], []]
