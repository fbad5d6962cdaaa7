"""The manual's procedure for more partitions, and the last steps of a restore, on real nodes."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster, command, key_command

import rewind

pytestmark = pytest.mark.processes

DEPLOY = Path(__file__).parents[3] / "deploy"
PAGES = "".join(
    (DEPLOY.parent / "docs/operate" / page).read_text("utf-8")
    for page in ("standby.md", "restore.md", "more-partitions.md")
)


def shell(cluster, node, names, variables):
    """Return the arguments of a process that runs blocks as this user, with the cluster's directory for all paths."""
    home = cluster.directory
    (home / "node.toml").write_text(f'data-dir = "{node.directory}"', encoding="utf-8")
    text = "".join(re.search(rf'```bash title="{name}"\n(.*?)```', PAGES, re.DOTALL)[1] for name in names)
    for written, local in {
        "runuser -u rewind -- /opt/rewind/bin/": "",
        "-o rewind ": "",
        "-g rewind ": "",
        "/run/": f"{home}/run-",
        "/var/lib/rewind": node.directory,
        "/etc/rewind": home,
        "~": home,
        "$(hostname)": "127.0.0.1",
        "a.example:7070": cluster.servers,
    }.items():
        text = text.replace(written, str(local))
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables}
    return {"args": ["/bin/bash", "-e", "-c", text], "env": environment, "text": True}


def run(cluster, *names, node=0, **variables):
    return subprocess.check_output(**shell(cluster, cluster.nodes[node], names, variables), timeout=WAIT_MAX_S)


def test_an_encrypted_backup_is_split_into_a_cluster_with_another_key(tmp_path):
    old_home, home, repository = folders = [tmp_path / name for name in ("old", "new", "repository")]
    for folder in folders:
        folder.mkdir()
    key = key_command(home / "backup.key")

    def back_up(user):
        output = command(
            "--credentials", user, "--timeout", WAIT_MAX_S, "--json", "backup", "run", repository, "--backup-key", key
        )
        assert output.code == 0, output.err
        return json.loads(output.out)

    with KeyedCluster(old_home, nodes=1) as old:
        old.serve().admin("append", "order", "--type", "Placed", "--data", "{}")
        old.admin("settings", "replicas", "1")
        point = back_up(old.user("backup", "--backup"))
    with KeyedCluster(home, nodes=1) as new:
        restored = run(
            new, "prepare", "switch", K="4", URL=str(repository), ID=point["cluster_id"], TIME=point["until"]
        )
        run(new.serve(), "renew")

        assert "partitions 0-8" in restored
        assert back_up(home / "new-backup.rewind")["cluster_id"] != point["cluster_id"]
        assert "Placed" in new.admin("read", "order")
        assert "all is well" in run(new, "wait")


def test_a_cluster_is_split_on_its_own_machines_and_a_separated_append_is_named(tmp_path):
    (repository := tmp_path / "repository").mkdir()
    backup = ("--json", "backup", "run", repository, "--backup-key", key_command(tmp_path / "backup.key"))
    event = rewind.NewEvent("Placed", b"{}")

    with KeyedCluster(tmp_path) as cluster:
        user = cluster.serve().user("shop", "--read", "default", "--append", "default")
        with rewind.connect(credentials=user, timeout=WAIT_MAX_S) as store:
            together = [name for name in "abcdefghijkl" if store.partition_of(name) == 1]
            store.append_many([(name, event, 0) for name in together])
            list(reader := store.read_all())
            variables = {"K": "2", "URL": str(repository), "ID": json.loads(cluster.admin(*backup))["cluster_id"]}
            following = shell(cluster, cluster.nodes[0], ("prepare", "follow beside"), variables)
            with subprocess.Popen(**following, stdout=subprocess.PIPE, process_group=0) as standby:
                warning = next(line for line in standby.stdout if "separates" in line)
                os.killpg(standby.pid, signal.SIGTERM)
                standby.stdout.read()
            store.append("later", event)
        variables["TIME"] = json.loads(cluster.admin(*backup))["until"]
        cluster.stop()
        outputs = [run(cluster, "prepare", "switch beside", node=number, **variables) for number in range(3)]

        assert len(cluster.serve().leaders()) == 4
        assert all("Restored" in each and warning in each for each in outputs)
        with rewind.connect(credentials=user, timeout=WAIT_MAX_S) as store:
            assert [each.stream for each in store.read_all(after=reader.checkpoint)] == ["later"]
            with pytest.raises(rewind.CrossPartition):
                store.append_many([(name, event, 1) for name in re.findall(r"'(\w)'", warning)])
