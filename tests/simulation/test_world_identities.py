"""Copies of disks and hosts that move: what the faults do, and that clusters keep their promises among them."""

from typing import Any

import pytest
from simulator.campaign import run_seed
from simulator.faults.identities import FIRST_SEED, IDENTITY_KINDS
from simulator.faults.kinds import apply, heal_all
from simulator.flavours import draw_plan
from simulator.plan import Fault

SEEDS = range(FIRST_SEED, FIRST_SEED + 12)  # one of each flavour


def strike(world: Any, kind: str, *nodes: int, for_us: int = 500_000, choice: int = 1) -> None:
    """Let a fault happen now."""
    apply(world, Fault(world.now_us, kind, nodes, for_us, choice))


def map_is_right(world: Any) -> bool:
    """Return whether every host's map says where all hosts are."""
    right = {host.node_id: host.address for host in world.hosts}
    nodes = [host.node for host in world.hosts]
    return all(node and {each.id: each.address for each in node.state.map.nodes.values()} == right for node in nodes)


def test_a_copy_of_a_disk_starts_beside_its_original_and_ends(founded: Any) -> None:
    founded.wait(4_000_000)

    strike(founded, "copy", 1)
    founded.wait(400_000)

    (twin,) = founded.twins
    assert twin.node_id == founded.hosts[1].node_id
    assert not twin.up
    assert founded.told("exit", twin.name, "DataDirectoryInUseError")
    assert founded.hosts[1].starts == 1


def test_no_copy_starts_while_its_original_is_away(founded: Any) -> None:
    founded.wait(4_000_000)
    strike(founded, "crash", 1)

    strike(founded, "copy", 1)

    assert not founded.twins
    assert founded.told("left-out", "copy")


@pytest.mark.parametrize("choice", range(4))
def test_a_host_that_has_moved_serves_where_it_is_and_what_it_left_behind_ends(founded: Any, choice: int) -> None:
    founded.append("a")

    strike(founded, "move", 1, choice=choice)
    founded.until(lambda: map_is_right(founded))
    founded.wait(7_000_000)

    assert founded.hosts[1].address == "n2-at-1:7070"
    assert not any(twin.up and twin.node.peer_protocol.clone_detector.member_us for twin in founded.twins)
    assert founded.append("a").result.version == 2


def test_most_hosts_may_move_at_once_but_one_seed_stays(founded: Any) -> None:
    strike(founded, "move-most", 2, 0, 1)

    founded.until(lambda: map_is_right(founded))

    assert [host.moves for host in founded.hosts] == [1, 0, 1]
    assert founded.append("a").result.version == 1


def test_healing_removes_clones_permanently(founded: Any) -> None:
    founded.wait(4_000_000)
    strike(founded, "copy", 1, for_us=9_000_000)

    heal_all(founded)
    starts = founded.twins[0].starts
    founded.wait(5_000_000)

    assert founded.twins[0].starts == starts


def test_only_later_seeds_have_faults_of_identity() -> None:
    before = {fault.kind for seed in range(FIRST_SEED - 40, FIRST_SEED) for fault in draw_plan(seed).faults}
    beyond = {fault.kind for seed in range(FIRST_SEED, FIRST_SEED + 40) for fault in draw_plan(seed).faults}

    assert not before & set(IDENTITY_KINDS)
    assert beyond >= set(IDENTITY_KINDS)


@pytest.mark.parametrize("seed", SEEDS)
def test_every_promise_is_kept_among_copies_and_moves(seed: int) -> None:
    result = run_seed(seed)

    assert not result.violations, f"tell its story with: python tests/support/simulate.py --seed {seed}"
