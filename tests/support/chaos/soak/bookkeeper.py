"""The bookkeeper, who closes the books of the savings accounts and deletes drafts, as the manual describes.

A truncated command loses its ID, so a late repetition would run again. Only the bookkeeper and the timers therefore
write to these accounts: the bookkeeper has one thread, and timers need no ID.
"""

import random
import time
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from itertools import cycle
from uuid import uuid4

import rewind
from chaos.soak import bank, history
from chaos.soak.bank import ACCOUNTS, GONE, SAVINGS, CarriedForward, Drafted, Moved, State
from chaos.soak.jobs import as_job
from chaos.soak.site import CALL_S, Journal, Site
from rewind.app import Outcome, Timer

PAUSE_S = 0.5
DRAFTS_KEPT = 4  # So a draft that is deleted during an export has usually existed at its start.
HOLD = timedelta(seconds=3)


class Bookkeeper:
    """The loop of the process that truncates and deletes."""

    def __init__(self, site: Site, store: rewind.Store) -> None:
        self._site, self._store = site, store
        self._job = partial(as_job, site, "bookkeeping")
        self._bank = bank.commands(store, partial=True)
        self._projections = bank.sqlite_projection(site, store, "live"), bank.postgresql_projection(site, store, "live")
        self._followed = site.follow(Journal.FOLLOWED)
        self._drafts: deque[str] = deque()

    def run(self) -> None:
        """Close an account's books and delete a draft in each round, and delete all drafts at the end."""
        accounts = cycle(SAVINGS)
        while not self._site.is_ending:
            self._close_books(account := next(accounts))
            self._add_draft()
            if len(self._drafts) > DRAFTS_KEPT:
                self._delete(draft := self._drafts.popleft())
                self._site.write(Journal.CLOSINGS, account, draft)
            time.sleep(PAUSE_S)
        for draft in self._drafts:
            self._delete(draft)

    def _close_books(self, account: str) -> None:
        """Close the books right after a transfer and a hold, so that the groups and a timer still need the events."""
        debit, hold = Moved("debited", uuid4().hex, -1, random.choice(ACCOUNTS)), Moved("held", uuid4().hex, -1)
        self._execute(account, lambda _: [debit, hold, Timer.after(f"release:{hold.reference}", HOLD)])
        for value in debit, hold:
            self._site.write(Journal.ACKNOWLEDGED, value.kind, value.reference)
        closed = self._execute(account, lambda state: [CarriedForward(state.cents, state.holds), Timer.keep()])
        self._wait_for_readers(account, closed)
        self._keep(account, before=closed.first_version)
        self._job(partial(self._store.truncate_stream, account, before=closed.first_version))

    def _add_draft(self) -> None:
        self._drafts.append(draft := f"draft-{uuid4().hex}")
        self._wait_for_readers(draft, self._execute(draft, lambda _: [Drafted(GONE + draft)]))

    def _delete(self, draft: str) -> None:
        self._keep(draft)
        self._job(partial(self._store.delete_stream, draft, expected=1))

    def _execute(self, stream: str, decide: Callable[[State], list[object]]) -> Outcome:
        return self._job(partial(self._bank.execute, stream, decide, id=uuid4().hex, timeout=CALL_S))

    def _wait_for_readers(self, stream: str, outcome: Outcome) -> None:
        """Wait for the projections and the gateway's subscriber. A deletion itself waits only for the groups."""
        for projection in self._projections:
            self._job(partial(projection.wait_for, outcome.token, timeout=CALL_S))
        while next(self._followed) != (stream, str(outcome.version)):
            pass

    def _keep(self, stream: str, before: int | None = None) -> None:
        history.keep(self._site, self._job(lambda: list(self._store.read(stream, after=None, before=before))))
