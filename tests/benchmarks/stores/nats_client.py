"""Publishes and reads through nats-py."""

import asyncio
import json
from asyncio import Future
from collections.abc import Mapping, Sequence
from typing import Any, Self
from zlib import crc32

import nats
from nats.aio.client import Client as Connection
from nats.aio.msg import Msg
from nats.js.api import DeliverPolicy
from nats.js.errors import BadRequestError

from stores.nats_servers import STREAM
from stores.system import PARTITIONS, Client

EXPECTED_SUBJECT_SEQUENCE = "Nats-Expected-Last-Subject-Sequence"
NEW = {EXPECTED_SUBJECT_SEQUENCE: "0"}
PENDING_MAX = 1 << 17  # messages published and not yet acknowledged: far more than are ever in flight
SUBJECT_IN_PROGRESS = 10164  # A transient refusal, seen with `sync_interval: always`. A real conflict is 10071.
RETRIES_MAX = 1000
READ_BATCH = 1000  # more than any command reads


def _partition(stream: str) -> int:
    return crc32(stream.encode()) % PARTITIONS


class NatsClient(Client):
    """A client of the cluster."""

    def __init__(self, connection: Connection, errors: list[Exception]) -> None:
        self._connection = connection
        self._errors = errors
        self._jetstream = connection.jetstream(timeout=30, publish_async_max_pending=PENDING_MAX)
        self._inbox = connection.new_inbox()
        self._reads: dict[str, tuple[list[int], asyncio.Event]] = {}  # by reply subject: sequences, and their end

    @classmethod
    async def connect(cls, address: Mapping[str, Any], in_flight: int) -> Self:  # noqa: ARG003 - it has its own limits
        """Connect."""
        errors: list[Exception] = []

        async def note(error: Exception) -> None:
            errors.append(error)

        client = cls(await nats.connect(list(address["servers"]), error_cb=note), errors)
        await client._connection.subscribe(f"{client._inbox}.>", cb=client._receive)
        return client

    async def append(self, stream: str, events: Sequence[bytes]) -> Future[Any]:
        """Publish the events one by one; done when all are acknowledged."""
        if self._errors:  # a refusal reaches the library's error callback, and never the future of what was refused
            raise self._errors[0]
        subject = f"p{_partition(stream)}.{stream}"
        # Only the first event's preceding sequence number is known in advance.
        futures = [
            await self._jetstream.publish_async(subject, data, headers=dict(NEW) if number == 0 else None)
            for number, data in enumerate(events)
        ]
        return futures[0] if len(futures) == 1 else asyncio.gather(*futures)

    async def read(self, events: int) -> int:
        """Read all streams by ordered consumers, at the same time."""
        count = 0
        enough = asyncio.Event()

        async def take(message: Msg) -> None:
            nonlocal count
            count += bool(message.subject and message.data)
            if count >= events:
                enough.set()

        subscriptions = [
            await self._jetstream.subscribe(
                f"p{number}.*",
                stream=STREAM.format(number),
                cb=take,
                ordered_consumer=True,
                deliver_policy=DeliverPolicy.ALL,
                pending_msgs_limit=-1,
                pending_bytes_limit=-1,
            )
            for number in range(PARTITIONS)
        ]
        await enough.wait()
        for subscription in subscriptions:  # or they would receive all that later workloads append
            await subscription.unsubscribe()
        return min(count, events)

    async def read_after(self, stream: str, version: int) -> list[int]:
        """Read by a direct get of a batch. A stream has one such read at a time."""
        number = _partition(stream)
        request = {"seq": version + 1, "next_by_subj": f"p{number}.{stream}", "batch": READ_BATCH}
        reply = f"{self._inbox}.{stream}"
        self._reads[reply] = [], asyncio.Event()
        sequences, ended = self._reads[reply]
        await self._connection.publish(
            f"$JS.API.DIRECT.GET.{STREAM.format(number)}", json.dumps(request).encode(), reply
        )
        await ended.wait()
        return sequences

    async def _receive(self, message: Msg) -> None:
        sequences, ended = self._reads[message.subject]
        if message.data and message.headers:
            sequences.append(int(message.headers["Nats-Sequence"]))
        else:  # a status: the end of the batch, or nothing was found
            del self._reads[message.subject]
            ended.set()

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        """Publish with the subject's last sequence expected."""
        subject, headers = f"p{_partition(stream)}.{stream}", {EXPECTED_SUBJECT_SEQUENCE: str(version)}
        for _ in range(RETRIES_MAX):
            try:
                return (await self._jetstream.publish(subject, data, headers=headers)).seq
            except BadRequestError as error:
                if error.err_code != SUBJECT_IN_PROGRESS:
                    raise
                await asyncio.sleep(0.001)
        raise TimeoutError(f"NATS keeps refusing to publish to {subject}")

    async def close(self) -> None:
        """Disconnect."""
        await self._connection.close()
