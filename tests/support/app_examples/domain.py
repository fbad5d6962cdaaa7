"""A small domain for the tests of `rewind.app`, and the programs of their other processes."""

import logging
import os
import random
import time
from dataclasses import dataclass
from datetime import datetime
from functools import cache

import rewind
from rewind.app import Codec, Commands, Effects, Erased, Projection, Timers, sqlite

WAIT_S = 90
LOG = "CREATE TABLE IF NOT EXISTS log (stream, version, value)"  # It has no key, so that a repetition shows.


@dataclass
class Added:
    n: int


@dataclass
class Rang:
    name: str
    at: datetime


class RefusedError(Exception):
    pass


CODEC = Codec(Added | Rang | Erased)


def evolve(state, event):
    """Collect the events, in place, so that a shared state shows."""
    state.append(event)
    return state


def commands_on(store, **options):
    return Commands(store, CODEC, list, evolve, **options)


def add(*numbers):
    return lambda _: [Added(n) for n in numbers]


def count(state):
    return [Added(len(state))]


def refuse(*arguments):
    raise RefusedError(*arguments)


def ring(_, timer):
    return [Rang(timer.name, timer.at)]


def append(store, stream, *numbers):
    return store.append(stream, [CODEC.encode(Added(n)) for n in numbers])


def record(tx, value, event):
    tx.execute("INSERT INTO log VALUES (?, ?, ?)", (event.stream, event.version, repr(value)))


def logged(database):
    with database() as tx:
        return sorted(tx.execute("SELECT stream, version FROM log"))


def stored(store):
    return sorted((event.stream, event.version) for event in store.read_all() if event.type != "$timers")


def run_worker(url, view_path, index_path):
    with rewind.connect(url, timeout=WAIT_S) as store, Timers(commands_on(store), {"t": ring}, index_path, prefix=""):
        Projection(store, "log", CODEC, sqlite(view_path, LOG), record, batch=3).run()


def run_effects(url, path):
    """Note each call in a file. Some fail afterwards, as if the answer of a service were lost."""

    def perform(value, event, key):
        time.sleep(random.uniform(0, 0.02))
        os.write(file, f"{event.stream} {value.n} {key}\n".encode())
        if random.random() < 0.02:
            refuse()

    logging.disable()
    file = os.open(path, os.O_WRONLY | os.O_APPEND)
    with rewind.connect(url, timeout=WAIT_S) as store:
        Effects(store, "e", CODEC, perform, after=None).run()


@cache
def _rival(url):
    return commands_on(rewind.connect(url, timeout=WAIT_S), partial=True)


def rival_command(url, kind, n):
    """Append, refuse or do nothing with this process's cache, and return the state that the answer came from."""
    decide = {"append": add(n), "refusal": refuse, "no-op": add()}[kind]
    try:
        outcome = _rival(url).execute("s", decide, id=str(n), timeout=WAIT_S)
    except RefusedError as refusal:
        return refusal.args[0]
    return outcome.state[:-1] if outcome.events else outcome.state
