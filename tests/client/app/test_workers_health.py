"""The probe and the metrics that workers serve with `listen`."""

import asyncio
import gc
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from http.client import HTTPConnection
from threading import Event

import pytest
from app_examples.domain import CODEC, Added, append, commands_on, refuse
from prometheus_client.parser import text_string_to_metric_families
from waiting import until

import rewind
from rewind import InvalidArgument
from rewind.app import (
    AsyncEffects,
    AsyncWorkers,
    Effects,
    Memory,
    Pause,
    Projection,
    ProjectionFailed,
    Timer,
    Timers,
    Workers,
    sqlite,
)
from rewind.app.base.health_server import CONNECTIONS_MAX
from rewind.app.base.runtimes import Asyncio
from rewind_node.testing import MemoryCluster

HOST = "127.0.0.77"  # No connection of another test takes a port of this address.


def free(host=HOST):
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as listener:
        return listener.getsockname()[:2]


def get(address, path):
    with closing(HTTPConnection(*address, timeout=30)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def metric(address, name):
    status, text = get(address, "/metrics")
    assert status == 200
    samples = [each for family in text_string_to_metric_families(text) for each in family.samples]
    return {each.labels["worker"]: each.value for each in samples if each.name == name}


def lags(address):
    return metric(address, "rewind_worker_lag_seconds")


def view(store, handle=lambda *_: None, name="view"):
    return Projection(store, name, CODEC, Memory(list), handle)


@pytest.mark.parametrize("host", [HOST, "::1"])
def test_a_worker_that_retries_is_live_and_lags_and_the_port_can_be_used_again(store, host):
    append(store, "s", 1)
    name, address = 'a "quoted" \\ näme', free(host)
    workers = Workers(view(store, name=name), Effects(store, "mail", CODEC, refuse, after=None), listen=address)

    for _ in range(2):
        with workers:
            until(lambda: lags(address)[name] == 0)
            assert lags(address)["mail"] > 0
            assert (get(address, "/livez?verbose"), get(address, "/")[0]) == ((200, "ok\n"), 404)
        with pytest.raises(ConnectionRefusedError):
            get(address, "/livez")


def test_the_metrics_count_the_failures_of_each_kind_of_worker(store, tmp_path):
    commands, address = commands_on(store), free()
    commands.execute("s", lambda _: [Added(1), Added(2), Timer.after("t", timedelta(0))])

    def in_sqlite(name, apply, **options):
        return Projection(store, name, CODEC, sqlite(tmp_path / name), apply, **options)

    def one_at_a_time(_, items):
        assert len(items) == 1

    def pause(*_):
        paused.set()
        raise Pause(60)

    paused, exact = Event(), {"view": 0, "paused": 0, "hook": 2, "bulk": 1, "parking": 2}
    workers = [
        view(store),
        Effects(store, "paused", CODEC, pause, after=None),
        *(Projection(store, "hook", CODEC, Memory(list), lambda *_: None, after_commit=refuse) for _ in range(2)),
        in_sqlite("bulk", refuse, apply_many=one_at_a_time),
        Effects(store, "parking", CODEC, refuse, after=None, max_attempts=1),
        in_sqlite("failing", refuse),
        Timers(commands, {"t": refuse}, prefix="s"),
    ]

    def has_counted():
        counts = metric(address, "rewind_worker_failures_total")
        return counts.pop("failing") and counts.pop("$timers s") and counts == exact

    with Workers(*workers, listen=address):
        until(paused.is_set)
        until(has_counted)


def test_the_probe_fails_once_a_worker_has_ended(store):
    address = free()
    with pytest.raises(ProjectionFailed), Workers(view(store, refuse), listen=address):  # noqa: PT012
        assert get(address, "/livez")[0] == 200
        append(store, "s", 1)
        until(lambda: get(address, "/livez")[0] == 503)


def test_a_probe_with_head_gets_the_status_without_a_body(store):
    address = free()
    with Workers(view(store), listen=address), socket.create_connection(address, 30) as connection:
        connection.sendall(b"HEAD /livez HTTP/1.1\r\n\r\n")
        head, _, body = connection.makefile("rb").read().partition(b"\r\n\r\n")
    assert (head.split()[1], body) == (b"200", b"")


def test_the_probe_does_not_claim_that_a_starting_worker_has_ended(store, monkeypatch):
    address, projection, answers = free(), view(store), []

    async def check():
        answers.append(get(address, "/livez"))

    monkeypatch.setattr(projection._runner, "check", check)
    with Workers(projection, listen=address):
        assert answers == [(503, "a worker is still starting, or has ended; see the log\n")]


def test_a_scrape_that_waits_and_fails_neither_holds_up_the_probe_nor_shows_the_error(store, monkeypatch):
    address, is_asked, may_fail = free(), Event(), Event()

    async def stuck(*_):
        is_asked.set()
        may_fail.wait()
        raise OSError("password=secret")

    monkeypatch.setattr((projection := view(store))._runner, "lag", stuck)
    with Workers(projection, listen=address), ThreadPoolExecutor(1) as pool:
        scrape = pool.submit(get, address, "/metrics")
        until(is_asked.is_set)
        probed = get(address, "/livez")[0]
        may_fail.set()

        status, text = scrape.result()

    assert (probed, status, "secret" in text) == (200, 200, False)
    assert float(text.splitlines()[2].split()[-1]) == pytest.approx(timedelta.max.total_seconds())


def test_silent_callers_hold_a_bounded_number_of_threads_and_do_not_hold_up_the_end(store, monkeypatch):
    monkeypatch.setattr("rewind.app.base.health_server._Handler.timeout", None)
    address = free()

    def is_live():
        with suppress(ConnectionError):
            return get(address, "/livez")[0] == 200

    with ExitStack() as callers, Workers(view(store), listen=address):
        silent = [callers.enter_context(socket.create_connection(address)) for _ in range(CONNECTIONS_MAX + 1)]
        assert silent[-1].recv(1) == b""
        silent[0].close()
        until(is_live)


def test_a_port_in_use_starts_no_worker_and_a_free_one_does(store):
    projection = view(store)
    with (
        socket.create_server((HOST, 0)) as taken,
        pytest.raises(InvalidArgument, match=r"already in use.*give each process a free port"),
        Workers(projection, listen=taken.getsockname()),
    ):
        pass

    assert not projection.is_running
    with Workers(projection, listen=free()):
        assert projection.is_running


@pytest.mark.parametrize("listen", ["127.0.0.1:8081", 8081, (HOST, "8081"), (HOST, 0), (HOST, 70_000)])
def test_anything_but_a_host_and_a_port_is_refused(store, listen):
    with pytest.raises(InvalidArgument, match="a host and a port, such as"), Workers(view(store), listen=listen):
        pass


def test_workers_of_asyncio_answer_and_fail_the_probe_while_their_loop_is_blocked(store, url, monkeypatch):
    append(store, "s", 1)
    address = free()

    async def run():
        async with (
            rewind.connect_async(url) as own,
            AsyncWorkers(AsyncEffects(own, "mail", CODEC, refuse, after=None), listen=address),
        ):
            assert (await asyncio.to_thread(lags, address))["mail"] > 0
            with monkeypatch.context() as patch:
                patch.setattr("rewind.app.workers.ANSWER_S", 0.01)
                assert get(address, "/livez") == (503, "TimeoutError; see the log\n")
            assert await asyncio.to_thread(get, address, "/livez") == (200, "ok\n")

    asyncio.run(run())
    with pytest.raises(ConnectionRefusedError):
        get(address, "/livez")


def test_a_cancelled_search_for_silent_partitions_leaves_no_errors_for_asyncio_to_log():
    """A scrape in an outage cancels it, when another worker's lag fails first."""
    unhandled = []

    async def run(cluster):
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context["message"]))
        async with rewind.connect_async(cluster.url) as own:
            await own.version("s")
            with cluster.unavailable():
                search = asyncio.create_task(Asyncio(own).silent_partitions(50_000))
                await asyncio.sleep(0)
                search.cancel()
                assert await Asyncio(own).silent_partitions(100_000) == [1, 2]  # It outlasts the first one's requests.
        del search
        gc.collect()

    with MemoryCluster(partitions=2) as cluster:
        asyncio.run(run(cluster))

    assert unhandled == []


def test_each_context_has_its_own_figure_and_one_that_is_unknown_hides_no_other(memory, store, url):
    address = free()

    async def fail(_):
        raise OSError

    with rewind.connect(memory.url) as default:
        views = view(store), view(default)
        views[0]._runner.lag = fail
        with Workers(*views, listen=address):
            family, _ = text_string_to_metric_families(get(address, "/metrics")[1])

    assert [(each.labels, each.value > 1e9) for each in family.samples] == [
        ({"context": url.rpartition("/")[2], "worker": "view"}, True),
        ({"worker": "view"}, False),
    ]
