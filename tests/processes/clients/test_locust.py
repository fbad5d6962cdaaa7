"""The Locust user of `tests/load` against a real cluster."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from real_nodes.cluster import RealCluster

import rewind

pytestmark = pytest.mark.processes

LOAD = Path(__file__).parents[2] / "load"
WAIT_MAX_S = 120.0


def test_locust_users_load_a_cluster_and_every_append_they_count_is_there(served: RealCluster) -> None:
    flags = ["--headless", "--users", "4", "--spawn-rate", "4", "--run-time", "5s", "--json", "--skip-log"]

    result = subprocess.run(
        [sys.executable, "-m", "locust", "-f", str(LOAD / "locustfile.py"), "--host", served.servers, *flags],
        capture_output=True,
        text=True,
        timeout=WAIT_MAX_S,
        check=False,
    )

    assert result.returncode == 0, result.stderr
    counted = {row["name"]: row for row in json.loads(result.stdout)}
    assert set(counted) == {"place order", "change order", "look at order"}
    assert all(row["num_requests"] > 0 and row["num_failures"] == 0 for row in counted.values())
    with rewind.connect(served.url) as store:
        types = [event.type for event in store.read_all()]
    # A user that is stopped during an append does not count it.
    assert 0 <= types.count("OrderPlaced") - counted["place order"]["num_requests"] <= 4
    assert 0 <= types.count("OrderChanged") - counted["change order"]["num_requests"] <= 4


def test_an_append_that_waits_does_not_hold_up_other_greenlets(served: RealCluster) -> None:
    program = [sys.executable, str(Path(__file__).with_name("green_program.py")), served.servers]
    environment = os.environ | {"PYTHONPATH": str(LOAD)}
    with subprocess.Popen(
        program, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "ready\n"
            for node in served.nodes:
                served.signal(node, signal.SIGSTOP)
            process.stdin.write("go\n")
            process.stdin.flush()

            output = process.stdout.readline()  # would never come if the wait for the stopped nodes held up everything

            assert output == "pending\n"
            for node in served.nodes:
                served.signal(node, signal.SIGCONT)
            assert process.stdout.readline() == "version 2\n"
        finally:
            process.kill()
            for node in served.nodes:
                served.signal(node, signal.SIGCONT)


STOPPED_USER = """
import sys, locust.env, gevent, rewind_user
environment, rewind_user.RewindUser.host = locust.env.Environment(), sys.argv[1]
environment.events.request.add_listener(lambda name, exception, **_: print(name, exception))
user = rewind_user.RewindUser(environment)
for name, rewind_user.UNANSWERED_S in ("short", 1000), ("long", 0):
    gevent.spawn(user._measure, "append", name, lambda: gevent.getcurrent().kill(), bool).join()
rewind_user.close_stores()
"""


def test_a_call_whose_user_is_stopped_is_no_success(served):
    output = subprocess.check_output([sys.executable, "-c", STOPPED_USER, served.servers], cwd=LOAD, text=True)

    assert output == "long unanswered when its user was stopped\n"
