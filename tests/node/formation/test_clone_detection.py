"""Clones of a data directory that run beside the original: one of the two exits, and nothing is lost."""

import pytest
from msgspec import structs
from node_cores.operator import becomes_well, give_up_data
from node_cores.reverts import WITNESSED_MS, copied, write

from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.peer_messages import PEER_CODEC, PeerHello
from rewind_node.formation.clone_detection import CLEAR_AGE_GAP_US, SOLE_MEMBER_DELAY_US, clear_clone_mark, is_older
from rewind_node.network.peers import Incarnation
from rewind_node.state.write_counts import accept_as_current
from rewind_node.storage.base.errors import DataDirectoryInUseError
from rewind_node.storage.log.store import NodeStore


def clone_of(cluster, host, name="clone"):
    """Return a machine, not yet started, with a copy of another's data directory."""
    clone = cluster.add_host(name)
    clone.node_id = host.node_id
    clone.engine = copied(host.engine)
    return clone


def ends(cluster, host, turns=3000):
    """Let time pass until a host's node exits as a clone; return its message."""
    with pytest.raises(DataDirectoryInUseError) as ended:
        cluster.turns(turns)
    host.crash()
    return str(ended.value)


def all_reach(cluster, node_id):
    """Return whether each other node is connected to a node, and has let it in."""
    others = [host for host in cluster.hosts if host.node is not None and host.node_id != node_id]
    return all(host.state.peers.is_up(node_id) and node_id in host.state.peers.routes.values() for host in others)


@pytest.mark.parametrize("hosts", [1, 2, 3, 5])
def test_a_clone_beside_its_original_exits_and_names_both(make_cluster, named, hosts):
    cluster = make_cluster(hosts).start()
    original = cluster.hosts[-1]
    cluster.turns(SOLE_MEMBER_DELAY_US // 1000 + 1500)
    clone = clone_of(cluster, original)

    clone.start()
    reported = ends(cluster, clone)
    cluster.turns(2000)

    assert clone.peer_address in reported
    assert original.peer_address in reported
    assert 'see "A copy of a node has run" in the runbook' in reported
    assert hosts == 1 or all_reach(cluster, original.node_id)
    assert cluster.client().append("order-1", named("a"), 0)[0] == Code.OK


def test_a_clone_that_has_exited_never_replaces_its_original(cluster):
    original = cluster.hosts[1]
    cluster.turns(3000)
    clone = clone_of(cluster, original)
    clone.start()
    reported = ends(cluster, clone)

    original.crash()

    with pytest.raises(DataDirectoryInUseError) as ended:
        clone.start()
    assert str(ended.value).startswith(reported)


def test_an_original_that_returns_beside_its_clone_exits(cluster):
    original = cluster.hosts[1]
    cluster.turns(3000)
    original.crash()
    clone = clone_of(cluster, original)
    clone.start()
    cluster.until(lambda: all_reach(cluster, original.node_id))

    original.start()
    reported = ends(cluster, original)

    assert clone.peer_address in reported
    assert clone.node is not None


@pytest.mark.parametrize("is_forced", [False, True], ids=["given up", "with --original"])
def test_an_original_returns_after_its_copy_has_stood_in(cluster, is_forced):
    original = cluster.hosts[1]
    write(cluster, "before")
    becomes_well(cluster)
    original.crash()
    clone = clone_of(cluster, original, "n2")
    clone.start()
    write(cluster, "meanwhile")
    becomes_well(cluster)
    cluster.turns(WITNESSED_MS)
    clone.crash()

    if is_forced:
        accept_as_current(NodeStore(original.engine))
        original.engine.commit()
        original.start()
    else:
        original.start()
        assert "is an outdated copy" in ends(cluster, original)
        give_up_data(cluster, original)

    assert becomes_well(cluster)
    assert cluster.client().read("order-1", host=original, fresh=False) == ["before", "meanwhile"]


def test_a_killed_node_is_back_at_once(cluster):
    host = cluster.hosts[1]
    for _ in range(3):
        host.crash()

        host.start()
        cluster.turns(10)

        assert all_reach(cluster, host.node_id)


def test_a_killed_node_is_back_at_once_under_another_address(cluster):
    host = cluster.hosts[1]
    host.crash()
    host.address, host.peer_address = "elsewhere:7070", "elsewhere:7071"

    host.start()
    cluster.turns(10)

    assert host.node_id in cluster.hosts[0].state.peers.routes.values()
    cluster.until(lambda: all_reach(cluster, host.node_id), turns=1500)


@pytest.mark.slow
@pytest.mark.parametrize("moved", [False, True], ids=["at its address", "at another"])
def test_a_hello_that_outlives_its_process_does_not_end_the_next_one(cluster, moved):
    other, host, _ = cluster.hosts
    cluster.turns(3000)
    late = PEER_CODEC.encode(host.core.handshake._introduce(PeerHello))
    host.crash()
    if moved:
        host.address, host.peer_address = "elsewhere:7070", "elsewhere:7071"
    host.start()
    cluster.until(lambda: other.state.peers.link_answered_by(host.state.nonce))

    other.receive_queue.append(lambda core: core.peer_protocol.received(b"\0late", [late]))
    cluster.turns(2000)

    assert other.state.peers.incarnations[host.node_id].nonce == host.state.nonce
    assert all_reach(cluster, host.node_id)


def test_an_older_process_that_cannot_be_dialled_is_accepted_once_it_proves_liveness(cluster):
    other, original, _ = cluster.hosts
    cluster.turns(3000)
    original.paused = True
    cluster.lose(original.peer_address)
    clone = clone_of(cluster, original)
    clone.start()
    cluster.until(lambda: other.state.peers.link_answered_by(clone.state.nonce))
    cluster.turns(100)

    original.paused = False

    assert original.peer_address in ends(cluster, clone)


@pytest.mark.slow
def test_a_clone_that_reaches_a_restarted_node_first_is_not_kept(cluster):
    restarted, original, other = cluster.hosts
    cluster.turns(3000)
    cluster.cut(restarted, original)
    restarted.crash()
    restarted.start()
    clone = clone_of(cluster, original)
    cluster.cut(clone, other)
    cluster.cut(clone, original)
    clone.start()
    cluster.until(lambda: original.node_id in restarted.state.peers.routes.values())

    cluster.heal()
    reported = ends(cluster, clone)
    cluster.turns(2000)

    assert clone.peer_address in reported
    assert all_reach(cluster, original.node_id)


@pytest.mark.slow
def test_of_two_members_the_older_stays_whichever_more_nodes_accept(make_cluster):
    cluster = make_cluster(5).start()
    cluster.turns(3000)
    original, near, *far = cluster.hosts
    clone = clone_of(cluster, original)
    for host in far:
        cluster.cut(original, host)
    cluster.drop_links(original)
    cluster.cut(clone, near)
    cluster.cut(clone, original)
    clone.start()
    cluster.until(lambda: 0 < clone.core.handshake._clones.member_us < original.core.handshake._clones.member_us)
    assert all(original.node_id in host.state.peers.routes.values() for host in far)

    cluster.heal()
    reported = ends(cluster, clone)
    cluster.turns(2000)

    assert original.peer_address in reported
    assert all_reach(cluster, original.node_id)


def test_machines_made_from_one_image_do_not_bootstrap_and_all_but_one_exit(make_cluster):
    cluster = make_cluster(3)
    for host in cluster.hosts:
        host.node_id = cluster.hosts[0].node_id
        host.start()

    for _ in range(2):
        with pytest.raises(DataDirectoryInUseError) as ended:
            cluster.turns(3000)
        gone = next(host for host in cluster.hosts if f"the node at {host.peer_address} has" in str(ended.value))
        gone.crash()
    cluster.turns(3000)

    (left,) = (host for host in cluster.hosts if host.node is not None)
    assert left.state.bootstrap_record is None


def test_of_two_members_exactly_one_is_older_and_a_non_member_never_is():
    claims = (b"a", 0), (b"b", 9 * CLEAR_AGE_GAP_US), (b"c", CLEAR_AGE_GAP_US), (b"d", CLEAR_AGE_GAP_US + 5)
    never, first, second, same = (Incarnation(nonce, None, member_us, 0) for nonce, member_us in claims)

    assert is_older(first, second)
    assert is_older(second, never)
    assert is_older(second, same)
    assert not is_older(same, second)
    assert not any(is_older(never, other) for other in (never, first, second))


def test_a_node_without_others_is_not_shut_out_by_a_backup_that_was_tried_out(make_cluster, named):
    cluster = make_cluster(1).start()
    original = cluster.hosts[0]
    cluster.client().append("order-1", named("a"), 0)
    clone = clone_of(cluster, original)
    cluster.client("later").append("order-1", named("b"), 1)
    original.crash()
    clone.start()
    cluster.turns(SOLE_MEMBER_DELAY_US // 1000 + 1500)
    original.start()
    ends(cluster, original)
    clone.crash()

    original.start()

    assert cluster.client("reader").read("order-1") == ["a", "b"]


def test_an_operator_can_clear_the_mark_that_a_directory_is_a_clone(cluster):
    original = cluster.hosts[1]
    cluster.turns(3000)
    clone = clone_of(cluster, original)
    clone.start()
    ends(cluster, clone)
    with pytest.raises(DataDirectoryInUseError, match="is a copy"):
        clone.start()
    original.crash()

    clear_clone_mark(NodeStore(clone.engine))
    clone.start()

    cluster.until(lambda: all_reach(cluster, original.node_id))


def test_a_hello_with_an_invalid_record_does_not_stop_a_node_that_probes_its_sender(cluster):
    host, other = cluster.hosts[:2]
    cluster.turns(3000)
    hello = other.core.handshake._introduce(PeerHello)
    odd = structs.replace(hello, nonce=b"odd", cluster_id="", bootstrap_record=b"no record")
    other.paused = True
    host.receive_queue.append(lambda core: core.peer_protocol.received(b"\0odd", [PEER_CODEC.encode(odd)]))
    cluster.turns(3)

    other.crash()
    cluster.turns(3)

    assert host.state.metrics.handshakes_refused["malformed"] == 1
