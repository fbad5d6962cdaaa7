"""What the answer to an append means for its commands and for the cache."""

import copy
import math

import pytest

from rewind import EventsDeleted, NewEvent, OutcomeUnknown, StorageFull, WrongExpectedVersion
from rewind.app.commands import entries
from rewind.app.commands.entries import TRUSTED_S, Draft, Folded, Freshness, Frozen
from rewind.app.commands.stream_appends import StreamAppend, Verdict
from rewind.app.frozen_formats.command_ids import KEY_BYTES
from rewind.events import AppendResult, RepeatedResult

NOW_S = 100.0
LATELY_S, LONG_AGO_S, SENT_S = NOW_S - TRUSTED_S / 2, NOW_S - 2 * TRUSTED_S, NOW_S - TRUSTED_S / 4
KEY, OTHER_KEY = b"a" * KEY_BYTES, b"b" * KEY_BYTES
WRITTEN = AppendResult(version=5, position=70, partition=0, timestamp=900, origin=None)


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch):
    monkeypatch.setattr(entries, "now_s", lambda: NOW_S)


def entry_at(version, verified_s):
    return Folded(Frozen("before"), version, freshness=Freshness(verified_s=verified_s))


def draft_of(count, state="after"):
    return Draft([NewEvent("Added", b"{}")] * count, (None,) * count, state, None, {})


@pytest.mark.parametrize(
    ("answer", "verified_s", "verdict", "done"),
    [
        (WRITTEN, LATELY_S, Verdict.ACCEPTED, {"with a key", "without a key", "no-op"}),
        (WRITTEN, LONG_AGO_S, Verdict.ACCEPTED_UNPROVEN, {"with a key", "without a key", "no-op"}),
        (RepeatedResult(*WRITTEN), LATELY_S, Verdict.REPEATED, {"without a key"}),
        (RepeatedResult(*WRITTEN), LONG_AGO_S, Verdict.REPEATED, {"without a key"}),
        (WrongExpectedVersion("s", 3, 4), LATELY_S, Verdict.CONFLICT, set()),
        (EventsDeleted("gone"), LATELY_S, Verdict.CONFLICT, set()),
        (StorageFull("full"), LATELY_S, Verdict.FAILED, set()),
        (OutcomeUnknown("lost"), LATELY_S, Verdict.FAILED, set()),
    ],
)
def test_an_answer_decides_who_is_done_and_what_the_cache_keeps(answer, verified_s, verdict, done):
    append = StreamAppend("s", entry_at(3, verified_s))
    append.add(draft_of(2), KEY)

    assert append.judge(answer, SENT_S) is verdict

    confirmed = {
        "with a key": append.confirms(KEY),
        "without a key": append.confirms(None),
        "no-op": append.confirms(None, has_events=False),
    }
    assert {name for name, is_done in confirmed.items() if is_done} == done
    entry = append.entry()
    kept = entry.state(), entry.version, entry.position, entry.timestamp, KEY in entry.commands
    if verdict is Verdict.ACCEPTED:
        assert (kept, entry.freshness.verified_s) == (("after", 5, 70, 900, True), SENT_S)
    else:
        assert (kept, entry.freshness.verified_s) == (("before", 3, 0, 0, False), -math.inf)


@pytest.mark.parametrize(
    ("version", "guessed_s", "verdict"),
    [(0, None, Verdict.ACCEPTED), (3, LATELY_S, Verdict.ACCEPTED), (3, LONG_AGO_S, Verdict.ACCEPTED_UNPROVEN)],
)
def test_an_old_entry_is_proven_if_it_is_empty_or_was_guessed_lately(version, guessed_s, verdict):
    append = StreamAppend("s", entry_at(version, LONG_AGO_S), guessed_s)
    append.add(draft_of(5 - version), None)

    assert append.judge(WRITTEN, SENT_S) is verdict


def test_each_of_several_drafts_gets_its_own_versions_and_their_tips_stay_unchanged():
    append = StreamAppend("s", tip := entry_at(0, LATELY_S))
    for draft, key in (draft_of(2, "first"), KEY), (draft_of(1, "second"), None), (draft_of(2, "third"), OTHER_KEY):
        tip = copy.copy(tip)
        tip.add(draft)
        append.add(draft, key, tip)
    append.judge(WRITTEN, SENT_S)

    entry = append.entry()

    assert (entry.commands[KEY], entry.commands[OTHER_KEY]) == (range(1, 3), range(4, 6))
    assert (entry.state(), entry.version, entry.position, tip.position) == ("third", 5, 70, 0)
