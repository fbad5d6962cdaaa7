"""Commands promise only what can happen, and name what a partition waits for."""

from dataclasses import replace
from random import Random

import pytest
from consensus.placed_cluster import PlacedCluster, node

from rewind_cluster.control_records import PlacementChange
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.planning.forecast import Forecast, remarks_on
from rewind_cluster.planning.obstacles import obstacles
from rewind_cluster.planning.operations import changes_for
from rewind_node.health.work import work_of

PACE = 50_000_000
SILENT_US = 6_000_000
NO_MAJORITY = (
    "no majority of the replicas is up, so nothing can be copied; start 1 of n4 and n5 with the old data directory, "
    "and do not delete that data"
)


@pytest.fixture
def cluster():
    """Return five nodes with partition 1 on n1 to n3, 2 on n2 to n4, and 3 on n3 to n5."""
    return PlacedCluster(*(node(f"n{number}") for number in range(1, 6)), partitions=3)


def silence(cluster, *names):
    cluster.silent = dict.fromkeys(names, SILENT_US)


def operate(cluster, verb, **arguments):
    """Apply an operation, and return the lines that it prints and its forecast for programs."""
    situation = replace(cluster.situation, copy_rate=PACE)
    changes = changes_for(verb, arguments, situation)
    forecast = Forecast(situation, changes)
    while forecast.advance():
        pass
    told = forecast.lines() + remarks_on(verb, arguments, changes, situation), forecast.result()
    cluster.write(*changes)
    return told


def work(cluster):
    while cluster.step():
        pass
    return work_of(replace(cluster.situation, copy_rate=PACE), lambda *_: 0).lines


@pytest.mark.parametrize("just_stopped", [False, True])
def test_a_removal_names_the_nodes_whose_data_is_needed_and_promises_nothing(cluster, just_stopped):
    if just_stopped:
        cluster.unconfirmed = {"n4", "n5"}
    else:
        silence(cluster, "n4", "n5")

    lines, result = operate(cluster, "node remove", node="n4,n5")

    assert lines == ["partition 2 goes to n1: 0 B", f"partition 3 waits: {NO_MAJORITY}"]
    assert [move["partition"] for move in result["moves"]] == [2]


def test_the_status_and_a_repeated_removal_say_why_a_partition_without_a_majority_waits(cluster):
    silence(cluster, "n4", "n5")
    operate(cluster, "node remove", node="n4,n5")

    lines = work(cluster)

    assert f"partition 3 waits: {NO_MAJORITY}" in lines
    assert "n5 leaves: 0 of 1 partitions moved, partition 3 at 0 %" in lines
    assert f"partition 3 waits: {NO_MAJORITY}" in operate(cluster, "node remove", node="n4,n5")[0]


def test_a_partition_without_a_majority_holds_up_no_other_copy(cluster):
    silence(cluster, "n4", "n5")
    operate(cluster, "node remove", node="n4,n5")

    work(cluster)

    assert set(cluster.map.placement(2).nodes) == {"n1", "n2", "n3"}


def test_a_moving_partition_whose_leader_reports_has_a_majority(cluster):
    cluster.write(PlacementChange(3, ("n1", "n3", "n4")))
    silence(cluster, "n4", "n5")
    cluster.complete = {(3, cluster.map.placement(3).replicas["n3"])}

    assert obstacles(cluster.situation)[3].startswith("no answer from n4")


def test_a_replica_that_has_lost_its_vote_is_no_part_of_a_majority(cluster):
    silence(cluster, "n5")
    cluster.lost = {(3, cluster.map.placement(3).replicas["n4"])}

    assert "start n5 with the old data directory" in operate(cluster, "node remove", node="n5")[0][-1]


@pytest.mark.parametrize(
    ("verb", "arguments"),
    [
        ("node replace", {"node": "n5", "successor": "n1"}),
        ("node remove", {"node": "n3", "replicas": "1"}),
        ("set", {"name": "replicas", "value": "1"}),
        ("set", {"name": "replicas", "value": "5"}),
    ],
)
def test_every_change_of_a_partition_without_a_majority_says_so(cluster, verb, arguments):
    silence(cluster, "n4", "n5")

    lines, result = operate(cluster, verb, **arguments)

    assert result["waits"]["3"] == NO_MAJORITY
    assert not any(line.startswith("each") or "about" in line for line in lines)


@pytest.mark.parametrize(
    ("verb", "arguments", "told"),
    [
        ("partition move", {"partition": "3", "source": "n4", "target": "n1"}, "no majority"),
        ("partition transfer", {"partition": "3", "node": "n3"}, "no majority"),
        ("partition transfer", {"partition": "2", "node": "n4"}, "n4 does not answer"),
        ("partition transfer", {"partition": "1", "node": "n2"}, "too little free disk space"),
        ("node drain", {"node": "n1"}, "too little free disk space"),
    ],
)
def test_a_command_for_one_partition_or_leader_is_refused_where_it_cannot_happen(cluster, verb, arguments, told):
    silence(cluster, "n4", "n5")

    with pytest.raises(InvalidArgumentError, match=told):
        changes_for(verb, arguments, replace(cluster.situation, full={"n2", "n3"}))


def test_a_move_says_that_it_waits_for_another_replica_that_is_down(cluster):
    silence(cluster, "n3")
    waits = "partition 1 waits: no answer from n3, which must take part; start it, or: rewind node remove n3"

    lines, _ = operate(cluster, "partition move", partition="1", source="n1", target="n4")

    assert lines == ["partition 1 goes to n4: 0 B", waits]
    assert waits in work(cluster)


def test_more_replicas_wait_for_a_node_that_cannot_take_them(cluster):
    operate(cluster, "node drain", node="n5")
    waits = "partitions 1-2 wait: too few nodes can take another replica: n5 is drained"

    lines, _ = operate(cluster, "set", name="replicas", value="5")
    cluster.run(Random(1))

    assert waits in lines
    assert work(cluster) == [waits]


def test_a_drain_warns_where_stopping_the_node_would_cost_a_majority(cluster):
    silence(cluster, "n4")

    lines, _ = operate(cluster, "node drain", node="n3")

    assert lines[-1] == "do not stop n3 yet: partitions 2-3 would have no majority"


@pytest.mark.parametrize("verb", ["balance", "node undrain"])
def test_balancing_forecasts_the_moves_of_pinned_replicas(verb):
    cluster = PlacedCluster(*(node(f"n{number}") for number in range(1, 5)), partitions=4)
    cluster.write(*(PlacementChange(partition, ("n1", "n2", "n3"), pinned=True) for partition in range(1, 5)))
    cluster.run(Random(1))
    operate(cluster, "node drain", node="n4")
    if verb == "balance":
        operate(cluster, "node undrain", node="n4")
        cluster.write(*(PlacementChange(partition, ("n1", "n2", "n3"), pinned=True) for partition in range(1, 5)))

    _, result = operate(cluster, verb, **({} if verb == "balance" else {"node": "n4"}))
    cluster.run(Random(1))

    assert len(result["moves"]) == cluster.replicas()["n4"] == 3


def test_balancing_says_that_it_does_not_end_without_a_node(cluster):
    silence(cluster, "n5")

    assert operate(cluster, "balance")[0][-1] == "balancing does not end until n5 can take part, or is removed"


def test_a_move_warns_where_it_gives_up_the_spread_over_zones():
    cluster = PlacedCluster(*(node(f"n{number}", zone=zone) for number, zone in enumerate("abca", 1)), partitions=1)

    lines, _ = operate(cluster, "partition move", partition="1", source="n2", target="n4")

    assert lines[-1] == "partition 1 will no longer survive the loss of one zone"


@pytest.mark.parametrize(
    ("name", "value"), [("key-age", "1m"), ("copy-share", "50%"), ("hold-level", "yes"), ("replace-after", "1h")]
)
def test_a_setting_that_places_nothing_says_nothing_of_data(cluster, name, value):
    assert operate(cluster, "set", name=name, value=value)[0] == [f"the setting {name} will be {value!r}"]


def test_a_shorter_wait_for_silent_nodes_forecasts_the_replacement_that_it_begins(cluster):
    silence(cluster, "n1")

    assert operate(cluster, "set", name="replace-after", value="5s")[0][0].startswith("partition 1 goes to")
