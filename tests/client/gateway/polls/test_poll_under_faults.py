"""Workers that stall, die, answer late and answer twice, while gateways and nodes are killed.

Each request goes to either of two gateways, as through a balancer without stickiness. A seed decides the fate of each
delivery and the order of the kills; the threads' timing is the machine's.
"""

import http.client
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import product
from random import Random

import pytest
from gateways.running import Caller
from long_runs import scaled
from planted.plant import Change, Plant, planted
from real_nodes.cluster import RealCluster
from waiting import until

import rewind
from rewind import NewEvent
from rewind.gateway.polls.leases import Leases, _Lease
from rewind_node.tools.local.demo import free_port_base

SEEDS = scaled(1)
STREAMS = [f"order-{number}" for number in range(12)]
WORKERS = 6
LEASE_S = 1  # It is over before another gateway can take a partition, so no fault excuses overlapping handlers.
FATES = {"ack": 10, "ack twice": 2, "stall": 2, "die": 1, "nack": 1, "release": 1, "park": 1}
FINISHING = ("ack", "ack twice", "park")


@dataclass
class Delivery:
    """An event that a worker has got. Its lease began after `asked_s`."""

    place: tuple[str, int]
    receipt: str
    attempt: int
    fate: str
    asked_s: float
    got_s: float
    answered_s: float = float("inf")

    @property
    def held_until_s(self):
        """The time until which its lease was certainly running."""
        return min(self.answered_s, self.asked_s + LEASE_S)


@dataclass
class Workers:
    """The workers of a group, and their history. Each request goes to any of the gateways."""

    seed: int
    gateways: list[Caller]
    deliveries: list[Delivery] = field(default_factory=list)
    finished_s: dict[tuple[str, int], float] = field(default_factory=dict)  # When a handler first finished an event.
    faults: list[str] = field(default_factory=list)
    _counts: Counter = field(default_factory=Counter)
    _stalled: dict[tuple[str, int], Delivery] = field(default_factory=dict)
    _stopping: threading.Event = field(default_factory=threading.Event)

    @contextmanager
    def running(self):
        with ThreadPoolExecutor(WORKERS) as pool:
            workers = [pool.submit(self._work, Random(f"{self.seed} {number}")) for number in range(WORKERS)]
            try:
                yield
            finally:
                self._stopping.set()
                for each in workers:
                    each.result()

    def _poll(self, random, answers, limit):
        """Send a request until it has an answer. Return the page, and when the last try began."""
        while not self._stopping.is_set():
            asked_s, query = time.monotonic(), {"limit": limit, "wait": 1, "lease": LEASE_S, "max_attempts": 1000}
            with suppress(OSError, http.client.HTTPException):
                answer = random.choice(self.gateways).post("/v1/poll", answers, group="g", **query)
                if answer.status == 200:
                    return answer.json, asked_s
                assert answer.status in (421, 503), answer.json
            self._stopping.wait(0.05)
        return {"events": [], "stale": answers.get("ack", [])}, 0

    def _work(self, random):
        answers = {}
        while not self._stopping.is_set():
            page, asked_s = self._poll(random, answers, 3)
            deliveries = [self._record(event, asked_s) for event in page["events"]]
            answers = defaultdict(list)
            for delivery in deliveries:
                self._handle(random, delivery, answers)

    def _record(self, event, asked_s):
        place = event["stream"], event["version"]
        self._counts[place] += 1
        [fate] = Random(f"{self.seed} {place} {self._counts[place]}").choices(list(FATES), list(FATES.values()))
        delivery = Delivery(place, event["receipt"], event["attempt"], fate, asked_s, time.monotonic())
        self.deliveries.append(delivery)
        if event["data"] != list(place):
            self.faults.append(f"other data: {event}")
        return delivery

    def _handle(self, random, delivery, answers):
        place, receipt, fate = delivery.place, delivery.receipt, delivery.fate
        if late := self._stalled.pop(place, None):  # That handler wakes up, now that the event has come again.
            self.finished_s.setdefault(place, time.monotonic())
            late.answered_s = time.monotonic()
            is_stale = self._poll(random, {"ack": [late.receipt]}, 0)[0]["stale"]
            if not is_stale and late.attempt < delivery.attempt and late.receipt.split("-")[0] == receipt.split("-")[0]:
                self.faults.append(f"a late answer has counted: {late}")
        if fate == "stall":
            self._stalled[place] = delivery
        if fate in ("stall", "die"):
            return
        delivery.answered_s = time.monotonic()
        if fate in FINISHING:
            self.finished_s.setdefault(place, delivery.answered_s)
        if fate == "ack twice":
            self._poll(random, {"ack": [receipt]}, 0)
            if not self._poll(random, {"ack": [receipt]}, 0)[0]["stale"]:
                self.faults.append(f"an answer has counted twice: {delivery}")
        else:
            details = {"nack": {"retry_after": 0.1}, "park": {"reason": "its fate"}}.get(fate)
            answers[fate].append({"receipt": receipt, **details} if details else receipt)

    def check(self, versions):
        """Return the broken promises, once the group's lag is 0."""
        faults, previous = list(self.faults), {}
        faults += [f"lost: {each}" for each in product(STREAMS, range(1, versions + 1)) if each not in self.finished_s]
        for delivery in sorted(self.deliveries, key=lambda each: each.got_s):
            stream, version = delivery.place
            if version > 1 and self.finished_s.get((stream, version - 1), float("inf")) > delivery.got_s:
                faults.append(f"out of order: {delivery}")
            before = previous.get(stream)
            if before and delivery.got_s < min(before.held_until_s, delivery.held_until_s):
                faults.append(f"overlap: {before} and {delivery}")
            previous[stream] = delivery
        return faults


def append_round(store, version):
    for stream in STREAMS:
        store.append(stream, NewEvent("T", f'["{stream}", {version}]'.encode()), version - 1)


def wait_until_settled(store):
    until(lambda: [each.lag for each in store.groups()] == [0], "the group has no lag")


@pytest.mark.processes
@pytest.mark.parametrize("seed", range(SEEDS))
def test_no_event_is_lost_and_streams_keep_their_order(tmp_path, start, seed):
    random, kills = Random(seed), ["gateway", "gateway", "node", "stopped gateway"]
    random.shuffle(kills)
    with (
        RealCluster(tmp_path / "cluster", nodes=3, partitions=4, port_base=free_port_base(3)) as cluster,
        rewind.connect(cluster.serve().url, timeout=60) as store,
    ):
        words = ("--servers", cluster.servers, "gateway", "--listen", "127.0.0.1:0")
        gateways = [start(*words) for _ in range(2)]
        workers = Workers(seed, [Caller(each.url()) for each in gateways])

        with workers.running():
            for version, kill in enumerate(kills, 1):
                append_round(store, version)
                until(lambda v=version: any(each.place[1] == v for each in workers.deliveries), "work is begun")
                if kill == "node":
                    cluster.kill(node := cluster.leader(random.randint(1, 4)))
                    cluster.start_node(node)
                    continue
                victim = random.randrange(2)
                if kill == "stopped gateway":
                    assert gateways[victim].terminate() == 0
                gateways[victim].close()
                assert "Traceback" not in gateways[victim].log
                gateways[victim] = start(*words)
                workers.gateways[victim] = Caller(gateways[victim].url())
            append_round(store, len(kills) + 1)
            wait_until_settled(store)
        parked = {(each.event.stream, each.event.version) for each in store.parked("g")}

    assert workers.check(len(kills) + 1) == []
    assert parked <= {each.place for each in workers.deliveries if each.fate == "park"}
    assert {each.fate for each in workers.deliveries} >= {"stall", "ack twice"}


PLANTS = {
    "lost": Change(_Lease.expire, "- self.nack(0)\n+ self.ack()"),
    "a late answer has counted": Change(
        Leases.grant,
        "- receipt = self.receipts.issue()\n+ receipt = self.receipts._prefix + f'{stream[2]}/{held.position}'",
    ),
}


@pytest.mark.slow
@pytest.mark.usefixtures("not_waiting_for_answers")
@pytest.mark.parametrize("fault", PLANTS)
def test_a_planted_bug_is_found(store, make_caller, fault):
    for version in (1, 2, 3):
        append_round(store, version)
    workers = Workers(0, [make_caller(), make_caller()])

    with planted(Plant(fault, "", "", 7, (), (PLANTS[fault],))), workers.running():
        wait_until_settled(store)

    assert any(each.startswith(fault) for each in workers.check(3))
