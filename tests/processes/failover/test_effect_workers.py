"""Effect workers that are started, stopped and killed at random, beside calls of up to eight seconds."""

import subprocess
from collections import Counter, defaultdict
from contextlib import ExitStack
from random import Random
from signal import SIGINT, SIGKILL, SIGTERM, SIGUSR1
from typing import NamedTuple

import pytest
from app_examples import effect_worker
from app_examples.domain import WAIT_S
from fork_server import python_with
from long_runs import long_only, scaled
from waiting import until

import rewind
from rewind.app import Codec
from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.processes

SHORT_S = 4.5  # A call must end within five seconds, and its acknowledgement takes a moment too.


class Note(NamedTuple):
    time_s: float
    pid: int
    what: str
    stream: str
    version: int


def read_notes(path):
    rows = [line.split() for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]
    return [Note(float(time_s), int(pid), what, stream, int(version)) for time_s, pid, what, stream, version in rows]


def check(notes, versions, concurrency, killed):
    running, ended, final = defaultdict(dict), set(), set()
    for time_s, pid, what, stream, version in notes:
        if what == "begin":
            assert version == 1 or (stream, version - 1) in ended, "out of order"
            assert (stream, version) not in final, "repeated without a crash"
            assert stream not in running[pid]
            running[pid][stream] = time_s
            assert len(running[pid]) <= concurrency
        elif what == "end":
            ended.add((stream, version))
            if time_s - running[pid].pop(stream) < SHORT_S and pid not in killed:
                final.add((stream, version))
    assert Counter(stream for stream, _ in ended) == versions


@pytest.mark.parametrize("seed", range(scaled(1)))
@pytest.mark.parametrize("concurrency", [1, 3, 32])
def test_each_event_comes_in_order_and_only_a_kill_or_a_slow_call_repeats_one(tmp_path, concurrency, seed):
    random, codec, versions, killed = Random(f"{concurrency} {seed}"), Codec(effect_worker.Mail), Counter(), set()
    (path := tmp_path / "notes").touch()

    def start():
        arguments = cluster.url, path, str(concurrency), random.choice(["threads", "asyncio"])
        process = stack.enter_context(subprocess.Popen([*python_with("rewind"), effect_worker.__file__, *arguments]))
        stack.callback(process.kill)
        until(lambda: any(each.pid == process.pid for each in read_notes(path)))
        return process

    def append_and_await_a_call(longest_s):
        seen = len(read_notes(path))
        for seconds in [longest_s, *(random.choice([0, 0, 0.02, 0.5]) for _ in range(5 * concurrency))]:
            versions[stream := f"s-{random.randrange(3 * concurrency)}"] += 1
            store.append(stream, codec.encode(effect_worker.Mail(seconds)))
        until(lambda: any(each.what == "begin" and each.pid in workers for each in read_notes(path)[seen:]))
        return next(each.pid for each in read_notes(path)[seen:] if each.what == "begin" and each.pid in workers)

    with (
        MemoryCluster(partitions=4) as cluster,
        rewind.connect(cluster.url, timeout=WAIT_S) as store,
        ExitStack() as stack,
    ):
        workers = {each.pid: each for each in (start(), start())}
        signals = random.sample([SIGINT, SIGTERM, SIGUSR1, SIGKILL, SIGKILL], 5)
        for number, longest_s in zip(signals, random.sample([1, 1, 2, 3, 8], 5), strict=True):
            busy = workers.pop(append_and_await_a_call(longest_s))
            busy.send_signal(number)
            killed |= {busy.pid} if number == SIGKILL else set()
            workers[new.pid] = (new := start())
            assert busy.wait(WAIT_S) == (-SIGKILL if number == SIGKILL else 0)
        until(lambda: not store.group_status("e").lag)

        assert not store.parked("e")
    check(read_notes(path), versions, concurrency, killed)


@pytest.mark.parametrize("runtime", ["threads", *long_only("asyncio")])
def test_an_event_that_kills_its_process_is_parked_and_no_other_is(tmp_path, runtime):
    codec, workers = Codec(effect_worker.Mail), []
    (path := tmp_path / "notes").touch()

    def is_done():
        if not workers or workers[-1].poll() is not None:
            command = [*python_with("rewind"), effect_worker.__file__, cluster.url, path, "32", runtime]
            workers.append(stack.enter_context(subprocess.Popen(command)))
            stack.callback(workers[-1].kill)
        return [each.lag for each in store.groups()] == [0]

    with (
        MemoryCluster(partitions=2) as cluster,
        rewind.connect(cluster.url, timeout=WAIT_S) as store,
        ExitStack() as stack,
    ):
        for number in range(12):
            store.append(f"s-{number}", codec.encode(effect_worker.Mail(1.5 if number == 6 else 2, number == 6)))
        until(is_done, limit_s=2 * WAIT_S)

        assert [each.event.stream for each in store.parked("e")] == ["s-6"]
    assert len({each.stream for each in read_notes(path) if each.what == "end"}) == 11
