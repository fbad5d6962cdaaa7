"""The tutorial as it is written: its files are saved, its commands run on real nodes, and their output is compared."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from manual import block, block_files, block_names, console_steps, is_shown
from real_nodes.cluster import WAIT_MAX_S

from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.processes

SHOWN_PID = "4101"
STEPS = console_steps(*block_names("tutorial-run-"))


def save_files(folder, servers):
    """Save the tutorial's programs, and return the environment in which they run."""
    for name, source in block_files(*block_names("tutorial-file-")).items():
        (folder / name).write_text(source, "utf-8")
    return os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "REWIND_SERVERS": servers}


def prepare_erasure(folder):
    """Make the two edits of "Erase a customer"."""
    shop, report = folder / "shop.py", folder / "report.py"
    shop.write_text(
        shop.read_text().replace("codec = Codec(Placed | Paid | Cancelled)\n", block("tutorial-edit-codec"))
    )
    case = textwrap.indent(block("tutorial-edit-case"), 8 * " ")
    report.write_text(report.read_text().replace("\n\nwith rewind", f"{case}\n\nwith rewind"))


def check_step(command, shown, folder, environment):
    if command == "python forget.py":
        prepare_erasure(folder)
    words = ["/bin/bash", "-c", command]
    printed = subprocess.check_output(words, cwd=folder, env=environment, text=True, timeout=WAIT_MAX_S)
    assert is_shown(printed, shown), f"$ {command}\n{printed}"


def test_it_also_works_on_one_node_in_memory(tmp_path):
    with MemoryCluster(partitions=4) as cluster:
        environment = save_files(tmp_path, cluster.url)
        for command, shown in STEPS:
            if not command.startswith("rewind status"):
                check_step(command.removeprefix(f"kill -9 {SHOWN_PID} && "), shown, tmp_path, environment)


def test_each_command_prints_what_the_tutorial_shows(make_cluster, tmp_path):
    cluster = make_cluster(nodes=3, partitions=4).serve()
    victim = cluster.nodes[0]
    environment = save_files(tmp_path, ",".join(node.address for node in cluster.nodes))

    assert len(STEPS) > 10
    for command, shown in STEPS:
        check_step(command.replace(SHOWN_PID, str(victim.pid)), shown, tmp_path, environment)
        if SHOWN_PID in command:
            assert victim.exit_code() is not None
            cluster.start_node(victim)  # as `rewind-node dev` does

    stored = subprocess.check_output(["rewind", "export"], env=environment, text=True, timeout=WAIT_MAX_S)  # noqa: S607
    assert ('"Ada"' in stored, '"Bob"' in stored) == (True, False)
