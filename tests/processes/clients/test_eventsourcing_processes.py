"""The test cases of the library `eventsourcing` on three nodes, and one of its projections while a leader dies."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import ProgrammingError
from eventsourcing.projection import EventSourcedProjectionRunner
from eventsourcing.tests import projection
from eventsourcing_cases import *  # noqa: F403 - for pytest to collect
from real_nodes.cluster import RealCluster
from real_nodes.keyed_cluster import KeyedCluster

import rewind

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def url(served: RealCluster) -> str:
    return served.url


def test_each_save_is_recorded_and_followed_once_though_the_leader_is_killed(cluster: RealCluster) -> None:
    env = {"PERSISTENCE_MODULE": "rewind.eventsourcing", "REWIND_SERVERS": cluster.url, "REWIND_TIMEOUT": "60"}
    runner = EventSourcedProjectionRunner(application_class=Application, projection_class=projection.Counters, env=env)
    with rewind.connect(cluster.url, context="eventsourcing.Application") as store:
        leader = cluster.leader(store.partition_of("any"))

    def save(number: int) -> int:
        if number == 40:
            cluster.kill(leader)
        return runner.app.save(Aggregate())[0].notification.id

    with runner, ThreadPoolExecutor(4) as threads:
        ids = sorted(threads.map(save, range(100)))
        runner.wait(100, timeout=60)

        assert ids == list(range(1, 101))
        assert runner.projection.get_count(Aggregate.Created) == 100


def test_with_keys_an_application_needs_its_file_and_permissions_in_its_own_contexts_only(tmp_path: Path) -> None:
    def save(credentials: str) -> int:
        env = {"PERSISTENCE_MODULE": "rewind.eventsourcing", "APPLICATION_REWIND_CREDENTIALS": credentials}
        with Application(env) as application:
            return application.save(Aggregate())[0].notification.id

    with KeyedCluster(tmp_path, nodes=1) as secure:
        secure.serve().wait_secure()
        rights = ("--read", "eventsourcing.*", "--append", "eventsourcing.Application*")
        shop, owner = secure.user("shop", *rights), secure.user("owner", *rights, "--administer", "eventsourcing.*")

        with pytest.raises(ProgrammingError, match=r"--administer eventsourcing\.Application"):
            save(str(shop))
        assert [save(f"'{owner}'"), save(shop.read_text())] == [1, 2]
