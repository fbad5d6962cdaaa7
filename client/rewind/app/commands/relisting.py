"""Writing a stream's pending timers again, so that its earlier `$timers` events may expire or be erased.

Unlike a command with `Timer.keep()`, this needs no state, so it also works on a stream that cannot be folded.
"""

from collections.abc import Callable
from typing import Any

from rewind.app.base.deadline import Deadline
from rewind.app.base.runtimes import Runtime
from rewind.app.commands.entries import Folded
from rewind.app.commands.folding import Loader
from rewind.app.commands.model import Model
from rewind.app.commands.stream_appends import CONFLICTS
from rewind.app.frozen_formats.timer_events import encode_timers, repeated_sources
from rewind.events import TIMERS_TYPE, NewEvent


async def list_timers_again(
    runtime: Runtime, model: Model[Any, Any], stream: str, deadline: Deadline, is_needed: Callable[[Folded[Any]], bool]
) -> None:
    """Append a stream's timers if it has any, and that `is_needed`. No timer that has fired meanwhile comes back."""
    loader, entry = Loader(runtime, model, deadline), None
    while True:
        loader.check_complete(stream, entry := await loader.load(stream, entry))
        if not entry.timers or not is_needed(entry):
            return
        events, repeated = repeated_sources(entry.timers, entry.timer_sources, {}, runtime.size_of)
        events.append(NewEvent(TIMERS_TYPE, encode_timers(entry.timers), metadata=repeated))
        try:
            await runtime.append(stream, events, entry.version, deadline.read_s(may_overrun=True))
        except CONFLICTS:
            deadline.lost_races += 1
            await runtime.sleep(deadline.backoff_s())
        else:
            return
