"""Copies of disks and hosts that move: what the faults do, and that clusters keep their promises among them."""

from typing import Any

import pytest
from long_runs import scaled
from simulator.campaign import run_seed
from simulator.faults.identities import FIRST_SEED, IDENTITY_KINDS
from simulator.faults.kinds import apply, heal_all
from simulator.plan import Fault
from simulator.profiles import draw_plan

SEEDS = range(FIRST_SEED, FIRST_SEED + 3 * scaled(1), 3)  # `tox -e sim-long` runs thousands


def strike(world: Any, kind: str, *nodes: int, for_us: int = 500_000, choice: int = 1) -> None:
    """Let a fault happen now."""
    apply(world, Fault(world.now_us, kind, nodes, for_us, choice))


def map_is_right(world: Any) -> bool:
    """Return whether every host's map says where all hosts are."""
    right = {host.node_id: host.address for host in world.hosts}
    nodes = [host.node for host in world.hosts]
    return all(node and {each.id: each.address for each in node.state.map.nodes.values()} == right for node in nodes)


def test_a_copy_of_a_disk_starts_beside_its_original_and_ends(bootstrapped: Any) -> None:
    bootstrapped.wait(4_000_000)

    strike(bootstrapped, "copy", 1)
    bootstrapped.wait(400_000)

    (clone,) = bootstrapped.clones
    assert clone.node_id == bootstrapped.hosts[1].node_id
    assert not clone.up
    assert bootstrapped.traced("exit", clone.name, "DataDirectoryInUseError")
    assert bootstrapped.hosts[1].starts == 1


@pytest.mark.parametrize("fault", ["crash", "cut-off"])
def test_no_copy_starts_while_its_original_is_away(bootstrapped: Any, fault: str) -> None:
    bootstrapped.wait(4_000_000)
    strike(bootstrapped, fault, 1)

    strike(bootstrapped, "copy", 1)

    assert not bootstrapped.clones
    assert bootstrapped.traced("left-out", "copy")


@pytest.mark.parametrize("choice", range(4))
def test_a_host_that_has_moved_serves_where_it_is_and_what_it_left_behind_ends(bootstrapped: Any, choice: int) -> None:
    bootstrapped.append("a")

    strike(bootstrapped, "move", 1, choice=choice)
    bootstrapped.until(lambda: map_is_right(bootstrapped))
    bootstrapped.wait(7_000_000)

    assert bootstrapped.hosts[1].address == "n2-at-1:7070"
    assert not any(clone.up and clone.node.handshake._clones.member_us for clone in bootstrapped.clones)
    assert bootstrapped.append("a").result.version == 2


def test_most_hosts_may_move_at_once_but_one_seed_stays(bootstrapped: Any) -> None:
    strike(bootstrapped, "move-most", 2, 0, 1)

    bootstrapped.until(lambda: map_is_right(bootstrapped))

    assert [host.moves for host in bootstrapped.hosts] == [1, 0, 1]
    assert bootstrapped.append("a").result.version == 1


def test_healing_removes_clones_permanently(bootstrapped: Any) -> None:
    bootstrapped.wait(4_000_000)
    strike(bootstrapped, "copy", 1, for_us=9_000_000)

    heal_all(bootstrapped)
    starts = bootstrapped.clones[0].starts
    bootstrapped.wait(5_000_000)

    assert bootstrapped.clones[0].starts == starts


def test_only_later_seeds_have_faults_of_identity() -> None:
    before = {fault.kind for seed in range(FIRST_SEED - 40, FIRST_SEED) for fault in draw_plan(seed).faults}
    beyond = {fault.kind for seed in range(FIRST_SEED, FIRST_SEED + 40) for fault in draw_plan(seed).faults}

    assert not before & set(IDENTITY_KINDS)
    assert beyond >= set(IDENTITY_KINDS)


@pytest.mark.parametrize("seed", SEEDS)
def test_every_promise_is_kept_among_copies_and_moves(seed: int) -> None:
    result = run_seed(seed)

    assert not result.violations, f"replay it with: python tests/support/simulate.py --seed {seed}"
