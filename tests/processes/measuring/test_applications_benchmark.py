"""The benchmark of `rewind.app`, at a small size."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

PROGRAM = Path(__file__).parents[3] / "deploy/benchmarks/applications.py"


@pytest.mark.parametrize(
    ("words", "lines"),
    [
        (["commands", "--rounds=1", "--commands=8", "--case=4 rival caches"], 4),
        (["timers", "--pending=50", "--due=10"], 6),
        (["reactor", "--events=10"], 3),
    ],
)
def test_it_prints_its_figures(words, lines):
    output = subprocess.check_output([sys.executable, PROGRAM, *words], text=True).splitlines()

    assert len(output) == lines
    assert float(output[-1].split()[-1].replace(",", "")) > 0
