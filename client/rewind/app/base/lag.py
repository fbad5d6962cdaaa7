"""A worker's lag: how long the oldest work that it has not done has been waiting, by the cluster's clock."""

from datetime import datetime, timedelta
from typing import Any

from rewind.app.base.runtimes import Runtime
from rewind.arguments import check_timeout
from rewind.calls.calls import After
from rewind.events import time_of
from rewind_cluster.util.formatting import MICROSECOND


async def age_of(runtime: Runtime, time: datetime, partition: int, timeout_s: float) -> timedelta:
    """Return the time since a moment by the clock of a partition's leader, because this machine's may be wrong."""
    return time_of(await runtime.leaders_timestamp(partition, check_timeout(timeout_s))) - time


async def age_of_next_event(runtime: Runtime, after: After, timeout_s: float, **selection: Any) -> timedelta:
    """Return the age of the first selected event after a checkpoint, or zero if there is none."""
    selection["ordered"] = True
    reader = runtime.store.read_all(after=after, limit=1, timeout=timeout_s, **selection)
    if not (first := await runtime.take(reader, 1)):
        return timedelta(0)
    return max(await age_of(runtime, first[0].time, first[0].partition, timeout_s), MICROSECOND)
