"""Reactors and nodes that are killed at random while orders reserve and release stock."""

import multiprocessing
import os
import signal
from collections import defaultdict
from contextlib import ExitStack
from random import Random

import pytest
from app_examples.domain import WAIT_S
from app_examples.stock import ORDERS, STOCK, Ordered, Withdrawn, plant_missing_receipt, run_reactor
from long_runs import scaled
from waiting import until

import rewind
from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.processes

SEEDS = scaled(1)
FORKED = multiprocessing.get_context("forkserver")
FORKED.set_forkserver_preload(["rewind.app"])
ITEMS = ["pen", "ink", "nib"]


class Shop:
    """Rounds of orders, each with a fault, after which the stock must be as if every event had been handled once."""

    def __init__(self, cluster, stack, seed, plant=None):
        self.cluster, self.stack, self.random, self.plant = cluster, stack, Random(seed), plant
        self.store = stack.enter_context(rewind.connect(cluster.url, timeout=WAIT_S))
        self.store.reset_group("reserve", None)
        self.reactors = [self.start(is_async=False), self.start(is_async=True)]
        self.effects = defaultdict(list)  # for each item and order: the types, with the versions of their causes

    def start(self, *, is_async):
        process = FORKED.Process(target=run_reactor, args=(self.cluster.url, is_async, self.plant))
        process.start()
        self.stack.callback(process.join)
        self.stack.callback(process.kill)
        return process

    def play_round(self, number, *, kills_node, freezes=False):
        until(
            lambda: sum(bool(member.holds) for member in self.store.group_status("reserve").members) == 2, poll_s=0.25
        )
        before = self.written()
        commands = sum(self.order(f"order-{number}-{n}") for n in range(16))
        enough = before + self.random.randint(commands // 4, commands // 3)
        until(lambda: self.written() >= enough or not self.store.group_status("reserve").lag, poll_s=0.01)
        index = self.random.randrange(2)
        victim = self.reactors[index]
        os.kill(victim.pid, signal.SIGSTOP if freezes else signal.SIGKILL)
        if not freezes:
            self.reactors[index] = self.start(is_async=bool(index))
        if kills_node:
            self.cluster.kill(node := self.cluster.leader(self.random.choice(self.partitions())))
            self.cluster.start_node(node)
            self.cluster.wait_serving()
        until(lambda: not self.store.group_status("reserve").lag, poll_s=0.25)
        if freezes:  # It goes on with events that the other has long handled.
            os.kill(victim.pid, signal.SIGCONT)
            until(
                lambda: sum(bool(member.holds) for member in self.store.group_status("reserve").members) == 2,
                poll_s=0.25,
            )
        self.check()

    def order(self, order):
        """Append an order's random history, note its right effects, and return the number of its commands."""
        kinds = [self.random.choice([Ordered, Withdrawn]) for _ in range(6)]
        values = [kind(self.random.sample(ITEMS, self.random.randint(1, 2))) for kind in kinds]
        for version, value in enumerate(values, 1):
            for item in value.items:
                effects = self.effects[f"stock-{item}", order]
                if isinstance(value, Ordered) != bool(len(effects) % 2):
                    effects.append(("Reserved" if isinstance(value, Ordered) else "Released", f"{order}:{version}"))
        self.store.append(order, list(map(ORDERS.encode, values)), rewind.NO_STREAM)
        return sum(len(value.items) for value in values)

    def partitions(self):
        return sorted(self.store.group_status("reserve").partitions)

    def written(self):
        return sum(self.store.version(f"stock-{item}") for item in ITEMS)

    def check(self):
        found = defaultdict(list)
        for event in self.store.read_all(prefix="stock-", types=STOCK.types):
            found[event.stream, STOCK.decode(event).order].append((event.type, event.metadata["causation_id"]))
        assert found == {key: effects for key, effects in self.effects.items() if effects}, "wrong effects"
        assert not self.store.group_status("reserve").parked


@pytest.mark.parametrize("seed", range(SEEDS))
def test_each_effect_is_there_once_and_in_order(cluster, seed):
    with ExitStack() as stack:
        shop = Shop(cluster, stack, seed)
        for number in range(3):
            shop.play_round(number, kills_node=number == 0 or shop.random.random() < 0.5, freezes=number == 1)


def test_the_planted_lack_of_a_receipt_is_found():
    def play(shop):
        for number in range(8):
            shop.play_round(number, kills_node=False)

    with (
        MemoryCluster(partitions=2) as cluster,
        ExitStack() as stack,
        pytest.raises(AssertionError, match="wrong effects"),
    ):
        play(Shop(cluster, stack, 0, plant_missing_receipt))
