"""The short form of the soak: an ordinary day of a whole application, with an outage of its mail service."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from chaos.soak.bounds import CLIENTS
from chaos.soak.faults import MAIL_OUTAGE
from chaos.soak.measurements import COUNTS
from chaos.soak.run import SECONDS_MIN

from rewind_node.tools.local.parent_death import dying_with_this_process

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts"), pytest.mark.long_only]


def test_an_ordinary_day_keeps_every_invariant_and_every_bound(tmp_path):
    program, report = Path(__file__).parents[1] / "support/run_chaos.py", tmp_path / "soak.json"
    options = "--soak", "--seconds", str(SECONDS_MIN), "--keep", str(tmp_path), "--report", str(report)

    # It moves its process into other namespaces.
    subprocess.run(dying_with_this_process([sys.executable, str(program), *options]), check=True)

    outcome = json.loads(report.read_text())
    first, last = outcome["first"], outcome["last"]
    assert outcome["findings"] == []
    assert MAIL_OUTAGE in outcome["faults"]
    assert outcome["peaks"].keys() >= {*CLIENTS, "n1", "n1 child"}
    assert all(first["counts"].get(name) or last["counts"].get(name) for name in COUNTS)
    for name in "n1", "n1 child", "gateway", "backup", "worker-a", "writer-a child":
        assert first["processes"][name]["pid"] == last["processes"][name]["pid"]
        assert last["processes"][name]["memory_mb"] > 0
