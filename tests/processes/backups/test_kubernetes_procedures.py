"""The procedures for Kubernetes as they are written: in the manual, and at the tops of the manifests."""

import json
import os
import re
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from fakes.kubernetes import DEPLOY, FakeKubernetes
from manual import block
from real_kubernetes import commands

from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.prepared import read_prepared

pytestmark = pytest.mark.processes


def steps(name: str) -> list[str]:
    """Return the commands of a block, without those that only set a variable to an example."""
    return [line for line in commands.command_lines(block(name)) if not re.fullmatch(r"[A-Z]+=\S+", line)]


def header(file: str) -> list[list[str]]:
    return commands.header(DEPLOY / "kubernetes" / file)


@pytest.fixture
def kubernetes(tmp_path: Path) -> Iterator[FakeKubernetes]:
    """Return a namespace in which the cluster of `rewind.yaml` runs, with one event."""
    with FakeKubernetes(tmp_path) as kubernetes:
        kubernetes.shell(header("rewind.yaml")[0])
        rewind(kubernetes, "append greetings --type Said --data 1")
        yield kubernetes


def rewind(kubernetes: FakeKubernetes, words: str) -> list[dict]:
    printed = kubernetes.kubectl("exec", "rewind-0", "--", "rewind", "--json", "--timeout", "90", *words.split())
    return list(map(json.loads, printed.splitlines()))


def edit(path: Path, placeholder: str, value: str) -> None:
    assert placeholder in path.read_text("utf-8")
    path.write_text(path.read_text("utf-8").replace(placeholder, value), encoding="utf-8")


def rows_of(kubernetes: FakeKubernetes, pod: str) -> dict[str, list]:
    with closing(DataDirectory.open(kubernetes.directory / f"claims/data-{pod}/data")) as directory:
        assert read_prepared(directory.store) is None
        engine = directory.store.engine
        return {name: list(engine.scan(name, b"", b"\xff" * 40)) for name in engine.tables() if name != "journal"}


def restart_changes_nothing(kubernetes: FakeKubernetes, container: str) -> None:
    """Run a pod's init container again after the bootstrap, and compare all rows of its data."""
    kubernetes._stop("rewind-2")
    before, spec = rows_of(kubernetes, "rewind-2"), kubernetes._pod_spec
    (init,) = spec["initContainers"]

    done = kubernetes._run("rewind-2", spec, init, init["command"])

    assert (init["name"], done.returncode, "nothing to do" in done.stdout.lower()) == (container, 0, True), done
    assert rows_of(kubernetes, "rewind-2") == before
    kubernetes.kubectl("delete", "pod", "rewind-2")
    assert "rewind-2" in kubernetes.pods


def test_everything_is_lost_and_restored_from_s3(kubernetes: FakeKubernetes, s3: str):
    variables = "".join(f"{name}={value}\n" for name, value in os.environ.items() if name.startswith("AWS_"))
    (kubernetes.home / "s3.env").write_text(variables, encoding="utf-8")
    edit(kubernetes.folder / "backup.yaml", "s3://BUCKET/PREFIX", s3)
    kubernetes.shell([*header("backup.yaml")[0], "kubectl create job verify --from cronjob/rewind-backup-verify"])
    events = rewind(kubernetes, "read greetings")
    kubernetes.lose_everything()

    kubernetes.variables["URL"] = s3
    listed = kubernetes.shell(["; ".join(steps("restore-list"))])
    (choice,) = re.findall(r"--cluster (\w+) --until (\S+)", listed)
    kubernetes.variables |= dict(zip(("ID", "TIME"), choice, strict=True))
    assert "ok, restorable" in kubernetes.shell(["; ".join(["set -a; . ~/s3.env", *steps("restore-verify")])])
    *secrets, state = steps("manifests-secrets")
    kubernetes.shell([*secrets, *header("rewind.yaml")[0][2:4], state])  # the pods start on empty volumes
    rewind(kubernetes, "append too-early --type Said --data 2")
    progress = kubernetes.shell([*steps("manifests-export"), *steps("manifests-clear"), *steps("manifests-restore")])
    kubernetes.shell(steps("manifests-finish")[:1])

    endpoint = kubernetes.directory / "secrets/rewind-s3/AWS_ENDPOINT_URL"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        before = endpoint.read_text("utf-8")
        endpoint.write_text(f"http://127.0.0.1:{silent.getsockname()[1]}", encoding="utf-8")
        restart_changes_nothing(kubernetes, "restore")
        endpoint.write_text(before, encoding="utf-8")
        silent.setblocking(False)
        with pytest.raises(BlockingIOError):
            silent.accept()
    wait = "kubectl exec rewind-0 -- rewind status --wait"
    assert "all is well" in kubernetes.shell([*steps("manifests-finish"), wait])

    assert f"up to {choice[1]}: 1 event" in progress
    assert "too-early" in (kubernetes.home / "written-since.jsonl").read_text("utf-8")
    assert (rewind(kubernetes, "read greetings"), rewind(kubernetes, "read too-early")) == (events, [])
    assert "initContainers" not in kubernetes._pod_spec
    chains = map(json.loads, kubernetes.shell(['set -a; . ~/s3.env; rewind --json backup list "$URL"']).splitlines())
    assert [(chain["source_cluster"], chain["events"]) for chain in chains] == [(None, 1), (choice[0], 1)]


def test_two_volumes_are_lost_and_the_cluster_is_recovered(kubernetes: FakeKubernetes):
    stop, start, wait, remove = header("recover.yaml")
    (status,) = rewind(kubernetes, "status")
    events = rewind(kubernetes, "read greetings")
    kubernetes.kubectl("exec", "rewind-0", "--", "rewind", "status", "--wait")
    edit(kubernetes.folder / "recover.yaml", "CLUSTER-ID", status["cluster_id"])

    assert "all is well" in kubernetes.shell([*stop, *start, *wait])
    restart_changes_nothing(kubernetes, "recover")
    kubernetes.shell(remove)

    assert rewind(kubernetes, "read greetings") == events
    assert rewind(kubernetes, "status")[0]["origin"]["source_cluster"] == status["cluster_id"]
    assert "initContainers" not in kubernetes._pod_spec
