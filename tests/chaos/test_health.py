"""The harness's own judgement of whether a cluster could lose a node, and of nodes that claim so."""

from types import SimpleNamespace
from typing import Any

import pytest
from chaos import health
from chaos.health import DELAY_S, Answer, HealthWatch, Voter, weaknesses, zone_weaknesses

NAMES = ("n1", "n2", "n3", "n4", "n5")


@pytest.mark.parametrize(
    ("count", "down", "cut", "reasons"),
    [
        (3, (), (), []),
        (3, ("n2",), (), ["n2 is down"]),
        (3, (), ("n1", "n3"), ["n1 and n3 are not connected both ways"]),
        (2, (), (), ["there are only 2 voters"]),
        (5, ("n2",), ("n1", "n3"), []),
        (5, ("n2", "n4"), (), ["n2 is down", "n4 is down"]),
    ],
)
def test_a_partition_is_weak_if_some_node_s_loss_leaves_no_connected_majority(
    count: int, down: tuple[str, ...], cut: tuple[str, ...], reasons: list[str]
) -> None:
    voters = [Voter(name, "is down" if name in down else "") for name in NAMES[:count]]

    assert weaknesses(voters, lambda *pair: set(pair) != set(cut)) == reasons


@pytest.mark.parametrize(
    ("of_voters", "of_nodes", "is_weak"),
    [("aab", "aabc", True), ("abc", "aabc", False), ("aab", "aabb", False), ("aaabc", "aaabbc", True)],
)
def test_a_zone_with_a_majority_is_a_weakness_where_the_nodes_allow_better(
    of_voters: str, of_nodes: str, is_weak: bool
) -> None:
    assert bool(zone_weaknesses([Voter("n", zone=zone) for zone in of_voters], of_nodes)) is is_weak


def status_of(name: str, applied: int) -> dict[str, Any]:
    replicas = [{"node_id": each, "voter": True, "applied": applied} for each in NAMES[:3]]
    partition = {"partition": 1, "leader_id": "n1", "term": 1, "replicas": replicas}
    return {"node_id": name, "ready": True, "partitions": [partition]}


@pytest.mark.parametrize(
    ("third", "applied", "well_since_s", "found"),
    [
        ({}, 9, 1.0, ""),
        ({"running": False}, 9, 1.0, "n3 does not run"),
        ({"running": False}, 9, 5.0, ""),
        ({"running": False}, 9, None, ""),
        ({"emptied_s": 99.0}, 9, 1.0, "the former n3 has lost its disk"),
        ({}, 2, 1.0, "n3 lacks entry 9"),
    ],
)
def test_all_is_well_is_found_false_once_claim_and_weakness_have_both_outlasted_the_delay(
    monkeypatch: pytest.MonkeyPatch, third: dict[str, Any], applied: int, well_since_s: float | None, found: str
) -> None:
    sound = {"zone": "", "running": True, "stopped": 0, "emptied_s": 0.0, "excuses": ()}
    nodes = {name: SimpleNamespace(name=name, **sound | (third if name == "n3" else {})) for name in NAMES[:3]}
    cluster = SimpleNamespace(nodes=nodes.values(), alive=nodes.values(), node=nodes.get)
    world: Any = SimpleNamespace(cluster=cluster, network=None)
    watch = HealthWatch(world)

    for now_s in (1.0, DELAY_S + 2):
        monkeypatch.setattr(health, "time", SimpleNamespace(monotonic=lambda now_s=now_s: now_s))
        watch._answers = {
            "n1": Answer(status_of("n1", 9), now_s, well_since_s),
            "n2": Answer(status_of("n2", 9), now_s, None),
            "n3": Answer(status_of("n3", applied), now_s, None),
        }
        watch.judge()

    assert [text.partition("in partition 1 ")[2] for text in watch.findings] == [found] * bool(found)
