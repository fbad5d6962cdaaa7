"""Rewind as the store of the library `eventsourcing`: set `PERSISTENCE_MODULE=rewind.eventsourcing`.

An application is an ordered context, an aggregate a stream, a notification's ID an event's position, and what a
follower has processed a mark. It needs the extra `eventsourcing`. The guide is `client/EVENTSOURCING.md`.
"""

from rewind.eventsourcing.datastore import RewindDatastore
from rewind.eventsourcing.factory import RewindFactory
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
]
