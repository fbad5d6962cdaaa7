"""The mailer of client/examples against a real cluster: several run, some are killed, each customer gets one letter."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from real_nodes.cluster import RealCluster
from waiting import until

import rewind
from rewind_node.tools.local.parent_death import dying_with_this_process

pytestmark = pytest.mark.processes

MAILER = Path(__file__).parents[3] / "client" / "examples" / "mailer.py"
CUSTOMERS = 200


def start(cluster: RealCluster, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-u", str(MAILER), "--servers", cluster.servers, *arguments]
    return subprocess.Popen(dying_with_this_process(command), stdout=subprocess.PIPE, text=True, env=os.environ)


def kill(process: subprocess.Popen[str]) -> None:
    with process:
        process.kill()


def letters(outbox: Path) -> list[str]:
    return [path.read_text().splitlines()[0] for path in outbox.glob("*.txt")]


def test_each_customer_gets_one_letter_though_mailers_are_killed(cluster: RealCluster, tmp_path: Path) -> None:
    outbox = tmp_path / "outbox"
    with start(cluster, str(outbox)) as earlier:  # Its start creates the group.
        earlier.stdout.readline()
        earlier.terminate()
        earlier.communicate(timeout=60)
    with start(cluster, "--register", str(CUSTOMERS)) as registering:
        output, _ = registering.communicate(timeout=60)
    first = start(cluster, str(outbox))
    until(lambda: len(letters(outbox)) > 0, "the first mailer writes")

    kill(first)
    second, third = start(cluster, str(outbox)), start(cluster, str(outbox))
    expected = {f"To: customer{number}@example.org" for number in range(CUSTOMERS) if number % 10 != 9}
    until(lambda: set(letters(outbox)) == expected, "every customer has a letter")
    operator = rewind.connect(f"rewind://{cluster.servers}/shop", timeout=30)
    with operator:
        until(lambda: operator.group_status("mailer").lag == 0, "the cluster knows")
        refused = [event.stream for event in operator.read_all(types=["AddressRefused"])]

    kill(second)
    kill(third)
    assert (earlier.returncode, output) == (0, f"{CUSTOMERS} customers registered\n")
    assert sorted(letters(outbox)) == sorted(expected)
    assert sorted(refused) == sorted(f"customer-{number}" for number in range(9, CUSTOMERS, 10))


def test_an_interrupted_mailer_hands_over_at_once(cluster: RealCluster, tmp_path: Path) -> None:
    first = start(cluster, "--register", "20", str(tmp_path))
    until(lambda: len(letters(tmp_path)) == 18, "the letters are written")
    with rewind.connect(f"rewind://{cluster.servers}/shop", timeout=30) as operator:
        until(lambda: operator.group_status("mailer").lag == 0, "the last customer, who gets none, is refused")

        first.send_signal(2)
        output, _ = first.communicate(timeout=20)

        assert not any(row.owner for row in operator.group_status("mailer").partitions.values())
    assert first.returncode == 0
    assert output.endswith("interrupted; run it again to go on\n")
