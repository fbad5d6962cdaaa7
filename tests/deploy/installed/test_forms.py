"""What the checkers of systemd, Compose, Kubernetes and Prometheus say of the files, and what they cannot know."""

import re
import sys
from collections import Counter
from itertools import product
from pathlib import Path

import pytest
from containers import run
from deploy_files import (
    COMPOSE,
    MANIFEST,
    MONITORING,
    UNIT,
    alert_rules,
    commands,
    grafana_dashboard,
    parsed,
    resource,
)

PROGRAMS = Path(sys.executable).parent


def test_systemd_has_no_complaint_about_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text("utf-8").replace("/opt/rewind/bin", str(PROGRAMS)), encoding="utf-8")

    run("systemd-analyze", "verify", "--recursive-errors=no", unit)  # so, a warning about this unit is an error


def test_the_unit_s_exposure_is_at_most_2_of_10() -> None:
    run("systemd-analyze", "security", "--offline=true", "--threshold=20", UNIT)


def test_the_compose_file_follows_the_specification() -> None:
    run(PROGRAMS / "check-jsonschema", "--builtin-schema", "vendor.compose-spec", COMPOSE)


def test_kubernetes_knows_every_field_of_the_manifest() -> None:
    said = run(PROGRAMS / "kubernetes-validate", "--strict", MANIFEST)

    assert said.count("passed for resource") == 3


def test_pods_find_each_other_before_they_are_ready() -> None:
    service, pods = resource("Service"), resource("StatefulSet")["spec"]

    assert pods["podManagementPolicy"] == "Parallel"
    assert pods["serviceName"] == service["metadata"]["name"]
    assert service["spec"]["selector"] == pods["template"]["metadata"]["labels"]
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)


def test_one_pod_at_a_time_may_be_evicted() -> None:
    labels = resource("StatefulSet")["spec"]["template"]["metadata"]["labels"]

    assert resource("PodDisruptionBudget")["spec"] == {"maxUnavailable": 1, "selector": {"matchLabels": labels}}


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


def test_the_guide_lists_each_alert() -> None:
    guide = (MONITORING.parent / "README.md").read_text("utf-8")

    assert re.findall(r"^\| `(Rewind\w+)`", guide, re.MULTILINE) == list(alert_rules())


def test_no_panel_of_the_dashboard_covers_another() -> None:
    places = [panel["gridPos"] for panel in grafana_dashboard()["panels"]]

    cells = Counter((at["x"] + x, at["y"] + y) for at in places for x in range(at["w"]) for y in range(at["h"]))

    assert set(cells.values()) == {1}
