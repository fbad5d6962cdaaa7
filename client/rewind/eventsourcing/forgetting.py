"""The erasure of an aggregate, together with the copies that its application has made."""

from contextlib import suppress
from datetime import datetime
from typing import Any
from uuid import UUID

from eventsourcing.application import AggregateNotFoundError, Application
from eventsourcing.persistence import ProgrammingError

from rewind.errors import ContextNotFound
from rewind.events import ALL
from rewind.eventsourcing.recorders import RewindRecorder
from rewind.eventsourcing.snapshots import CONTEXT_SUFFIX


def forget(application: Application[Any], aggregate_id: UUID | str) -> datetime:
    """Erase the events and snapshots of an aggregate, and remove it from this application object's cache.

    After an error, call it again. It needs the permission `--delete` for the application's context and for the context
    of its snapshots.

    Args:
        application: An application that is stored in Rewind.
        aggregate_id: The ID of the aggregate.

    Returns:
        The time that `gone_before` must pass until the content is in no node's files.

    Raises:
        AggregateNotFoundError: There is no such aggregate. If events have expired, its ID still gets a tombstone.

    Without Python, run `rewind erase ID --all` in both contexts. If you erase only the events, the snapshots stay until
    an application with `--delete` tries to load the aggregate. Snapshots alone may be deleted at any time.

    A follower that lags may see only the aggregate's later events. With `AGGREGATE_CACHE_FASTFORWARD=n`, another
    process's cache never notices an erasure, so call `forget` there too, or restart that process.
    """
    if not isinstance(application.recorder, RewindRecorder):
        raise ProgrammingError(f"{application.name} is not stored in Rewind; check its PERSISTENCE_MODULE")
    datastore, stream = application.recorder.datastore, str(aggregate_id)
    with datastore as store:
        # The events go first, so that no new snapshot can be taken of them.
        results = [store.erase(stream, ALL)]
        with suppress(ContextNotFound):  # Snapshots may exist although this application object takes none.
            results.append(store.with_context(datastore.context + CONTEXT_SUFFIX).erase(stream, ALL))
    if application.repository.cache is not None:
        with suppress(KeyError):
            application.repository.cache.get(
                aggregate_id if application.recorder.text_ids else UUID(stream), evict=True
            )
    if not any(results):
        raise AggregateNotFoundError(f"{application.name} has no aggregate {stream!r}, or all its events have expired")
    return max(result.time for result in results if result is not None)
