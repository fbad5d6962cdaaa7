"""One factor for all tests that repeat something: seeds, examples, kills and rounds. `tox -e long` raises it."""

import os

FACTOR = int(os.environ.get("TEST_FACTOR", "1"))
IS_LONG = FACTOR > 1


def scaled(count: int) -> int:
    """Return how often to repeat what an ordinary run repeats `count` times."""
    return count * FACTOR


def long_only(*cases: object) -> tuple[object, ...]:
    """Return the cases in a long run, and none in an ordinary one."""
    return cases if IS_LONG else ()
