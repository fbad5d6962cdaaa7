"""Runs the same random commands in two contexts, with and without `speculative`, and compares all that they give."""

import random
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from uuid import uuid4
from zlib import crc32

import rewind
from app_examples.cache_faults import stop_cache_clock
from app_examples.domain import WAIT_S, Added, RefusedError, append, commands_on, ring
from rewind.app import Timer, Timers
from rewind.app.commands import entries, speculation
from rewind.core import core
from rewind.events import TOMBSTONE_TYPES

STREAMS = [f"{{k}}s{number}" for number in range(5)]  # They share a partition.
CACHES = 3
PAST = datetime(2020, 1, 1, tzinfo=UTC)
DIFFERENT = "speculative commands differ"


def stop_clock(monkeypatch):
    """Return a clock for the caches that only the test moves, and let no slow machine end an era."""
    clock = stop_cache_clock(monkeypatch)
    monkeypatch.setattr(core, "STALL_US", 10**9)
    return clock


def plant_era_that_ignores_expiry(monkeypatch):
    monkeypatch.setattr(core.Core, "era", lambda own, *_: own._era)


def plant_era_that_outlasts_a_revert(monkeypatch):
    monkeypatch.setattr(core.Core, "era", lambda own, context, _: int(context not in own.routing.expiring))
    monkeypatch.setattr(core.Core, "_expire_guesses", lambda *_: None)


def _decide(kind, number, state):
    """Return a decision that depends on the whole state, so that a wrong state shows."""
    digest = crc32(repr(state).encode())
    if kind == "refusal" or (kind == "either" and digest % 2):
        raise RefusedError(digest)
    timers = [Timer("t", PAST + timedelta(seconds=number))] if "timer" in kind else []
    return timers if kind in ("no-op", "only timer") else [Added(digest), *timers]


def _execute(number, stream, decide, options, side):
    outcome = side.caches[number].execute(stream, decide, timeout=WAIT_S, **options)
    return outcome.events, outcome.state, outcome.version, outcome.first_version


def _stored(side):
    events = side.store.read_all()
    return sorted((e.stream, e.version, e.type, None if e.type in TOMBSTONE_TYPES else bytes(e.data)) for e in events)


class Twins:
    """The two `sides`, each with a context and several caches."""

    def __init__(self, sides, clock, seed):
        self.sides, self._clock, self._random = sides, clock, random.Random(seed)

    def both(self, action):
        """Do something on both sides, and return the result or the error, which must be the same."""
        results = []
        for side in self.sides:
            try:
                results.append(action(side))
            except rewind.WrongExpectedVersion as error:
                results.append((type(error), error.expected, error.actual))
            except (RefusedError, rewind.EventsDeleted) as error:
                results.append((type(error), str(error)))
        assert results[0] == results[1], DIFFERENT
        return results[0]

    def version(self, stream):
        return self.both(lambda side: side.store.version(stream))

    def run(self, steps):
        """Take random steps, and compare the stored events."""
        for _ in range(steps):
            [step] = self._random.choices([self._command, self._delete, self._fire], [30, 2, 1])
            step(self._random.choice(STREAMS))
            self._clock.now_s += self._random.choice([0, 0, 0.3, 1.1])
        self.both(_stored)

    def _command(self, stream):
        pick, options = self._random, {}
        kind = pick.choice(["event"] * 4 + ["either", "refusal", "no-op", "timer", "only timer"])
        if pick.random() < 0.4:
            options["id"] = str(pick.randrange(4))
        if pick.random() < 0.3:
            options["expected"] = max(0, self.version(stream) - pick.choice([0, 0, 1, 99]))
        [number] = pick.choices(range(CACHES), [4, 1, 1])
        self.both(partial(_execute, number, stream, partial(_decide, kind, pick.randrange(3)), options))

    def _delete(self, stream):
        version = self.both(lambda side: append(side.store, stream, 0).version)
        calls = [("erase", [version]), ("erase", [version]), ("truncate_stream", version), ("delete_stream",)]
        name, *arguments = self._random.choice(calls)
        for side in self.sides:
            getattr(side.store, name)(stream, *arguments, **{} if name == "erase" else {"force": True})
        self._clock.now_s += entries.TRUSTED_S  # Until then, a repeated ID may return erased data on either side.

    def _fire(self, _stream):
        self.both(lambda side: Timers(side.caches[0], {"t": ring}, prefix="").fire_due(datetime.now(UTC)))

    @contextmanager
    def replacing_events(self):
        """Let the block lose events that are cached. Then give their versions to other events, and decide on those."""
        for stream in STREAMS:
            self.both(lambda side, stream=stream: append(side.store, stream, 1).version)
            for _ in range(2):  # After the second read, the entry is not contended.
                self.both(lambda side, stream=stream: side.caches[0].load(stream).state)
        versions = {stream: self.version(stream) for stream in STREAMS}
        yield
        for stream, version in versions.items():
            others = [-1] * (version - self.version(stream))
            self.both(lambda side, stream=stream, others=others: append(side.store, stream, *others).version)
        self._clock.now_s += 2
        for side in self.sides:  # A pause would hide what a guess does.
            side.caches[0]._executor.paused_guesses.update(speculation.no_pauses())
        for stream in STREAMS:
            self.both(partial(_execute, 0, stream, partial(_decide, "event", 0), {}))


@contextmanager
def twins_on(url, monkeypatch, seed):
    """Yield twins in two new contexts. The last cache of each side refuses streams that have lost their beginning."""
    with ExitStack() as stack:
        admin, sides = stack.enter_context(rewind.connect(url, timeout=WAIT_S)), []
        clock = stop_clock(monkeypatch)
        for speculative in False, True:
            context = admin.create_context(f"twin-{uuid4().hex}").name
            store = stack.enter_context(rewind.connect(url, context=context, timeout=WAIT_S))
            caches = [commands_on(store, speculative=speculative, partial=n < CACHES - 1) for n in range(CACHES)]
            sides.append(SimpleNamespace(context=context, store=store, caches=caches))
        yield Twins(sides, clock, seed)
