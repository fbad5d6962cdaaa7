"""A leader counts on its followers' disk space only as far as they have reported it."""

from functools import partial

import pytest

from rewind_node.placement.replica_progress import reserve_follower_space
from rewind_node.storage.base.disk_reserve import DiskSpace

MIB = 1 << 20


@pytest.mark.parametrize(("other", "accepted"), [("nearly full", 2), ("down", 2), ("empty", 5)])
def test_a_burst_of_writes_gets_only_the_room_that_a_majority_has_reported(make_cluster, other, accepted):
    cluster = make_cluster(3, partitions=1).start()
    cluster.turns(3000)
    leader = cluster.await_leader(1)
    followers = [host for host in cluster.hosts if host is not leader]
    for host in followers[: 1 + (other == "nearly full")]:
        host.state.store.space = DiskSpace(13 * MIB, 8 * MIB)
    if other == "down":
        followers[1].crash()
    reserve = partial(reserve_follower_space, leader.state, leader.state.replicas[1], 3 * MIB)

    for _ in range(2):  # Nothing was written, so the next reports offer the same room.
        cluster.turns(3000)

        assert sum(reserve(lambda space: space.allows_growth(3 * MIB)) for _ in range(5)) == accepted
