"""The samples and scripts in `deploy/` match the options and metrics of nodes."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml
from manual import block, manual_text

from rewind.gateway.metrics import RESPONSES, SECONDS
from rewind_node.admin.prometheus import SnapshotCollector
from rewind_node.base.metrics import DEFINITIONS, Metrics
from rewind_node.config.options import resolve

DEPLOY = Path(__file__).parents[2] / "deploy"
SNAPSHOT = {"ready": True, "status": {}, "metrics": Metrics().snapshot()}


@pytest.fixture
def sample() -> str:
    """Return the configuration file of the guide."""
    return block("install-configuration")


def test_the_sample_serves_three_machines_that_differ_in_its_first_two_lines(sample: str, tmp_path: Path) -> None:
    config = tmp_path / "rewind.toml"
    for name, zone in (("a.example", "west-1"), ("b.example", "west-2"), ("c.example", "west-3")):
        first, second, rest = sample.split("\n", 2)
        config.write_text(f"{first.replace('a.example', name)}\n{second.replace('west-1', zone)}\n{rest}", "utf-8")

        options = resolve({"config": str(config)}, {})

        assert (options.name, options.labels) == (name, {"zone": zone})
        assert options.peer_advertise in options.seeds
        assert (options.advertise, options.http_advertise) == (f"{name}:7070", f"{name}:7072")


def test_each_alert_links_to_a_section_of_the_runbook_that_names_it() -> None:
    (group,) = yaml.safe_load((DEPLOY / "monitoring/alerts.yml").read_text("utf-8"))["groups"]
    parts = re.findall(r"^#+ ([^\n]+)\n(.*?)(?=^#|\Z)", manual_text("runbook.md"), re.MULTILINE | re.DOTALL)
    sections = {
        "docs/operate/runbook.md#" + title.lower().replace(",", "").replace(" ", "-"): text for title, text in parts
    }

    for rule in group["rules"]:
        assert f"`{rule['alert']}`" in sections[rule["annotations"]["runbook_url"]]


def test_alerts_and_the_guide_name_only_metrics_that_exist() -> None:
    defined = {metric.name for metric in SnapshotCollector(lambda: (SNAPSHOT, 0.0)).collect()} | DEFINITIONS.keys()
    defined |= {RESPONSES, SECONDS}
    named = re.findall(r"\brewind_[a-z_]+\b(?!\*)", (DEPLOY / "monitoring/alerts.yml").read_text("utf-8"))
    named += re.findall(r"`(rewind_[a-z_]+)[`{]", manual_text("operate/*.md"))

    assert len(named) > 20
    assert {re.sub("_(sum|count)$", "", name) for name in named if not name.startswith("rewind_process_")} <= defined


@pytest.mark.parametrize(("well_times", "restarted"), [(0, ""), (2, "ab"), (4, "abc")])
def test_the_rolling_restart_stops_no_node_unless_all_is_well(well_times, restarted) -> None:
    script = block("nodes-restart")
    stand_ins = f"""left={well_times}
        rewind() {{ [ "$*" = "status --wait" ] && ((left-- > 0)); }}
        ssh() {{ printf %.1s "$1"; }}
    """

    ended = subprocess.run(["/bin/bash", "-c", stand_ins + script], capture_output=True, text=True, check=False)

    assert len(script.splitlines()) == 5
    assert (ended.stdout, ended.returncode == 0) == (restarted, well_times == 4)


def test_the_directory_of_an_older_installation_becomes_a_link_once(tmp_path):
    (tmp_path / "rewind").mkdir()
    (tmp_path / "rewind/program").touch()
    script = block("upgrading-first-link").replace("/opt", str(tmp_path))

    subprocess.run(["/bin/sh", "-ec", script * 2], check=True)

    assert (tmp_path / "rewind").is_symlink()
    assert (tmp_path / "rewind/program").exists()
