"""The soak's client programs: `python -m chaos.soak.programs PROGRAM NAME DIRECTORY POSTGRESQL GATEWAY`.

Each runs until it is killed. An unexpected error in any thread ends it, which the harness reports.
"""

import asyncio
import ctypes
import json
import logging
import os
import signal
import sys
import threading
import time
import tomllib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import rewind
from chaos.soak import bank, exporting, mails
from chaos.soak.bank import ACCOUNTS, CODEC, PREFIX
from chaos.soak.bookkeeper import Bookkeeper
from chaos.soak.jobs import RETRY_S, as_job, retried
from chaos.soak.site import CALL_S, Journal, Site
from chaos.soak.writer import Writer
from rewind import app
from rewind_node.tools.local.parent_death import PR_SET_PDEATHSIG

logger = logging.getLogger(__name__)


def writer(site: Site, name: str) -> None:
    """Send commands until the soak ends."""
    with retried(site.connect) as store:
        Writer(site, store, speculative=name == "writer-a").run()
    _rest(site, name)


def forked_writer(site: Site, name: str) -> None:
    """Use a store, fork a writer that connects again, and go on using the store for as long as that writer lives."""
    with retried(site.connect) as store:
        retried(partial(bank.commands(store).load, ACCOUNTS[0]))
        if not (child := os.fork()):
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            writer(site, name)
        while not os.waitpid(child, os.WNOHANG)[0]:
            as_job(site, "the parent's read", partial(store.version, ACCOUNTS[0], timeout=CALL_S))
            time.sleep(1)


def bookkeeper(site: Site, name: str) -> None:
    """Close books and delete drafts until the soak ends."""
    with site.connect(timeout=CALL_S) as store:
        Bookkeeper(site, store).run()
    _rest(site, name)


def exporter(site: Site, name: str) -> None:
    """Export again and again."""
    with site.connect(timeout=CALL_S) as store:
        exporting.run(site, store)
    _rest(site, name)


def _rest(site: Site, name: str) -> None:
    site.write(Journal.STOPPED, name)
    threading.Event().wait()


def worker(site: Site, name: str) -> None:
    """Run the reactor, the effects, the timers and both projections, until one of them ends."""
    with retried(site.connect) as store, ExitStack() as stack:
        commands, mail = bank.commands(store, partial=True), partial(mails.send, site)
        workers = (
            app.Reactor(commands, "credit", CODEC, bank.credit, prefix=PREFIX, after=None),
            app.Effects(store, "mail", CODEC, mail, prefix=PREFIX, after=None, concurrency=mails.CONCURRENCY),
            app.Timers(commands, bank.timer_handlers(site), site.directory / f"{name}.db", prefix=PREFIX),
            bank.sqlite_projection(site, store, "live"),
            bank.postgresql_projection(site, store, "live"),
        )
        for each in workers:
            stack.enter_context(each)
        while all(each.is_running for each in workers):
            time.sleep(1)


def async_worker(site: Site, name: str) -> None:
    """Compete with `worker` on asyncio, except for the projection into PostgreSQL."""

    async def run() -> None:
        async with rewind.connect_async(credentials=site.credentials("bank")) as store, AsyncExitStack() as stack:
            commands = bank.commands(store, app.AsyncCommands, speculative=True, partial=True)
            threads = ThreadPoolExecutor(mails.CONCURRENCY)
            mail = partial(asyncio.get_running_loop().run_in_executor, threads, mails.send, site)
            workers = (
                app.AsyncReactor(commands, "credit", CODEC, bank.credit, prefix=PREFIX, after=None),
                app.AsyncEffects(store, "mail", CODEC, mail, prefix=PREFIX, after=None, concurrency=mails.CONCURRENCY),
                app.AsyncTimers(commands, bank.timer_handlers(site), site.directory / f"{name}.db", prefix=PREFIX),
                bank.sqlite_projection(site, store, "live", app.AsyncProjection),
            )
            for each in workers:
                await stack.enter_async_context(each)
            while all(each.is_running for each in workers):  # noqa: ASYNC110 - workers have no event for their end
                await asyncio.sleep(1)

    asyncio.run(run())


def reader(site: Site, _: str) -> None:
    """Subscribe to the bank and consume the clicks, both through the gateway."""
    after, receipts = "start", []

    def follow() -> None:
        nonlocal after
        with _request(site, f"/v1/subscribe?after={after}") as lines:
            for page in (json.loads(line.removeprefix(b"data: ")) for line in lines if line.startswith(b"data: ")):
                for event in page.get("events", ()):
                    site.write(Journal.FOLLOWED, event["stream"], event["version"])
                after = page.get("checkpoint", after)

    def poll() -> None:
        path = f"/v1/poll?group=statistics&context={bank.CLICKS}&skip_expired=true&limit=100"
        with _request(site, path, json.dumps({"ack": receipts})) as response:
            receipts[:] = [event["receipt"] for event in json.load(response)["events"]]

    threading.Thread(target=_repeat, args=(poll,), daemon=True).start()
    _repeat(follow)


@contextmanager
def _request(site: Site, path: str, body: str | None = None) -> Iterator[HTTPResponse]:
    key = tomllib.loads(site.credentials("bank").read_text())["secret-key"]
    headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
    with closing(HTTPConnection(site.gateway, timeout=CALL_S)) as connection:
        connection.request("POST" if body else "GET", path, body, headers)
        response = connection.getresponse()
        if response.status in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT):
            raise ConnectionError(response.read())
        assert response.status == HTTPStatus.OK, response.read()
        yield response


def _repeat(step: Callable[[], None]) -> None:
    while True:
        try:
            step()
        except (ConnectionError, TimeoutError) as error:
            logger.warning("trying again after %r", error)
        time.sleep(RETRY_S)


def _exit_after(failure: threading.ExceptHookArgs) -> None:
    logger.error("a thread has failed", exc_info=failure.exc_value)
    os._exit(1)


def main(program: str, name: str, directory: str, postgresql: str, gateway: str) -> None:
    """Run one of the programs."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    threading.excepthook = _exit_after
    programs = {
        each.__name__: each for each in (writer, forked_writer, bookkeeper, exporter, worker, async_worker, reader)
    }
    programs[program](Site(Path(directory), postgresql, gateway), name)


if __name__ == "__main__":
    main(*sys.argv[1:])
