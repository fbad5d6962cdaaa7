"""Makes the programs of `deploy/benchmarks` importable, and leaves out what needs further programs."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "deploy" / "benchmarks"))

collect_ignore = ["installed"]  # `tox -e deploy,container` names its files
