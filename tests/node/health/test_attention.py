"""The verdict on a status: all is well only if every condition of health is known to hold."""

import pytest

from rewind_node.health.attention import attention

NAMES = ("n1", "n2", "n3")


def node(name, **more):
    addresses = {"address": f"{name}:7070", "peer_address": f"{name}:7071"}
    well = {"state": "up", "duty": "active", "former": False, "reasons": [], "warnings": [], "unheard": []}
    return {"name": name, "id": name, "clock_ahead_ms": 0, "replicas": 1, "keeps_data": False} | addresses | well | more


def nodes(**last):
    return [node("n1"), node("n2"), node("n3", **last)]


def partition(number, last=None, **more):
    in_sync = {"role": "follower", "voter": True, "in_sync": True, "match": 20_000}
    replicas = [{"node": name, "node_id": name} | in_sync for name in NAMES]
    replicas[-1] |= last or {}
    return {"partition": number, "leader": "n1", "commit": 20_000, "in_sync": True, "replicas": replicas} | more


def test_all_is_well_where_every_condition_holds():
    assert attention(nodes(), [partition(0), partition(1)], 3) == []


@pytest.mark.parametrize(
    ("last_node", "row", "line"),
    [
        ({}, partition(3, leader=None, in_sync=False), "partition 3 has no leader: it accepts no appends"),
        ({}, partition(3, in_sync=False), "partition 3: no leader has confirmed yet that all voters are in sync"),
        ({}, partition(3, {"role": "quarantined"}), "partition 3: the replica on n3 is quarantined"),
        (
            {},
            partition(3, {"in_sync": False, "match": 19_900}, in_sync=False),
            "n3 is not in sync in partition 3, up to 100 entries behind",
        ),
        ({}, partition(3, {"in_sync": False, "match": None}, in_sync=False), "n3 is not in sync in partition 3"),
        ({}, partition(3, {"node_id": "stranger"}), "partition 3: no leader has confirmed"),
        ({}, partition(3, {"voter": False}), "each event has 2 copies, not 3: the others are being made"),
        ({}, partition(0, {"voter": False}), "partition 0 has 2 of 3 voters"),
        ({"state": "down"}, partition(3), "node n3 at n3:7070 is down"),
        ({"state": "unresponsive"}, partition(3), "node n3 at n3:7070 is unresponsive: it accepts connections"),
        ({"unheard": ["n2"]}, partition(3), "n3 cannot reach n2: check the network"),
        ({"reasons": ["its disk is full"]}, partition(3), "node n3: its disk is full"),
        ({"warnings": ["its key file is gone"]}, partition(3), "node n3: its key file is gone"),
        ({"clock_ahead_ms": 86_400_120}, partition(3), "the clock of node n3 is 86,400.1 s ahead of the others'"),
        ({"duty": "drained", "duty_s": 3 * 3600 + 5}, partition(3), "n3 is drained since 3 h: rewind node undrain n3"),
    ],
)
def test_each_condition_that_fails_or_is_unknown_has_one_line(last_node, row, line):
    (found,) = attention(nodes(**last_node), [row], 3)

    assert found.startswith(line)


def test_a_partition_without_a_leader_comes_first():
    rows = [partition(1, {"role": "quarantined"}), partition(2, leader=None)]

    lines = attention(nodes(state="down"), rows, 3)

    assert [line.split()[:2] for line in lines] == [["partition", "2"], ["partition", "1:"], ["node", "n3"]]


def test_a_dead_node_that_leaves_matters_until_its_replicas_and_its_vote_are_replaced():
    former = node("n3", id="old", state="down", duty="leaving", former=True, replicas=2)
    voting = partition(0, {"node_id": "old"})

    assert attention([*nodes(), former], [], 3) == ["the former n3 leaves and is down: 2 replicas to replace"]
    assert attention([*nodes(), former | {"replicas": 0}], [voting], 3) == [
        "the former n3 leaves and is down: its vote in partition 0 to replace"
    ]
    assert attention([*nodes(unheard=["old"]), former | {"replicas": 0}], [partition(0)], 3) == []


def test_two_nodes_are_not_well_unless_one_replica_is_what_was_asked_for():
    single = partition(1)
    del single["replicas"][1:]

    (line,) = attention(nodes()[:2], [single], 3)

    assert "start a third node" in line
    assert attention(nodes()[:2], [single], 1) == []
    assert attention(nodes()[:1], [single], 3) == []
