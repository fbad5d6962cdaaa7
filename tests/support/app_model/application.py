"""The application in one context: its commands and workers, written as a user would, on the public interface."""

import json
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import rewind
from app_model import domain
from app_model.domain import BILLS, FIELDS, KEEP, OWNERS, SALES, SOURCE_PREFIX, TIMER_KINDS, Value
from rewind import app
from rewind.app import Erased, Timer, Tombstone

ROWS = "CREATE TABLE IF NOT EXISTS rows (tenant, stream, version, value)"


class HandlerFailedError(Exception):
    pass


class Side(NamedTuple):
    """What one process has of the application. Only the `main` one has the simulated time of `settle`."""

    process: object
    store: object
    commands: object
    is_main: bool

    def call(self, function, *arguments, **options):
        return self.process.call(function, *arguments, **options)


class Application:
    """`main` is the process with the workers. `other` is a second one, which only fires the sources' timers."""

    def __init__(self, run, context):
        self.run, self.context, self._classes = run, context, run.classes
        self.database = app.sqlite(run.folder / "rows.db", ROWS)
        self.effect_keys = set()  # each with the stream, the position and the customer of its sale
        self.mishaps = []  # Each call of a handler takes the last one, and calls it unless it is None.

    def deploy(self, random):
        """Make new commands and workers, with drawn settings that must not change any result."""
        self.other = self._draw_side(random, self.run.other)
        self.main = self._draw_side(random, self.run.main)
        self.main.call(self._make_workers, random)
        self.other_timers = app.Timers(self.other.commands, self._timer_handlers(), prefix=SOURCE_PREFIX)

    def _make_workers(self, random):
        run, options, kind = self.run, self.run.options, self.run.main.kind
        _, store, commands, _ = self.main
        reader, after = run.codecs.reader, rewind.NOW if options.begins_late else None
        perform = self._perform_async if options.has_asyncio else self._perform
        settings = {"batch": random.choice([2, 1000, 1000]), "ordered": random.choice([False, True])}
        self.view = kind("Projection")(store, self.context, reader, self.database, self._show, **settings)
        self.timers = kind("Timers")(commands, self._timer_handlers(), run.folder / "timers.db", prefix="")
        effects = kind("Effects")(store, "bill", reader, perform, prefix=SOURCE_PREFIX, after=after)
        reactor = kind("Reactor")(commands, "ship", reader, self._react, prefix=SOURCE_PREFIX, after=after)
        self.workers = random.sample([self.view, self.timers, effects, reactor], 4)

    def _draw_side(self, random, process):
        options, codecs = self.run.options, self.run.codecs
        store = process.call(process.store.with_context, self.context)
        commands = process.kind("Commands")(
            store,
            codecs.only(FIELDS) if random.random() < 0.3 else codecs.whole,
            list,
            self._evolve,
            partial=options.is_partial,
            speculative=random.choice([False, True]),
            cache_bytes=random.choice([0, 3000, 1 << 20, 1 << 20]),
            begins_at=self._classes.by_kind["Closed"] if options.begins_at_closing else None,
            id_lifetime=timedelta(days=not options.has_short_ids),
        )
        return Side(process, store, commands, process is self.run.main)

    def _evolve(self, state, event):
        state.append(self._classes.value_of(event))  # in place, so that a shared state shows
        return state

    def decided(self, decision):
        """Return the objects and timers for a decision of the domain."""
        return [self._classes.build(each) if type(each) is Value else _timer(each) for each in decision]

    def _timer_handlers(self):
        return dict.fromkeys(TIMER_KINDS, lambda state, timer: self.decided(domain.ring(state, timer.name, timer.at)))

    def _meet_mishap(self):
        if self.mishaps and (mishap := self.mishaps.pop()):
            mishap()

    def _react(self, sale, event):
        self._meet_mishap()
        if type(sale).__name__ not in SALES:
            return {}
        ship = partial(domain.ship, self.run.options, self._classes.value_of(sale))
        return {domain.target_of(self.run.options, event.stream): lambda state: self.decided(ship(state))}

    def _begin_effect(self, sale, event, key):
        """Note an effect's key, and return the result of its command, if it has one."""
        if type(sale).__name__ not in SALES:
            return None
        value = self._classes.value_of(sale)
        self.effect_keys.add(((event.stream, event.position, value.customer), key))
        if value.kind != "Gifted":
            return None
        return self.main.commands.execute(BILLS, lambda state: self.decided(domain.bill(value, state)), id=key)

    def _perform(self, *arguments):
        self._begin_effect(*arguments)
        self._meet_mishap()

    async def _perform_async(self, *arguments):
        if command := self._begin_effect(*arguments):
            await command
        self._meet_mishap()

    def _show(self, tx, shown, event):
        if isinstance(shown, Tombstone):
            self._apply_tombstone(tx, shown, event.stream)
        elif not isinstance(shown, Erased):
            row = self.context, event.stream, event.version, json.dumps(self._classes.value_of(shown))
            tx.execute("INSERT INTO rows VALUES (?, ?, ?, ?)", row)

    def _apply_tombstone(self, tx, tombstone, stream):
        query = "SELECT rowid, version, value FROM rows WHERE (tenant, stream) = (?, ?)"
        for row, version, text in tx.execute(query, (self.context, stream)).fetchall():
            if tombstone.covers(version) and not tombstone.fields:
                tx.execute("DELETE FROM rows WHERE rowid = ?", (row,))
                continue
            value = Value(*json.loads(text))
            names = [each for each in FIELDS[value.kind] if each in OWNERS]
            gone = {each: None for each in names if tombstone.covers(version, self._classes.path(value.kind, each))}
            tx.execute("UPDATE rows SET value = ? WHERE rowid = ?", (json.dumps(value._replace(**gone)), row))

    def rows(self):
        """Return the read model's values by stream."""
        found = {}
        with self.database() as tx:
            query = "SELECT stream, value FROM rows WHERE tenant = ? ORDER BY version, rowid"
            for stream, text in tx.execute(query, (self.context,)):
                found.setdefault(stream, []).append(Value(*json.loads(text)))
        return found

    def rebuild(self):
        def clear(tx):
            tx.execute("DELETE FROM rows WHERE tenant = ?", (self.context,))

        self.main.call(self.view.rebuild, clear, skip_expired=True)


def _timer(change):
    if change == KEEP:
        return Timer.keep()
    if type(change.when) is timedelta:
        return Timer.after(*change)
    return Timer(*change) if change.when else Timer.cancel(change.name)
