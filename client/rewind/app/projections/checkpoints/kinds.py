"""The kind of checkpoint for each kind of `begin`."""

from rewind.app.base.runtimes import Asyncio, Runtime
from rewind.app.projections.checkpoints.base import Checkpoint, MemoryCheckpoint
from rewind.app.projections.checkpoints.claims import ClaimingCheckpoint
from rewind.app.projections.checkpoints.django_asyncio import AsyncDjangoCheckpoint
from rewind.app.projections.checkpoints.django_orm import DjangoCheckpoint, DjangoDatabase
from rewind.app.projections.checkpoints.sqlite_file import SqliteCheckpoint
from rewind.app.projections.databases import Memory, SqliteFile
from rewind.errors import InvalidArgument


def checkpoint_in(runtime: Runtime, begin: object, name: str, selection: str, wrapped: object = None) -> Checkpoint:
    """Return a projection's checkpoint. `wrapped`: the `django_atomic()` that `begin` has turned out to call."""
    if isinstance(begin, Memory):
        return MemoryCheckpoint(runtime, begin, name, selection)
    if isinstance(begin, SqliteFile):
        return SqliteCheckpoint(runtime, begin, name, selection)
    if isinstance(database := wrapped or begin, DjangoDatabase):
        own = DjangoCheckpoint(runtime, begin, name, selection, database)
        return AsyncDjangoCheckpoint(runtime, own) if isinstance(runtime, Asyncio) else own
    if not callable(begin) or hasattr(begin, "__enter__"):
        raise InvalidArgument("begin must be a function that opens a transaction, such as sqlite(path) or engine.begin")
    return ClaimingCheckpoint(runtime, begin, name, selection)
