"""Streams with many command IDs: none is forgotten, and a command does not fold its stream again."""

from random import Random

from app_examples.domain import CODEC, Added

from rewind.app import Commands
from rewind.app.commands.command_index import CommandIndex
from rewind.app.frozen_formats.command_ids import KEY_BYTES


def test_the_index_answers_like_a_dictionary_in_a_tenth_of_its_memory():
    random, index, model = Random(1), CommandIndex(), {}
    # Keys of few distinct bytes also match across the boundaries of records.
    keys = [bytes(random.choices(b"\0\1", k=KEY_BYTES)) for _ in range(2000)]
    keys += [random.randbytes(KEY_BYTES) for _ in range(3000)]

    for key in keys:
        assert (key in index) == (key in model)
        first = random.choice((0, 1, -3, 1 << 40))
        index[key] = model[key] = range(first, first + random.choice((0, 1, 65_535)))

    assert {key: index[key] for key in model} == model
    assert None not in index
    assert index.size <= 25 * len(model)
    assert max(map(len, index._buckets)) < index.size / 10


def test_a_stream_that_is_too_large_for_the_cache_is_kept_beside_the_others(store):
    folded = []
    commands = Commands(store, CODEC, int, lambda total, event: folded.append(event) or total + 1, cache_bytes=1500)
    for number in range(30):
        commands.execute("long", lambda _: [Added(1)], id=f"id-{number}")
    commands.execute("short", lambda _: [Added(1)])
    kept = commands._executor._cache._entries

    assert kept["long"][0].size > 1500
    assert commands.execute("long", lambda _: [Added(1)], id="id-29").version == 30
    assert set(kept) == {"long", "short"}
