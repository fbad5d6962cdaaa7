"""External commands that the harness runs, with their error message if they fail."""

import subprocess
from collections.abc import Sequence

WAIT_MAX_S = 30.0


class CommandError(Exception):
    """An external command has failed."""


def run(*command: str, given: str = "") -> str:
    """Run a command with `given` as its standard input, and return its output."""
    try:
        done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False)
    except FileNotFoundError:
        raise CommandError(f"{command[0]} is not installed") from None
    except subprocess.TimeoutExpired:
        raise CommandError(f"{' '.join(command)} has not ended within {WAIT_MAX_S:.0f} s") from None
    if done.returncode:
        complaint = (done.stderr or done.stdout).strip().splitlines()
        raise CommandError(f"{' '.join(command)}: {complaint[-1] if complaint else f'exit code {done.returncode}'}")
    return done.stdout


def try_all(*commands: Sequence[str]) -> None:
    """Run clean-up commands, ignoring failures: one that fails had nothing to do."""
    for command in commands:
        try:
            run(*command)
        except CommandError:
            continue
