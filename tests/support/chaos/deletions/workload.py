"""The worker of a client process that deletes: it appends, deletes, truncates, erases and reads in its own contexts.

All processes share the streams of `PEOPLE` and of the contexts with retention. Each also creates temporary contexts,
and deletes them again.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable
from random import Random
from typing import Any

import rewind
from chaos.deletions.calls import (
    ACKNOWLEDGED,
    PEOPLE,
    REFUSED,
    RETENTIONS,
    TEMPORARY,
    UNKNOWN,
    Read,
    Write,
    new_secret,
    seen,
)
from chaos.journal import Journal
from chaos.shells import Shell, origin_of, partitions_of
from chaos.work import EXPECTED_ERRORS, TIMEOUTS_S, now_us
from rewind import ContextNotFound, EventsDeleted, OutcomeUnknown, RewindError
from rewind.tokens import make_token, read_checkpoint

KINDS = {"append": 45, "delete": 5, "truncate": 6, "erase": 10, "read": 22, "scan": 5, "follow": 2, "rotate": 2}
PADDINGS = (0, 0, 0, 200, 3000, 9000)  # The largest events take several pages.
STREAMS = 12
FOLLOW_S = 1.0
RESCAN_CHANCE = 0.3


async def result_of(call: Any) -> Any:
    """Return the result of a call to a blocking or an asyncio store."""
    return await call if inspect.isawaitable(call) else call


class DeletionWorker:
    """One client that makes one call at a time. `base` is the store from which it opens its contexts."""

    def __init__(
        self, client: int, base: Shell, journal: Journal, random: Random, pause_s: float, stopping: Callable[[], bool]
    ) -> None:
        self._client = client
        self._number = 0
        self._base = base
        self._journal = journal
        self._random = random
        self._pause_s = pause_s
        self._stopping = stopping
        self._shells: dict[str, Shell] = {}
        self._checkpoints: dict[str, str] = {}
        self._temporary = ""

    async def run(self) -> None:
        """Make random calls until `stopping` returns true."""
        while not self._stopping():
            kind = self._random.choices(tuple(KINDS), tuple(KINDS.values()))[0]
            try:
                await getattr(self, f"_{kind}")()
            except (*EXPECTED_ERRORS, EventsDeleted) as error:
                self._journal.write("count", f"deleter's {kind} {type(error).__name__}")
            except RewindError as error:
                self._journal.write("surprise", f"deleter's {kind}: {type(error).__name__}: {error}")
            else:
                self._journal.write("count", f"deleter's {kind} ok")
            await asyncio.sleep(self._random.expovariate(1 / self._pause_s))
        for shell in self._shells.values():
            await shell.close()

    def _timeout(self) -> float:
        return self._random.choice(TIMEOUTS_S)

    def _stream(self) -> str:
        return f"person-{self._random.randrange(STREAMS)}"

    def _any_context(self) -> str:
        return self._random.choice((PEOPLE, PEOPLE, *RETENTIONS, self._temporary or PEOPLE))

    async def _open(self, name: str) -> Shell:
        if name not in self._shells:
            store = await result_of(self._base.store.with_context(name, timeout=self._timeout()))
            self._shells[name] = type(self._base)(store)
        return self._shells[name]

    # Writes.

    async def _write(self, shell: Shell, stream: str, operation: str, argument: Any, call: Callable[..., Any]) -> None:
        self._number += 1
        write = Write(origin_of(shell).context, shell.store.partition_of(stream), stream, operation, argument, now_us())
        record = "deletions", "write", self._client, self._number
        self._journal.write(*record, *write)
        try:
            result = await result_of(call(timeout=self._timeout()))
        except RewindError as error:
            outcome = UNKNOWN if isinstance(error, OutcomeUnknown) else REFUSED
            self._journal.write(*record, *write._replace(ended_us=now_us(), outcome=outcome))
            raise
        outcome, position = (ACKNOWLEDGED, result.position) if result else (REFUSED, 0)
        self._journal.write(*record, *write._replace(ended_us=now_us(), outcome=outcome, position=position))
        if operation != "append":
            await self._read_stream(shell, stream)  # It precedes the compaction, so the node must hide the events.

    async def _append(self) -> None:
        shell, stream = await self._open(self._any_context()), self._stream()
        events = [new_secret(self._random.choice(PADDINGS)) for _ in range(self._random.randint(1, 4))]
        ids = [event.id.hex for event in events]
        await self._write(shell, stream, "append", ids, lambda **more: shell.store.append(stream, events, **more))

    async def _delete(self) -> None:
        shell, stream, force = await self._open(self._any_context()), self._stream(), self._random.random() < 0.5
        delete = shell.store.delete_stream
        await self._write(shell, stream, "delete", None, lambda **more: delete(stream, force=force, **more))

    async def _truncate(self) -> None:
        shell, stream, force = await self._open(PEOPLE), self._stream(), self._random.random() < 0.5
        before = max(1, await shell.version(stream, timeout=self._timeout()) + 1 - self._random.randrange(8))
        truncate = shell.store.truncate_stream
        await self._write(
            shell, stream, "truncate", before, lambda **more: truncate(stream, before, force=force, **more)
        )

    async def _erase(self) -> None:
        shell, stream = await self._open(PEOPLE), self._stream()
        newest = await shell.version(stream, timeout=self._timeout())
        versions = [each for each in range(max(1, newest - 8), newest + 1) if self._random.random() < 0.2] or None
        erase = shell.store.erase
        await self._write(
            shell, stream, "erase", versions, lambda **more: erase(stream, versions or rewind.ALL, **more)
        )

    async def _rotate(self) -> None:
        """Delete the temporary context, or create the next one."""
        store = self._base.store
        if not self._temporary:
            self._number += 1
            name = f"{TEMPORARY}{self._client}-{self._number}"
            await result_of(store.create_context(name, self._random.random() < 0.5, timeout=self._timeout()))
            self._temporary = name
            return
        name, shell = self._temporary, await self._open(self._temporary)
        context, self._temporary = origin_of(shell).context, ""
        await self._shells.pop(name).close()
        self._journal.write("deletions", "context", context, False)
        await result_of(store.delete_context(name, timeout=self._timeout()))
        self._journal.write("deletions", "context", context, True)
        try:
            await self._open(name)
        except ContextNotFound:
            return
        self._journal.write("surprise", f"the context {name} was opened after its deletion")

    # Reads.

    async def _read(self) -> None:
        await self._read_stream(await self._open(self._any_context()), self._stream())

    async def _read_stream(self, shell: Shell, stream: str) -> None:
        is_fresh, begun_us = self._random.random() < 0.7, now_us()
        consistency = "linearizable" if is_fresh else "any"
        events, _ = await shell.read(stream, after=None, consistency=consistency, timeout=self._timeout())
        where = origin_of(shell).context, shell.store.partition_of(stream), stream
        self._journal.write("deletions", "read", *Read(*where, 0, None, is_fresh, begun_us, now_us(), seen(events)))

    async def _scan(self) -> None:
        await self._read_context(is_subscription=False)

    async def _follow(self) -> None:
        await self._read_context(is_subscription=True)

    async def _read_context(self, *, is_subscription: bool) -> None:
        """Read a context, or subscribe to it for a moment, from its beginning or from the last checkpoint."""
        name = self._any_context()
        shell = await self._open(name)
        origin, partitions = origin_of(shell), partitions_of(shell)
        if name not in self._checkpoints or self._random.random() < RESCAN_CHANCE:
            self._checkpoints[name] = make_token(origin, dict.fromkeys(partitions, 0))
        options = {"after": self._checkpoints[name], "skip_expired": name in RETENTIONS, "timeout": self._timeout()}
        begun_us, events = now_us(), []
        if is_subscription:
            reader = await shell.subscribe(**options)
            threading.Timer(FOLLOW_S, shell.close_soon, (reader,)).start()
        else:
            reader = shell.store.read_all(**options)
        while (event := await shell.next_of(reader)) is not None:
            events.append(event)
        after = read_checkpoint(self._checkpoints[name], origin, partitions)
        self._checkpoints[name] = reader.checkpoint
        for partition, through in read_checkpoint(reader.checkpoint, origin, partitions).items():
            own = seen(event for event in events if event.partition == partition)
            scope = origin.context, partition, None, after[partition], through if is_subscription else None
            self._journal.write("deletions", "read", *Read(*scope, not is_subscription, begun_us, now_us(), own))
