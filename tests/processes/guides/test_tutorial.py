"""The tutorial as it is written: its files are saved, its commands run on real nodes, and their output is compared."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from real_nodes.cluster import WAIT_MAX_S

pytestmark = pytest.mark.processes

PAGE = (Path(__file__).parents[3] / "docs/tutorial.md").read_text("utf-8")
SHOWN_PID = "4101"


def test_each_command_prints_what_the_tutorial_shows(make_cluster, tmp_path):
    cluster = make_cluster(nodes=3, partitions=4).serve()
    victim = cluster.nodes[0]
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "REWIND_SERVERS": ",".join(node.address for node in cluster.nodes),
    }
    for name, source in re.findall(r'```python title="(.+?)"\n(.*?)```', PAGE, re.DOTALL):
        (tmp_path / name).write_text(source, "utf-8")
    steps = re.findall(r"^\$ ([^\n]+)\n(.*?)(?=^\$ |^```)", PAGE, re.MULTILINE | re.DOTALL)

    assert len(steps) > 10
    for command, shown in steps:
        printed = subprocess.check_output(
            ["/bin/bash", "-c", command.replace(SHOWN_PID, str(victim.pid))],
            cwd=tmp_path,
            env=environment,
            text=True,
            timeout=WAIT_MAX_S,
        )
        pattern = ".*".join(map(re.escape, shown.split("…")))
        assert re.fullmatch(pattern, printed, re.DOTALL), f"$ {command}\n{printed}"
        if SHOWN_PID in command:
            assert victim.exit_code() is not None
            cluster.start_node(victim)  # as `rewind-node dev` does

    stored = subprocess.check_output(["rewind", "export"], env=environment, text=True, timeout=WAIT_MAX_S)  # noqa: S607
    assert ('"Ada"' in stored, '"Bob"' in stored) == (True, False)
