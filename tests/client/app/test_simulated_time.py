"""Timers that are given as durations, and the simulated time of `settle`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from heapq import heappop, heappush
from random import Random
from uuid import uuid4

import pytest
from app_examples.domain import CODEC, Added, Rang, append, commands_on, evolve, ring
from freezegun import freeze_time
from long_runs import scaled
from waiting import until

import rewind
from rewind import InvalidArgument
from rewind.app import AsyncCommands, AsyncReactor, AsyncTimers, Effects, Reactor, Timer, Timers, settle, settle_async

DAY = timedelta(days=1)
TICKS = 10


def days_ahead(days):
    return datetime.now(UTC) + days * DAY


def test_a_duration_counts_from_the_decision_and_can_be_compared(store):
    commands, before = commands_on(store), days_ahead(1)

    commands.execute("s", lambda _: [Timer.after("t", DAY)])

    assert before <= Timers(commands, {}, prefix="").pending()[0].at <= days_ahead(1)
    assert Timer.after("t", DAY) == Timer.after("t", DAY) != Timer.after("t", 2 * DAY)
    assert repr(Timer.after("t", DAY)) == "Timer.after('t', datetime.timedelta(days=1))"


def test_a_wrong_duration_is_refused():
    for name, delay in ("t", 5), ("t", days_ahead(1)), ("t", timedelta.max), ("", DAY):
        with pytest.raises(InvalidArgument):
            Timer.after(name, delay)
    with pytest.raises(InvalidArgument, match=r"use Timer\.after"):
        Timer("t", DAY)


def test_a_timer_that_is_fired_early_counts_a_duration_from_its_own_time(store):
    commands = commands_on(store)
    commands.execute("s", lambda _: [Timer.after("t", DAY)])
    timers = Timers(commands, {"t": lambda *_: [Timer.after("t", DAY)]}, prefix="")

    assert timers.fire_due(days_ahead(3)) == 3


@pytest.mark.asyncio
@pytest.mark.parametrize("by_duration", [True, False])
async def test_an_invoice_that_is_paid_in_its_grace_is_not_collected(url, by_duration):
    def allow_five_days(value, event):
        timer = Timer.after("t:collect", 5 * DAY) if by_duration else Timer("t:collect", event.time + 5 * DAY)
        return {event.stream: lambda _: [timer]} if value.name == "t:due" else {}

    handlers = {"t": ring, "debit": lambda state, timer: [*ring(state, timer), Timer.cancel("t:collect")]}
    async with rewind.connect_async(url) as store:
        commands = AsyncCommands(store, CODEC, list, evolve)
        for stream, day in ("paid", 12), ("late", 16):
            await commands.execute(
                stream, lambda _, day=day: [Timer.after("t:due", 10 * DAY), Timer.after("debit", day * DAY)]
            )

        dunning = AsyncReactor(commands, "r", CODEC, allow_five_days, after=None)
        await settle_async(dunning, AsyncTimers(commands, handlers, prefix=""), now=days_ahead(30))

        outcomes = await asyncio.gather(commands.load("paid"), commands.load("late"))
    assert [[rang.name for rang in each.state] for each in outcomes] == [
        ["t:due", "debit"],
        ["t:due", "t:collect", "debit"],
    ]


def test_an_effect_sees_the_simulated_time_and_its_commands_count_from_it_but_not_those_of_another_store(store, url):
    commands, times, at = commands_on(store), [], days_ahead(10)
    commands.execute("a", lambda _: [Added(1), Timer("t", at)])
    timers = Timers(commands, {"t": ring}, prefix="")

    def perform(value, event, _):
        times.append(event.time)
        commands.execute("b", lambda _: [Timer.after("t", 5 * DAY)] if isinstance(value, Rang) else [])

    settle(timers, Effects(store, "e", CODEC, perform, prefix="a", after=None), now=at)
    with rewind.connect(url) as other:
        commands_on(other).execute("c", lambda _: [Timer.after("t", DAY)])

    outside, inside = timers.pending()
    assert times == [next(store.read("a", after=1)).time, at]
    assert (inside.at, outside.at <= days_ahead(1)) == (at + 5 * DAY, True)


def test_now_follows_settle_in_all_stores_of_one_context_and_connection(store, url):
    commands, seen, before = commands_on(store), [], days_ahead(0)
    same, other = (commands_on(store.with_context(name)) for name in (url.rpartition("/")[2], "default"))
    start = commands.now()
    commands.execute("s", lambda _: [Timer("t", start + 5 * DAY)])

    settle(Timers(commands, {"t": lambda *_: seen.append(same.now()) or []}, prefix=""), now=start + 70 * DAY)

    assert (seen, commands.now(), same.now()) == ([start + 5 * DAY], start + 70 * DAY, start + 70 * DAY)
    assert before <= start <= other.now() <= days_ahead(0)


@pytest.mark.parametrize("days", [0, 3])
def test_an_effect_loads_the_state_as_of_its_event_or_of_a_stored_time(store, days):
    commands, sizes = commands_on(store), []
    commands.execute("a", lambda _: [Timer.after("t", days * DAY)])

    def perform(_, event, __):
        times = event.timestamp, event.time, next(store.read("b")).timestamp
        sizes.append([len(commands.load("b", until=each).state) for each in times])

    settle(
        Timers(commands, {"t": lambda *_: [Added(1), Added(2)]}, prefix="a"),
        Reactor(commands, "r", CODEC, lambda value, _: {"b": lambda _: [value]}, prefix="a", after=None),
        Effects(store, "e", CODEC, perform, prefix="b", after=None),
        now=days_ahead(9),
    )

    assert sizes == [[1, 1, 1], [2, 2, 1]]


@pytest.mark.slow
def test_a_test_acts_on_a_later_day_by_freezing_the_time(store):
    commands, start = commands_on(store), datetime(2024, 3, 1, tzinfo=UTC)

    def react(value, event):
        return {"b": lambda _: [Timer(f"t:{value.n}", event.time + DAY), Timer.after(f"t:after{value.n}", 2 * DAY)]}

    workers = Reactor(commands, "r", CODEC, react, prefix="a", after=None), Timers(commands, {"t": ring}, prefix="b")
    for day in 0, 10:
        with freeze_time(start + day * DAY):
            append(store, "a", day)
            settle(*workers, now=days_ahead(10))

    assert [(rang.at - start).days for rang in commands.load("b").state] == [1, 2, 11, 12]


@pytest.mark.slow
def test_a_year_of_a_daily_timer_needs_one_membership_and_waits_for_few_reports(store, monkeypatch):
    commands, calls = commands_on(store), []
    commands.execute("a", lambda _: [Timer.after("t", DAY)])
    for name in "group", "group_status":
        call = getattr(store, name)
        monkeypatch.setattr(store, name, lambda *a, call=call, name=name, **k: calls.append(name) or call(*a, **k))

    settle(
        Timers(commands, {"t": lambda *_: [Added(1), Timer.after("t", DAY)]}, prefix="a"),
        Reactor(commands, "one", CODEC, lambda value, _: {"b": lambda _: [value]}, prefix="a", after=None),
        Reactor(commands, "two", CODEC, lambda value, _: {"c": lambda _: [value]}, prefix="b", after=None),
        now=days_ahead(365),
    )

    assert (store.version("c"), calls.count("group"), calls.count("group_status") < 365) == (365, 2, True)


class Chain:
    """A random tree of timers, each on a tick and a stream of its own. When one fires, others are set or cancelled.

    Its handler does that on its own stream, and reactions, which take one or two steps, on the others. `expected` has
    the timers that fire by the definition of time.
    """

    def __init__(self, seed, tick):
        self.tick = tick
        random = Random(seed)
        self.ticks, self.children, self.cancels = {"start": 0}, {"start": []}, {"start": []}
        self.streams = {"start": "timers-0"}
        for number in range(1, TICKS + 1):
            name, parent = f"t:{number}", random.choice(list(self.ticks)[-4:])
            way = random.choice(
                ["handler", "handler at", "duration", "event.time", "two steps"][2 * (parent == "start") :]
            )
            self.streams[name] = self.streams[parent] if "handler" in way else f"timers-{random.randrange(3)}"
            self.children[parent].append((name, (number - self.ticks[parent]) * tick, way))
            earlier = [each for each, at in self.ticks.items() if at > self.ticks[parent]]
            self.ticks[name], self.children[name], self.cancels[name] = number, [], []
            if earlier and random.random() < 0.3:
                self.cancels[random.choice(earlier)].append(name)
        self.expected = self._simulate()

    def _simulate(self):
        fired, cancelled, due = [], set(), [(0, "start")]
        while due:
            if (name := heappop(due)[1]) not in cancelled:
                fired.append(name)
                cancelled.update(self.cancels[name])
                for child, *_ in self.children[name]:
                    heappush(due, (self.ticks[child], child))
        return fired

    def fire(self, state, timer):
        own = [(name, delay, way) for name, delay, way in self.children[timer.name] if "handler" in way]
        timers = [Timer(n, timer.at + delay) if "at" in way else Timer.after(n, delay) for n, delay, way in own]
        return [*ring(state, timer), *timers]

    def react(self, value, event):
        is_relayed, decisions = event.stream == "relay", {}
        for name, delay, way in self.children[value.name]:
            if "handler" not in way and (way == "two steps") == is_relayed:
                timer = Timer.after(name, delay) if way == "duration" else Timer(name, event.time + delay)
                decisions.setdefault(self.streams[name], []).append(timer)
        for name in self.cancels[value.name] if is_relayed else ():
            decisions.setdefault(self.streams[name], []).append(Timer.cancel(name))
        decisions |= {} if is_relayed else {"relay": [value]}
        return {stream: lambda _, decision=decision: decision for stream, decision in decisions.items()}

    def run(self, store, *, in_real_time):
        """Return the names of the timers in the order in which they have fired."""
        store = store.with_context(store.create_context(f"chain-{uuid4()}").name)
        commands = commands_on(store)
        workers = Timers(commands, {"t": self.fire}, prefix=""), Reactor(commands, "r", CODEC, self.react, after=None)
        with store, ExitStack() as running:
            for worker in workers if in_real_time else ():
                running.enter_context(worker)
            store.append("timers-0", CODEC.encode(Rang("start", start := datetime.now(UTC))))
            end = start + (TICKS + 2) * self.tick
            if in_real_time:
                until(lambda: datetime.now(UTC) > end)
            else:
                settle(*workers, now=end)
            events = [each for each in store.read_all(ordered=True) if each.type == "Rang"]
        return [CODEC.decode(each).name for each in events if each.stream != "relay"]


@pytest.mark.parametrize("seed", range(scaled(8)))
def test_random_chains_fire_in_the_order_of_their_times(store, seed):
    chain = Chain(seed, DAY)

    assert chain.run(store, in_real_time=False) == chain.expected


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(100, 100 + 4 * scaled(1), 4))
def test_random_chains_have_the_same_order_as_in_time_that_really_passes(store, first_seed):
    def orders(seed):
        for seconds in 0.5, 2, 6:  # On a busy machine, a real worker may be later than a short tick.
            chain = Chain(seed, timedelta(seconds=seconds))
            real, simulated = (chain.run(store, in_real_time=each) for each in (True, False))
            if real == simulated:
                break
        return real, simulated

    with ThreadPoolExecutor(4) as threads:
        for real, simulated in threads.map(orders, range(first_seed, first_seed + 4)):
            assert real == simulated
            assert len(real) > 2


def names_in(commands, stream):
    return [rang.name for rang in commands.load(stream).state]


def test_a_duration_counts_from_where_the_last_call_has_ended(store):
    commands = commands_on(store)
    reactor = Reactor(
        commands, "r", CODEC, lambda *_: {"b": lambda _: [Timer.after("t:14", 4 * DAY)]}, prefix="a", after=None
    )
    workers = reactor, Timers(commands, {"t": ring}, prefix="b")
    commands.execute("b", lambda _: [Timer.after("t:12", 12 * DAY)])

    settle(*workers, now=days_ahead(10))
    commands.execute("b", lambda _: [Timer.after("t:15", 5 * DAY)])
    append(store, "a", 1)
    settle(*workers, now=days_ahead(13))
    by_day_13 = names_in(commands, "b")
    settle(*workers, now=days_ahead(16))

    assert (by_day_13, names_in(commands, "b")) == (["t:12"], ["t:12", "t:14", "t:15"])


@pytest.mark.parametrize(
    ("timer_for", "days"),
    [(lambda event: Timer("t", event.time + DAY), 10), (lambda _: Timer.after("t", DAY), 2)],
    ids=["from the time of the event", "with an earlier now"],
)
def test_a_second_scenario_on_one_store_can_begin_at_the_present(store, timer_for, days):
    commands = commands_on(store)
    reactor = Reactor(commands, "r", CODEC, lambda _, e: {"b": lambda _: [timer_for(e)]}, prefix="a", after=None)

    for each in 10, days:
        append(store, "a", 1)
        settle(reactor, Timers(commands, {"t": ring}, prefix="b"), now=days_ahead(each))

    assert names_in(commands, "b") == ["t", "t"]


def test_a_reactor_that_was_started_has_the_simulated_time_too(store):
    commands, at = commands_on(store), days_ahead(10)
    commands.execute("a", lambda _: [Timer("t", at)])
    timers = Timers(commands, {"t": ring}, prefix="")

    def react(_, event):
        return {"b": lambda _: [Timer.after("t:1", 5 * DAY), Timer("t:2", event.time + 5 * DAY)]}

    with Reactor(commands, "r", CODEC, react, prefix="a", after=None) as reactor:
        settle(reactor, timers, now=at + DAY)

    assert [each.at for each in timers.pending()] == [at + 5 * DAY] * 2


def test_a_test_can_begin_at_a_past_date(store):
    commands, began, seen = commands_on(store), datetime(2024, 2, 10, tzinfo=UTC), []
    workers = (
        Timers(commands, {"t": lambda *_: [Rang("t", commands.now()), Timer.after("t", 19 * day)]}, prefix="s"),
        Effects(store, "e", CODEC, lambda _, event, __: seen.append(event.time), after=None),
    )
    day = timedelta(days=1)
    settle(*workers, now=began)
    commands.start("s", [Added(1), Timer.after("t", 19 * day)])

    settle(*workers)
    assert (commands.now(), seen) == (began, [began])
    settle(*workers, now=began + 21 * day)

    assert commands.load("s").state == [Added(1), Rang("t", leap_day := datetime(2024, 2, 29, tzinfo=UTC))]
    assert (commands.now(), seen) == (began + 21 * day, [began, leap_day])


def test_a_running_worker_keeps_to_a_past_date(store):
    commands, began = commands_on(store), datetime(2024, 2, 10, tzinfo=UTC)
    with Timers(commands, {"t": ring}, prefix="s") as timers:
        settle(timers, now=began)
        commands.start("s1", [Timer.after("t", DAY)])
        commands.start("s2", [Timer("t", began - DAY)])
        until(lambda: commands.load("s2").state)
        assert [each.at for each in timers.pending()] == [began + DAY]

        settle(timers, now=began + 2 * DAY)

    assert commands.load("s1").state == [Rang("t", began + DAY)]


def test_a_past_time_that_only_holds_a_timer_back_does_not_last(store):
    commands, at = commands_on(store), datetime(2025, 1, 1, tzinfo=UTC)
    timers = Timers(commands, {"t": ring}, prefix="s")
    commands.start("s", [Timer("t", at)])

    settle(timers, now=at - timedelta(seconds=1))
    assert (commands.load("s").state, timers.lag()) == ([], timedelta(0))
    settle(timers)

    assert commands.load("s").state == [Rang("t", at)]


def test_a_time_that_was_taken_a_moment_ago_leaves_the_clock_running(store):
    commands = commands_on(store)
    settle(Timers(commands, {}, prefix="s"), now=(before := datetime.now(UTC) - timedelta(seconds=1)))

    assert commands.now() > before
