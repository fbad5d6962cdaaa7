"""Rewind as the store of the library `eventsourcing`: set `PERSISTENCE_MODULE=rewind.eventsourcing`.

The library's concepts map to Rewind's as follows. An application is an ordered context. An aggregate is a stream. A
topic, a state and a notification ID are an event's type, data and position. A follower's tracking position is a mark.

The module needs the extra `eventsourcing`. The guide is `docs/develop/eventsourcing.md`.

A materialized view that you query belongs in a database: for the projection `Sales`, set
`SALES_PERSISTENCE_MODULE=eventsourcing.sqlite`. For a view that is stored as events, subclass `RewindTrackingRecorder`,
write with `insert_tracking`, and read inside `with self.datastore as store:`.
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
