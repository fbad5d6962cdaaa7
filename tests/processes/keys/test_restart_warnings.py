"""A real node whose files change under it goes on serving, and says that it must not be restarted."""

import pytest
from real_nodes.keyed_cluster import KeyedCluster, key_command
from waiting import until

pytestmark = pytest.mark.processes


def test_a_moved_data_directory_and_a_broken_configuration_need_attention(tmp_path):
    config = tmp_path / "node.toml"
    config.write_text('log-level = "info"\n')
    with KeyedCluster(tmp_path, nodes=1) as cluster:
        cluster.more = [*cluster.locked, "--config", str(config)]
        (node,) = cluster.serve().nodes

        def attention():
            return "\n".join((cluster.status_of(node) or {"attention": ["no answer"]})["attention"])

        moved = node.directory.rename(tmp_path / "moved")
        config.write_text('log-level = "loud"\n')
        until(lambda: "moved or replaced" in attention() and "'loud'" in attention(), "both are shown")
        cluster.admin("append", "a", "--type", "T", "--data", "1")

        moved.rename(node.directory)
        config.write_text('log-level = "debug"\n')
        until(lambda: attention() == "", "all is well again")
        assert cluster.terminate(node) == 0


def test_nodes_that_have_lost_their_secret_are_restarted_all_at_once(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        cluster.serve().wait_secure()
        cluster.admin("append", "a", "--type", "T", "--data", "kept")
        key_command(tmp_path / "other.key").replace(cluster.key)
        until(lambda: "or restart all nodes at once" in str(cluster.status()["security"]), "the status says so")

        cluster.stop()
        cluster.start()

        assert "all is well" in cluster.admin("status", "--wait")
        assert "kept" in cluster.admin("read", "a")
