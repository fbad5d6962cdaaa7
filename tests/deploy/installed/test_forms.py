"""The deployment files under the checkers of systemd, Compose, Kubernetes and Prometheus, and what those miss."""

import os
import re
import shutil
import subprocess
import sys
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import product
from pathlib import Path

import pytest
import yaml
from fakes.kubernetes import documents, merged
from installing.containers import run
from installing.deploy_files import (
    BACKUP_UNIT,
    COMPOSE,
    GATEWAY_MANIFEST,
    GATEWAY_UNIT,
    MANIFEST,
    MONITORING,
    STANDBY_UNIT,
    UNIT,
    VERIFY_UNIT,
    alert_rules,
    commands,
    grafana_dashboard,
    parsed,
    pod_variables,
    resource,
)

from rewind_node.config.options import resolve

PROGRAMS = Path(sys.executable).parent
PATCHES = ("restore.yaml", "recover.yaml")
# Three pods. A deleted one is missing at the first poll, not ready at the second, and the cluster is not well at the
# third. The pod named in BROKEN never comes back, and with DOWN the cluster is not well from the start.
KUBECTL = """#!/bin/bash
looks=$(cat looks)
[[ $1 == delete || $looks == 0 || $2 == "$BROKEN" ]] || echo $((looks - 1)) >looks
case $1 in
get) printf 'pod/rewind-%s\\n' 0 1 2 ;;
delete) echo "$2 with $looks looks to go" >>deleted; echo 3 >looks ;;
wait) ((looks < 2)) ;;
exec) if [[ $looks == 0 && -z $DOWN ]]; then echo "all is well"; else echo "attention: rewind-0 is down"; fi ;;
esac
"""


@pytest.mark.parametrize(
    "name",
    [UNIT.name, GATEWAY_UNIT.name, STANDBY_UNIT.name]
    + [unit.with_suffix(suffix).name for unit in (BACKUP_UNIT, VERIFY_UNIT) for suffix in (".service", ".timer")],
)
def test_systemd_has_no_complaint_about_the_unit(tmp_path: Path, name: str) -> None:
    for file in UNIT.parent.iterdir():
        (tmp_path / file.name).write_text(file.read_text("utf-8").replace("/opt/rewind/bin", str(PROGRAMS)), "utf-8")

    run("systemd-analyze", "verify", "--recursive-errors=no", tmp_path / name)  # so, a warning about it is an error


def test_an_instance_waits_for_a_disk_at_its_own_directory(tmp_path: Path) -> None:
    (tmp_path / "rewind-node@.service").write_text(UNIT.read_text("utf-8").replace("/opt/rewind/bin", str(PROGRAMS)))
    variables = os.environ | {"SYSTEMD_LOG_LEVEL": "debug", "SYSTEMD_UNIT_PATH": f"{tmp_path}:"}
    words = ["systemd-analyze", "verify", "--man=no", "rewind-node@3.service"]

    dump = subprocess.run(words, env=variables, capture_output=True, text=True, check=False).stdout

    assert "/var/lib/rewind/3" in re.findall(r"RequiresMountsFor: (\S+)", dump)


@pytest.mark.parametrize(
    "name", sorted(file.name for file in UNIT.parent.iterdir() if file.suffix in (".service", ".timer"))
)
def test_enabling_a_unit_makes_it_or_its_timer_start_at_boot(tmp_path: Path, name: str) -> None:
    units = shutil.copytree(UNIT.parent, tmp_path / "etc/systemd/system")

    run("systemctl", f"--root={tmp_path}", "enable", name)

    assert [link.stem for link in units.glob("*.target.wants/*")] == [Path(name).stem]


@pytest.mark.parametrize(
    "unit", [UNIT, BACKUP_UNIT, VERIFY_UNIT, GATEWAY_UNIT, STANDBY_UNIT], ids=lambda unit: unit.stem
)
def test_the_unit_s_exposure_is_at_most_2_of_10(unit: Path) -> None:
    run("systemd-analyze", "security", "--offline=true", "--threshold=20", unit)


def test_the_compose_file_follows_the_specification() -> None:
    run(PROGRAMS / "check-jsonschema", "--builtin-schema", "vendor.compose-spec", COMPOSE)


def test_kubernetes_knows_every_field_of_the_manifest() -> None:
    output = run(PROGRAMS / "kubernetes-validate", "--strict", MANIFEST)

    assert output.count("passed for resource") == 3


def test_kubernetes_knows_every_field_of_the_backup_and_of_the_patched_manifests(tmp_path: Path) -> None:
    patched = [merged(resource("StatefulSet"), parsed(MANIFEST.with_name(name))) for name in PATCHES]
    manifest = tmp_path / "all.yaml"
    manifest.write_text(yaml.safe_dump_all([*documents(MANIFEST.with_name("backup.yaml")), *patched]), "utf-8")

    output = run(PROGRAMS / "kubernetes-validate", "--strict", manifest)

    assert output.count("passed for resource") == 4


def test_kubernetes_knows_every_field_of_the_gateway_whose_pods_are_not_taken_for_nodes() -> None:
    output = run(PROGRAMS / "kubernetes-validate", "--strict", GATEWAY_MANIFEST)

    budget, service, deployment = (each["spec"] for each in documents(GATEWAY_MANIFEST))
    labels, (gateway,) = deployment["template"]["metadata"]["labels"], deployment["template"]["spec"]["containers"]
    (node,) = resource("StatefulSet")["spec"]["template"]["spec"]["containers"]
    assert output.count("passed for resource") == 3
    assert service["selector"] == budget["selector"]["matchLabels"] == labels != resource("Service")["spec"]["selector"]
    assert (gateway["image"], gateway["securityContext"]) == (node["image"], node["securityContext"])


def test_backup_pods_do_not_overlap_cannot_block_later_runs_and_are_not_taken_for_nodes() -> None:
    jobs = documents(MANIFEST.with_name("backup.yaml"))

    for job in (each["spec"] for each in jobs):
        assert job["concurrencyPolicy"] == "Forbid"
        assert job["jobTemplate"]["spec"]["activeDeadlineSeconds"] < 7 * 86400
        labels = job["jobTemplate"]["spec"]["template"]["metadata"]["labels"]
        assert not resource("Service")["spec"]["selector"].items() <= labels.items()
    assert len(jobs) == 2


@pytest.mark.parametrize("name", PATCHES)
def test_a_patch_has_the_node_s_image_and_gives_the_node_no_secret(name: str) -> None:
    before = resource("StatefulSet")["spec"]["template"]["spec"]

    after = merged(before, parsed(MANIFEST.with_name(name))["spec"]["template"]["spec"])

    (node,), (init,) = before["containers"], after["initContainers"]
    assert (init["image"], init["securityContext"]) == (node["image"], node["securityContext"])
    assert [each | {"env": sorted(map(str, each["env"]))} for each in after["containers"]] == [
        node | {"env": sorted(map(str, node["env"]))}
    ]


def test_pods_find_each_other_before_they_are_ready() -> None:
    service, pods = resource("Service"), resource("StatefulSet")["spec"]

    assert pods["podManagementPolicy"] == "Parallel"
    assert pods["serviceName"] == service["metadata"]["name"]
    assert service["spec"]["selector"] == pods["template"]["metadata"]["labels"]
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)


def test_one_pod_at_a_time_may_be_evicted() -> None:
    labels = resource("StatefulSet")["spec"]["template"]["metadata"]["labels"]

    assert resource("PodDisruptionBudget")["spec"] == {"maxUnavailable": 1, "selector": {"matchLabels": labels}}


def test_a_change_of_the_manifest_restarts_no_pod_by_itself() -> None:
    assert resource("StatefulSet")["spec"]["updateStrategy"] == {"type": "OnDelete"}
    assert "kubectl rollout" not in MANIFEST.read_text("utf-8"), "it refuses a StatefulSet with this strategy"


@pytest.mark.parametrize(
    ("trouble", "code", "deleted"),
    [({}, 0, 3), ({"DOWN": "1", "TIMEOUT_S": "0"}, 1, 0), ({"BROKEN": "pod/rewind-0", "TIMEOUT_S": "0"}, 1, 1)],
)
def test_the_restart_script_deletes_a_pod_only_while_all_is_well(
    tmp_path: Path, trouble: dict[str, str], code: int, deleted: int
) -> None:
    for name, text in {"kubectl": KUBECTL, "sleep": "#!/bin/sh", "looks": "0", "deleted": ""}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
        (tmp_path / name).chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", **trouble}

    ended = subprocess.run([MANIFEST.with_name("restart.sh")], cwd=tmp_path, env=variables, check=False)

    assert ended.returncode == code
    assert (tmp_path / "deleted").read_text("utf-8").splitlines() == [
        f"pod/rewind-{number} with 0 looks to go" for number in range(deleted)
    ]


def test_the_manifest_s_lines_for_ipv6_are_valid_options() -> None:
    commented = dict(re.findall(r'#- \{name: (\w+), value: "(.*)"}', MANIFEST.read_text("utf-8")))
    of_the_image = {"REWIND_DATA_DIR": "/data", "REWIND_KEY": "/cluster.key"}

    options = resolve({}, pod_variables("rewind-0", "shop") | of_the_image | commented)

    assert (options.listen, options.peer_listen, options.http_listen) == ("[::]:7070", "[::]:7071", "[::]:7072")


@pytest.mark.parametrize(("status", "code"), [(200, 0), (503, 1)])
def test_the_health_check_of_compose_asks_the_node_and_no_proxy(status: int, code: int) -> None:
    class NodeAndProxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status if self.path == "/readyz" else 502)  # a proxy is asked for a whole URL
            self.end_headers()

    *_, program = parsed(COMPOSE)["services"]["n1"]["healthcheck"]["test"]
    with HTTPServer(("127.0.0.1", 0), NodeAndProxy) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        command = [sys.executable, "-c", program.replace("7072", str(server.server_port))]

        ended = subprocess.run(command, env={"http_proxy": f"http://127.0.0.1:{server.server_port}"}, check=False)

    assert ended.returncode == code


def test_the_compose_file_names_the_ports_that_it_publishes() -> None:
    *nodes, gateway = (
        port.rpartition(":")[0] for each in parsed(COMPOSE)["services"].values() for port in each.get("ports", ())
    )

    assert f"REWIND_SERVERS={','.join(nodes)}" in commands(COMPOSE)[-1][0]
    assert f"gateway at http://{gateway}." in COMPOSE.read_text("utf-8")


@pytest.mark.parametrize("name", ["alerts.yml", "alerts_test.yml"])
def test_promtool_passes_the_rules(name: str) -> None:
    ((command,),) = commands(MONITORING / name)

    run(*command.split(), cwd=MONITORING)


def test_each_alert_is_tested_silent_and_firing() -> None:
    cases = [
        case for test in parsed(MONITORING / "alerts_test.yml")["tests"] for case in test.get("alert_rule_test", ())
    ]

    tested = {(case["alertname"], bool(case["exp_alerts"])) for case in cases}

    assert tested == set(product(alert_rules(), (False, True)))


def test_no_panel_of_the_dashboard_covers_another() -> None:
    places = [panel["gridPos"] for panel in grafana_dashboard()["panels"]]

    cells = Counter((at["x"] + x, at["y"] + y) for at in places for x in range(at["w"]) for y in range(at["h"]))

    assert set(cells.values()) == {1}
