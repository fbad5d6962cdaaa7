"""Random commands give the same with and without `speculative`, also when their streams expire and begin again."""

import pytest
from app_examples.domain import append
from app_examples.twins import DIFFERENT, STREAMS, plant_era_that_ignores_expiry, twins_on
from waiting import until

from rewind.app.commands import speculation
from rewind_node.core import retention


def check(memory, monkeypatch, seed):
    monkeypatch.setattr(retention, "STEP_US", 200_000)
    if seed % 2:
        monkeypatch.setattr(speculation, "RIGHT_GUESSES_MIN", 0)
    with twins_on(memory.url, monkeypatch, seed) as twins:
        twins.run(120)
        with twins.replacing_events():
            for side in twins.sides:
                append(side.store, "{k}newest", 1)
                side.store.set_retention(side.context, max_events=1)
            until(lambda: not any(side.store.version(stream) for side in twins.sides for stream in STREAMS))
            for side in twins.sides:
                side.store.set_retention(side.context)
        twins.run(30)


@pytest.mark.parametrize("seed", [1, 2, 3, 4])
def test_outcomes_and_stored_events_are_the_same(memory, monkeypatch, seed):
    check(memory, monkeypatch, seed)


def test_a_guess_that_ignores_expiry_is_found(memory, monkeypatch):
    plant_era_that_ignores_expiry(monkeypatch)

    with pytest.raises(AssertionError, match=DIFFERENT):
        check(memory, monkeypatch, 1)
