"""`rewind.app` with real processes: rival caches, killed workers, failovers, a restore and a split."""

import multiprocessing
import random
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count, islice, permutations

import pytest
from app_examples.cache_faults import plant_stale_refusal
from app_examples.domain import (
    CODEC,
    LOG,
    WAIT_S,
    Added,
    append,
    commands_on,
    logged,
    record,
    ring,
    rival_command,
    run_effects,
    run_worker,
    stored,
)
from long_runs import scaled
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind.app import Erased, Projection, Timer, Timers, sqlite
from rewind_node.testing import MemoryCluster
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes

SEEDS = scaled(1)
FORKED = multiprocessing.get_context("forkserver")
FORKED.set_forkserver_preload(["rewind.app"])
EXPIRY_LAG_S = 5  # Expired events may affect a state for this long.


class Rivals:
    """Rounds of concurrent commands and deletions on one stream. Some order of each round must explain its answers."""

    def __init__(self, store, url, pools, seed):
        self.store, self.url, self.pools = store, url, pools
        self.random, self.numbers = random.Random(seed), count(100)
        append(store, "s", *range(100))
        self.history = [Added(n) for n in range(100)]  # by version; None is a tombstone or a truncated event
        self.first_versions = [(-float("inf"), 1)]  # each with the time by which it was true
        self.truncated_before = 1

    def play_round(self):
        lowest = max(first for seen_s, first in self.first_versions if seen_s < time.monotonic() - EXPIRY_LAG_S)
        running = []
        for pool in self.random.sample(self.pools, self.random.randint(1, len(self.pools))):
            call = self.random.choice(["append", "append", "refusal", "no-op"]), next(self.numbers)
            running.append((*call, pool.submit(rival_command, self.url, *call)))
        steps = self.delete() + [(kind, n, future.result()) for kind, n, future in running]
        events = list(self.store.read("s", after=None))
        first, left = events[0].version, [None if each.is_tombstone else CODEC.decode(each) for each in events]
        self.first_versions.append((time.monotonic(), first))
        for order in permutations(steps):
            history = self.replay(order, range(lowest, first + 1))
            if history and history[first - 1 :] == left:
                self.history = history
                return
        pytest.fail(f"no order explains the answers: {steps}")

    def delete(self):
        draw = self.random.random()
        if draw < 0.05:
            version = self.random.choice([version for version, value in enumerate(self.history, 1) if value][-10:])
            self.store.erase("s", [version])
            return [("erasure", version, None)]
        if draw < 0.1:
            self.truncated_before += 1
            self.store.truncate_stream("s", self.truncated_before)
            return [("truncation", self.truncated_before, None)]
        return []

    def replay(self, steps, first_versions):
        """Return the history after the steps, or None if an uncached command would have seen another state."""
        history = list(self.history)
        for kind, n, seen in steps:
            if kind == "erasure":
                history = [*history[: n - 1], Erased("Added"), *history[n:], None]
            elif kind == "truncation":
                history = [*[None] * (n - 1), *history[n - 1 :], None]
            elif all(seen != list(filter(None, history[first - 1 :])) for first in first_versions):
                return None
            elif kind == "append":
                history.append(Added(n))
        return history

    def play(self, rounds):
        for _ in range(rounds):
            self.play_round()

    def has_outlived_an_expiry(self):
        before_s = time.monotonic() - EXPIRY_LAG_S - 1
        return any(first > self.truncated_before and seen_s < before_s for seen_s, first in self.first_versions)


@contextmanager
def rivals_on(url, seed, plant=None):
    with ExitStack() as stack:
        pools = [stack.enter_context(ProcessPoolExecutor(1, FORKED, plant)) for _ in range(2)]
        yield Rivals(stack.enter_context(rewind.connect(url, timeout=WAIT_S)), url, pools, seed)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_rival_caches_give_only_the_answers_of_uncached_commands(make_cluster, seed):
    cluster = make_cluster(partitions=1).serve()
    with rivals_on(cluster.url, seed) as rivals, ThreadPoolExecutor(1) as background:
        rivals.store.set_retention("default", max_events=80)
        for _ in range(2):
            rivals.play(20)
            leader = cluster.leader(1)
            playing = background.submit(rivals.play, 30)
            time.sleep(random.Random(seed).uniform(0, 0.05))  # The kill is to fall into a round.
            cluster.kill(leader)
            playing.result()
            cluster.start_node(leader)
            cluster.wait_serving()
        while not rivals.has_outlived_an_expiry():
            rivals.play(1)
            time.sleep(0.1)  # leaves the processor to other tests


def test_a_planted_stale_refusal_is_found():
    with (
        MemoryCluster(partitions=1) as cluster,
        rivals_on(cluster.url, 0, plant_stale_refusal) as rivals,
        pytest.raises(pytest.fail.Exception, match=r"no order explains.*refusal"),
    ):
        rivals.play(500)


def test_timers_and_projections_take_effect_once_under_kills(cluster, tmp_path):
    database = sqlite(tmp_path / "view.db", LOG)
    with rewind.connect(cluster.url, timeout=WAIT_S) as store, ExitStack() as stack:
        commands = commands_on(store)

        def start(index):
            worker = FORKED.Process(target=run_worker, args=(cluster.url, tmp_path / "view.db", tmp_path / index))
            worker.start()
            stack.callback(worker.join)
            stack.callback(worker.kill)
            return worker

        workers = [start("a"), start("b")]
        for turn, index in enumerate(["a", "b", "lost-a", "lost-b"]):
            timer = Timer("t", datetime.now(UTC) + timedelta(seconds=0.3))
            for n in range(30):
                commands.execute(f"{turn}-{n}", lambda _, timer=timer: [timer], timeout=WAIT_S)
            for n in range(1, 30, 3):
                commands.execute(
                    f"{turn}-{n}", lambda state: [] if state else [Added(1), Timer.cancel("t")], timeout=WAIT_S
                )
            until(lambda turn=turn: commands.load(f"{turn}-0", timeout=WAIT_S).state)
            workers.pop(0).kill()
            workers.append(start(index))
            if turn == 1:
                cluster.kill(cluster.leader(1))
        watcher = Timers(commands, {}, tmp_path / "watcher", prefix="")
        until(lambda: not watcher.pending() and set(logged(database)) == set(stored(store)))

        assert logged(database) == stored(store) == sorted((f"{turn}-{n}", 3) for turn in range(4) for n in range(30))
        assert all(event.time >= CODEC.decode(event).at for event in store.read_all(types=["Rang"]))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_killed_effect_workers_deliver_each_event_in_order_and_repeat_it_only_with_its_key(cluster, tmp_path, seed):
    chance, streams, numbers, path = random.Random(seed), [f"s-{n}" for n in range(12)], count(), tmp_path / "calls"
    path.touch()

    def calls():
        return [line.split() for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]

    def start():
        worker = FORKED.Process(target=run_effects, args=(cluster.url, path))
        worker.start()
        stack.callback(worker.join)
        stack.callback(worker.kill)
        return worker

    with rewind.connect(cluster.url, timeout=WAIT_S) as store, ExitStack() as stack:
        workers = [start(), start()]
        for turn in range(4):
            goal, batch = len(calls()) + chance.randint(1, 100), list(islice(numbers, 20))
            for stream in streams:
                append(store, stream, *batch)
            until(lambda goal=goal: len(calls()) >= goal)
            workers.pop(chance.randrange(2)).kill()
            workers.append(start())
            if turn == 1:
                cluster.kill(cluster.leader(1))
        until(lambda: not store.group_status("e").lag)

    found, total = calls(), next(numbers)
    for stream in streams:
        own = [int(n) for name, n, _ in found if name == stream]
        assert list(dict.fromkeys(own)) == list(range(total))
    assert len({*map(tuple, found)}) == len({key for *_, key in found}) == total * len(streams) < len(found)


@pytest.mark.parametrize("flags", [[], ["--split", "2"]])
def test_timers_and_projections_survive_a_restore(make_cluster, tmp_path, flags):
    early, late = (datetime(year, 1, 1, tzinfo=UTC) for year in (2998, 2999))
    valid, ahead, index = (sqlite(tmp_path / name, LOG) for name in ("valid", "ahead", "index"))
    (tmp_path / "backup").mkdir()
    with MemoryCluster(partitions=2) as source, rewind.connect(source.url) as store:
        commands = commands_on(store)
        timers = Timers(commands, {"t": ring}, tmp_path / "index", prefix="")
        for n in range(8):
            commands.execute(f"s-{n}", lambda _: [Timer("t:early", early), Timer("t:late", late), Timer("t:no", late)])
            old_token = commands.execute(f"s-{n}", lambda _: [Timer.cancel("t:no")]).token
        assert timers.fire_due(early) == 8
        Projection(store, "log", CODEC, valid, record).catch_up()
        assert command("--servers", source.url, "backup", "run", tmp_path / "backup").code == 0
        with index() as tx:  # the index of a worker that was killed before it read its own events
            [checkpoint] = tx.execute("SELECT checkpoint FROM rewind_checkpoints")
            assert timers.fire_due(late) == 8
            tx.execute("UPDATE rewind_checkpoints SET checkpoint = ?", checkpoint)
        Projection(store, "log", CODEC, ahead, record).catch_up()
    cluster = make_cluster(nodes=1, partitions=4 if flags else 2)
    subprocess.run([*PROGRAM, "restore", tmp_path / "backup", *flags, *cluster._flags(cluster.nodes[0])], check=True)

    with rewind.connect(cluster.serve().url, timeout=WAIT_S) as store:
        commands = commands_on(store)
        assert Timers(commands, {"t": ring}, tmp_path / "index", prefix="").fire_due(late) == 8
        outcomes = [commands.load(f"s-{n}") for n in range(8)]
        one, other = (Projection(store, "log", CODEC, valid, record, batch=size) for size in (2, 3))
        with pytest.raises(rewind.DeadlineExceeded):
            one.wait_for(outcomes[0].token, timeout=1)
        with one, other:
            for token in (*(each.token for each in outcomes), old_token):
                one.wait_for(token, timeout=WAIT_S)

        assert [[rang.name for rang in each.state] for each in outcomes] == [["t:early", "t:late"]] * 8
        assert logged(valid) == stored(store)
        with pytest.raises(rewind.StaleCheckpoint):
            Projection(store, "log", CODEC, ahead, record).run()
