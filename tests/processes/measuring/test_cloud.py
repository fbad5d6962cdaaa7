"""The imitation of cloud machines. Only lower bounds are asserted, which no load on the machine can break."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.root]

FOLDER = Path(__file__).parents[3] / "tests" / "benchmarks"
MEASURE = """
import os, socket, sys, time
from pathlib import Path
sys.path.append(sys.argv[1])
from tables import conditions, publish

def ms(action):
    began = time.monotonic()
    action()
    return 1000 * (time.monotonic() - began)

page = Path(sys.argv[2])
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as near:
    far = server.accept()[0]
    found = {"trip": ms(lambda: (near.send(b"?"), far.send(far.recv(1)), near.recv(1)))}
file = os.open(page.with_name("file"), os.O_CREAT | os.O_WRONLY | os.O_DSYNC)
found |= {"fsync": ms(lambda: os.fsync(file)), "fdatasync": ms(lambda: os.fdatasync(file))}
found["write"] = ms(lambda: os.pwrite(file, b"x", 0))
publish("times", {"conditions": conditions()}, found, page)
sys.exit(3)
"""


def test_a_program_gets_the_delays_and_its_results_replace_no_real_ones(tmp_path):
    program, page = tmp_path / "times.py", tmp_path / "RESULTS.md"
    real = "<!-- table: times/conditions -->\n\nreal\n\n<!-- end -->\n"
    program.write_text(MEASURE)
    page.write_text(real)
    delays = ["--sync-ms", "40.5", "--round-trip-ms", "60"]

    result = subprocess.run([sys.executable, FOLDER / "cloud.py", *delays, program, FOLDER, page], check=False)

    assert result.returncode == 3
    found = json.loads(page.with_suffix(".json").read_text())["times/cloud/40.5/60"]
    assert found.pop("trip") >= 60
    assert min(found.values()) >= 40.5
    assert page.read_text().startswith(real)
    assert "`cloud.py --sync-ms 40.5 --round-trip-ms 60 times.py " in page.read_text()
