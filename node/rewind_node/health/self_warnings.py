"""A node's warnings about itself: each goes to the status of all nodes, to the log once, and into a gauge."""

from collections.abc import Sequence

from rewind_cluster.access.keys import without_secrets
from rewind_cluster.clock import microseconds
from rewind_cluster.planning.obstacles import shown_age
from rewind_cluster.settings import Settings
from rewind_node.state import State

LINES_MAX = 10  # of one topic, and
LINE_MAX = 500  # characters of one line: they are sent to every node each second


def set_warnings(state: State, topic: str, lines: Sequence[str], *, log: bool = True) -> None:
    """Replace the warnings of one topic, and log the changes."""
    # A line may quote a file or a path, which can hold a misplaced secret or bytes that are not UTF-8.
    lines = [without_secrets(line).encode(errors="replace").decode()[:LINE_MAX] for line in lines[:LINES_MAX]]
    before = state.warnings.pop(topic, [])
    state.metrics.warnings[topic] = len(lines)
    if lines:
        state.warnings[topic] = lines
    elif before:
        state.log.info("a warning no longer applies", topic=topic)
    for line in lines:
        if log and line not in before:
            state.log.warning(line, topic=topic)


def check_timestamps(state: State) -> None:
    """Warn if event timestamps, which never go back, are far ahead of this node's wall clock."""
    ahead_us = max(0, microseconds(state.clock.latest) - state.wall_us)
    ahead_s = state.metrics.timestamps_ahead = ahead_us // 1_000_000
    lines = []
    limit_us = (state.map.settings if state.map else Settings()).clock_lead_us
    if limit_us is not None and ahead_us > limit_us:
        lines.append(
            f"event timestamps are {shown_age(ahead_s)} ahead of its clock: set the clock if it is behind; if it is "
            "right, clocks were ahead earlier, and new events keep that time until the clocks reach it; "
            f"to accept that, run: rewind settings clock-lead {ahead_s // 86_400 + 1}d"
        )
    set_warnings(state, "clock", lines, log="clock" not in state.warnings)  # the figure in the line keeps changing
