"""Rewind as the store of the library `eventsourcing`: set `PERSISTENCE_MODULE=rewind.eventsourcing`.

The library's concepts map to Rewind's as follows. An application is an ordered context. An aggregate is a stream. A
topic, a state and a notification ID are an event's type, data and position. A follower's tracking position is a mark.

The module needs the extra `eventsourcing`. The guide is `docs/develop/eventsourcing.md`.

A materialized view that you query belongs in a database: for the projection `Sales`, set
`SALES_PERSISTENCE_MODULE=eventsourcing.sqlite`. For a view that is stored as events, subclass `RewindTrackingRecorder`,
write with `insert_tracking`, and read inside `with self.datastore as store:`.

These are the rarer differences from the library's modules for SQLite and PostgreSQL:

- Versions must start at 0 or 1 and have no gaps. Notification IDs have gaps only after a deletion.
- Snapshots of several aggregates are validated together, but not written atomically.
- If a revert of the disks loses events that the aggregate cache may have, loading and saving raise `ProgrammingError`
  until the application restarts. Snapshots of lost events are ignored.
- Export and import keep notification IDs and tracking, if you stop the application first.
"""

from rewind.eventsourcing.datastore import RewindDatastore
from rewind.eventsourcing.factory import RewindFactory
from rewind.eventsourcing.forgetting import forget
from rewind.eventsourcing.recorders import (
    RewindAggregateRecorder,
    RewindApplicationRecorder,
    RewindProcessRecorder,
    RewindTrackingRecorder,
)

__all__ = [
    "RewindAggregateRecorder",
    "RewindApplicationRecorder",
    "RewindDatastore",
    "RewindFactory",  # the library looks for exactly one factory here
    "RewindProcessRecorder",
    "RewindTrackingRecorder",
    "forget",
]
