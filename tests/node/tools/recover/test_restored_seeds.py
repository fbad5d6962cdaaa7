"""What a restored seed learns at its first start: the keys that were rotated out, and the old nodes' addresses."""

import pytest
from node_cores.disaster_site import Site
from node_cores.keyed import KEY, Keyed
from node_cores.operator import operate

from rewind_cluster.access.keys import ClusterKey, new_secret
from rewind_cluster.access.users import User
from rewind_node.access.overview import status_for
from rewind_node.exits import UsageError
from rewind_node.health.status import status
from rewind_node.storage.log.prepared import OldNodes, put_old_nodes
from rewind_node.storage.log.store import NodeStore

NEXT, OTHER = ClusterKey.of("cd" * 32), ClusterKey.of("ef" * 32)
ROTATION = [(KEY, NEXT), (NEXT,)]  # the key files at a rotation's two renewals


def restored(make_cluster, named, key_files):
    """Return a stopped seed with the log of a cluster whose user was renewed under each of some key files."""
    keyed = Keyed(make_cluster(1, partitions=1))
    keyed.user("shop")
    for keys in key_files:
        keyed.host.state.keyring.keys = keys
        keyed.host.state.keyring.listening = keys[0]
        keyed.admin = keyed.client(f"admin-{len(keys)}", keys[0].administrator.public)
        keyed.operate("user renew", name="shop", key=new_secret())
    site = Site(keyed.cluster, named)
    backup = site.back_up()
    keyed.host.wipe()
    site.restore(keyed.host, backup)
    return site, keyed.host


@pytest.mark.parametrize("keys", [(KEY,), (KEY, NEXT), (NEXT, KEY)])
def test_a_seed_does_not_start_with_a_retired_secret_until_it_gets_the_current_key(make_cluster, named, keys):
    site, host = restored(make_cluster, named, ROTATION)

    host.keys = keys
    with pytest.raises(UsageError, match="rotated out"):
        site.start()
    host.keys = (NEXT,)
    site.start()
    site.await_service()

    assert host.cluster.until(lambda: host.state.map.access.users)
    assert status(host.state)["keys"]["locked_out"] == []


@pytest.mark.parametrize(
    ("renewals", "keys", "locked_out"),
    [(0, (KEY,), []), (1, (KEY, NEXT), []), (1, (NEXT,), []), (2, (OTHER,), ["shop"])],
)
def test_a_seed_starts_with_any_other_key_and_names_the_users_who_lack_it(
    make_cluster, named, renewals, keys, locked_out
):
    site, host = restored(make_cluster, named, ROTATION[:renewals])

    host.keys = keys
    site.start()
    site.await_service()
    host.cluster.until(lambda: host.state.map.access.users)

    assert status(host.state)["keys"]["locked_out"] == locked_out
    assert "locked_out" not in status_for(User("shop", (), ()), status(host.state))["keys"]


@pytest.mark.slow
def test_the_old_addresses_follow_the_log_and_outlast_a_restart(site):
    (seed, _, removed), nodes = site.hosts, site.hosts[0].state.bootstrap_record.nodes
    site.cluster.add_host("n4").start()
    site.cluster.until(lambda: len(seed.state.map.nodes) == 4)
    operate(site.cluster, "node remove", node="n3")
    site.cluster.until(lambda: removed.node_id in seed.state.map.removed)
    removed.crash()
    backup = site.back_up()
    site.stop()
    seed.wipe()
    put_old_nodes(store := NodeStore(seed.engine), OldNodes(site.old_id, 0, {node.id: node.address for node in nodes}))
    store.commit()
    site.restore(seed, backup)

    site.start(seed)
    site.await_service()
    site.stop(seed)
    site.start(seed)

    assert status(seed.state)["origin"]["old_addresses"] == ["host1:7070", "host2:7070", "host4:7070"]
