"""An effect worker's process, which notes the beginning and the end of each call.

An event says how long its call takes, and whether that then kills the process.

Arguments: URL, the file for the notes, the concurrency, and `threads` or `asyncio`. SIGUSR1 calls `stop`.
"""

import asyncio
import os
import signal
import sys
import time
from contextlib import suppress
from dataclasses import dataclass

import rewind
from rewind.app import AsyncEffects, Codec, Effects

MAX_ATTEMPTS = 3


@dataclass
class Mail:
    seconds: float
    is_poison: bool = False


def note(what, stream="-", version=0):
    os.write(FILE, f"{time.monotonic()} {os.getpid()} {what} {stream} {version}\n".encode())


def end(value, event):
    if value.is_poison:
        os.kill(os.getpid(), signal.SIGKILL)
    note("end", event.stream, event.version)


def in_threads():
    def perform(value, event, _):
        note("begin", event.stream, event.version)
        time.sleep(value.seconds)
        end(value, event)

    with rewind.connect(URL, timeout=90) as store:
        worker = Effects(store, "e", Codec(Mail), perform, **OPTIONS)
        signal.signal(signal.SIGUSR1, lambda *_: worker.stop())
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        note("ready")
        worker.run()


async def in_tasks():
    async def perform(value, event, _):
        note("begin", event.stream, event.version)
        await asyncio.sleep(value.seconds)
        end(value, event)

    async with rewind.connect_async(URL, timeout=90) as store:
        worker = AsyncEffects(store, "e", Codec(Mail), perform, **OPTIONS)
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, worker.stop)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        note("ready")
        await worker.run()


if __name__ == "__main__":
    _, URL, path, concurrency, runtime = sys.argv
    FILE = os.open(path, os.O_WRONLY | os.O_APPEND)
    OPTIONS = {"after": None, "max_attempts": MAX_ATTEMPTS, "concurrency": int(concurrency)}
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A process in the background inherits SIG_IGN.
    with suppress(KeyboardInterrupt, asyncio.CancelledError):
        in_threads() if runtime == "threads" else asyncio.run(in_tasks())
