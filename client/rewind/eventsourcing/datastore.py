"""The connection through which the library `eventsourcing` uses one context, and the translation of errors.

The library's storage adapters, its *recorders*, make every call inside `with datastore as store:`.
"""

import weakref
from os import getpid  # noqa: TID251 - this is outside the I/O-free core

from eventsourcing.persistence import (
    DataError,
    IntegrityError,
    InterfaceError,
    OperationalError,
    PersistenceError,
    ProgrammingError,
)

from rewind import errors
from rewind.blocking.store import Store
from rewind.urls import Target

ERRORS: dict[type[errors.RewindError], type[PersistenceError]] = {
    errors.WrongExpectedVersion: IntegrityError,
    errors.ConditionFailed: IntegrityError,
    errors.StaleMark: IntegrityError,
    errors.TooLarge: DataError,
    errors.Closed: InterfaceError,
    errors.ProtocolError: InterfaceError,
}


def translated(error: errors.RewindError) -> PersistenceError:
    """Return the library's error for one of the store's."""
    if isinstance(error, errors.OutcomeUnknown):  # its advice applies only to direct users of the store
        return OperationalError("the cluster did not answer in time, and may have recorded it: read before retrying")
    if isinstance(error, errors.EventsDeleted):  # and so does this one's
        return DataError("events that this call depends on were deleted or erased, or have expired")
    return ERRORS.get(type(error), OperationalError if error.retriable else ProgrammingError)(str(error))


class RewindDatastore:
    """One context. `with datastore as store:` gives this process's store, and translates errors to the library's.

    `create`: whether to create the context if it is missing.
    """

    def __init__(self, target: Target, *, ordered: bool, create: bool) -> None:
        self.context = target.context
        self._target = target
        self._ordered = ordered
        # Keyed by process ID, because servers fork their workers after the application is created.
        self._stores: dict[int, Store] = {}
        # Close on garbage collection too, because the library never closes the factory of a materialised view.
        self._close = weakref.finalize(self, _close_all, self._stores)
        self._close.atexit = False
        self._open(create=create)

    def __enter__(self) -> Store:
        return self._stores.get(getpid()) or self._open(create=False)

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if isinstance(error, errors.RewindError):
            raise translated(error) from error

    def close(self) -> None:
        """Close the connection permanently."""
        self._close()

    def _open(self, *, create: bool) -> Store:
        if not self._close.alive:
            raise InterfaceError("the application is closed; make a new one")
        store = Store(self._target)
        try:
            self._find_context(store, create=create)
            # If threads race to connect, the first wins. No lock is used, because a fork could leave it held forever.
            return self._stores.setdefault(getpid(), store)
        except errors.RewindError as error:
            raise translated(error) from error
        finally:
            if self._stores.get(getpid()) is not store:
                store.close()

    def _find_context(self, store: Store, *, create: bool) -> None:
        """Open the context before trying to create it, because the application may lack that permission."""
        name = self.context
        try:
            context = store.open_context()
        except errors.ContextNotFound:
            if not create:
                raise
            store.create_context(name, self._ordered)
            context = store.open_context()
        if context.max_age is not None or context.max_events is not None:
            raise ProgrammingError(f"context {name!r} has a retention, but the library needs all events; lift it")
        if self._ordered and not _is_ordered(store):
            raise ProgrammingError(f"context {name!r} is not ordered; set another REWIND_CONTEXT_PREFIX")


def _is_ordered(store: Store) -> bool:
    try:
        store.read_all(reverse=True, limit=0, ordered=False)  # Only an ordered context allows it. It sends nothing.
    except errors.InvalidArgument:
        return False
    return True


def _close_all(stores: dict[int, Store]) -> None:
    for store in list(stores.values()):
        store.close()
