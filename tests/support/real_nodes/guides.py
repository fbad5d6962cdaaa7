"""The shell in which the manual's commands run."""

import os
import sys
from pathlib import Path


def shell_environment() -> dict[str, str]:
    """Return an environment in which a shell finds the programs under test."""
    return {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
