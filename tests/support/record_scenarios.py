"""Record the outcomes of all scenarios, or of those named, so that a change of behaviour shows in the diff.

    python tests/support/record_scenarios.py [FILE…]

A file whose script or expectations fail is left unchanged, and the exit code is 1.
"""

import sys
from pathlib import Path

from scenarios.scenario import Scenario, all_scenarios
from scenarios.script import ExpectationError
from scenarios.selection import ScriptError


def record(path: Path) -> str | None:
    """Rewrite one file's outcomes and return None, or leave it as it is and return the error."""
    scenario = Scenario.load(path)
    try:
        lines = scenario.play()
    except (ExpectationError, ScriptError) as error:
        return str(error)
    if lines != scenario.lines:
        path.write_text("\n".join(lines) + "\n")
    return None


def main(paths: list[Path]) -> int:
    """Record and return the exit code."""
    errors = [error for path in paths if (error := record(path))]
    for error in errors:
        sys.stderr.write(f"{error}\n")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main([Path(argument) for argument in sys.argv[1:]] or all_scenarios()))
