"""What one supported Python has stored or offers, each other one reads."""

import builtins
from collections import OrderedDict
from dataclasses import make_dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
from app_examples.domain import CODEC, LOG, Added, append, commands_on, logged, record, ring

from rewind import InvalidArgument
from rewind.app import Codec, Projection, Timer, Timers, sqlite

AT = datetime(2999, 1, 1, tzinfo=UTC)
NEW_EMOJI = "\U0001faea"  # of Unicode 17, which Python 3.15 knows and 3.14 does not
MAPPING = getattr(builtins, "frozendict", OrderedDict)


def test_names_may_have_characters_that_only_a_newer_python_knows(store, tmp_path):
    commands, database = commands_on(store), sqlite(tmp_path / "view.db", LOG)
    commands.execute("s", lambda _: [Timer(f"t:{NEW_EMOJI}", AT)])

    assert Timers(commands, {"t": ring}, tmp_path / "timers.db", prefix="").fire_due(AT) == 1
    Projection(store, NEW_EMOJI, CODEC, database, record).catch_up()
    assert len(logged(database)) == 1


@pytest.mark.parametrize("name", ["a\nb", "a\u2028b", "a\udc80"], ids=ascii)
def test_a_name_is_still_one_line_of_unicode(name):
    with pytest.raises(InvalidArgument, match="printable"):
        Timer(name, AT)


def test_an_iterator_in_a_mapping_that_is_no_dict_is_not_used_twice(store):
    request = MAPPING(lines=iter([1, 2]))

    def decide(state):
        if not state:
            append(store, "s", 0)
        return [Added(n) for n in request["lines"]]

    with pytest.raises(InvalidArgument, match="give it a list"):
        commands_on(store).execute("s", decide)


def test_a_time_in_a_tag_gives_the_same_tags_on_each_python():
    noted = make_dataclass("Noted", [("at", Any)])

    event = Codec(noted, tags={"at": "at"}).encode(noted("2024-03-21 10:15:30+01:75"))

    assert event.tags == ("at:2024-03-21 10:15:30+01:75", "at:2024-03-21 08:00:30+00:00")
