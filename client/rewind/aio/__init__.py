"""The asyncio client. Each module mirrors the one of the same name in `rewind.blocking`."""

from rewind.aio.group import AsyncDelivery, AsyncGroup
from rewind.aio.readers import AsyncContextReader, AsyncEventReader, AsyncNameReader
from rewind.aio.store import AsyncStore, Connecting, connect_async
from rewind.aio.subscription import AsyncSubscription

__all__ = [
    "AsyncContextReader",
    "AsyncDelivery",
    "AsyncEventReader",
    "AsyncGroup",
    "AsyncNameReader",
    "AsyncStore",
    "AsyncSubscription",
    "Connecting",
    "connect_async",
]
