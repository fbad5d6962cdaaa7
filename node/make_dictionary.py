"""The program that has made the dictionary for compressed rows, from invented events of no particular application.

    python node/make_dictionary.py FILE

The dictionary in `rewind_node/storage/base/` is part of data format 9, and must never be replaced. It was made with
zstandard 0.26.0 on Python 3.11; other versions may give other bytes.

Its content is common words, the punctuation of JSON, times and the fixed bytes of entries. Its entropy tables come from
sample entries. The keys of the events with which Rewind is measured are left out, and so are the words inside those
keys, even common ones such as `name` and `user`.
"""

import json
import sys
from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from uuid import UUID

import msgpack
from zstandard.backend_cffi import ffi, lib  # The usual backend cannot add entropy tables to given content.

from rewind_cluster.columns import Events, pack_events
from rewind_cluster.entry import build_entry
from rewind_cluster.records import RecordBatch, pack_run
from rewind_cluster.tags import PACKED_TAGS_KEY

SAMPLES = 4000
LEVEL = 3
DICTIONARY_ID = 0x52574E44
NOUNS = """access account action activity actor agent aggregate application approval article asset attachment attempt
attribute author balance batch billing body booking branch browser budget business campaign capacity cart category
channel charge client comment company condition configuration connection contact content context contract conversation
cost count credit date deadline delivery department deposit description destination detail device direction display
document domain duration email employee entity entry environment error event external feature field filter first format
group header height host identifier image index instance interval inventory invoice job key kind label language latitude
length level limit link locale location longitude manager member merchant message metadata mobile mode model note
notification object offset operation option organization origin owner package parameter parent partner password path
patient payload percent period permission person phone plan platform policy position previous priority process product
profile project property purchase query rate reason receipt recipient record region request reservation resource
response result revision role schedule schema scope sender sequence service session setting size source span stage start
state step stock store subject subscription summary supplier system target task tax team temperature template tenant
text ticket timestamp title token topic trace transaction transfer unit url value variant vehicle vendor version
warehouse weight width workflow zone"""
STATES = """accepted activated active approved archived assigned available cancelled closed completed confirmed created
default disabled enabled failed finished modified opened paid pending processed published received registered rejected
requested reserved resolved scheduled sent started submitted success unknown updated verified"""
PROSE = " the and for with that this from have has been was not are will your https://www. .com/ .org application/json "
LETTERS = "eeeeeeeeeeeetttttttttaaaaaaaaiiiiiiiooooooonnnnnnnrrrrrrrsssssssccccllllddddduuuummmppphhggyyffbbvwkxqjz"
PUNCTUATION = (
    '": {"": [{"": true, "": false, "": null, "": 0, ""}, {""}], ""}, "_at": "2027-01-_id": "", "'
    '":true,"":false,"":null,"":0,"":1,"":[],"":{},"":"","s":["s":[{""},{""}],""]},""}},""},"":{"'
    'At":"2028-0Id":"T00:00:00.000Z","_at":"2027-0+00:00","_id":"'
)

random = Random(9)  # noqa: S311 - no secret
nouns, states = NOUNS.split(), STATES.split()


def word() -> str:
    """Return a word. Half of them are not in the dictionary, because each application has its own."""
    return random.choice((random.choice(nouns), "".join(random.choices(LETTERS, k=random.randint(3, 9)))))


def uuid() -> str:
    """Return a random UUID."""
    return str(UUID(int=random.getrandbits(128), version=4))


def moment() -> str:
    """Return a time in one of the usual forms of ISO 8601."""
    at = datetime.fromtimestamp(random.uniform(1.75e9, 2e9), UTC)
    text = at.isoformat(timespec=random.choice(("seconds", "milliseconds", "microseconds")))
    return random.choice((text, text.replace("+00:00", "Z")))


def document(key: Callable[[list[str]], str], count: int) -> dict[str, object]:
    """Return a JSON object with `count` fields. `key` joins the words of a key."""
    kinds: list[tuple[float, list[str], Callable[[], object]]] = [
        (6, ["id"], uuid),
        (2, ["at"], moment),
        (4, [], lambda: random.randrange(10 ** random.randint(1, 6))),
        (1, [], lambda: random.randrange(100_000) / 100),
        (3, [word()], lambda: random.choice((word(), word().upper()[:4], random.choice(states)))),
        (2, [], lambda: " ".join(word() for _ in range(random.randint(1, 5))).capitalize()),
        (1, [], lambda: random.choice((True, False, None))),
        (0.2, [], lambda: b64encode(random.randbytes(15)).decode()),
        (2, [], lambda: document(key, 2)),
        (0.5, [], lambda: [document(key, 3)]),
    ]
    chosen = random.choices(kinds, [kind[0] for kind in kinds], k=count)
    return {key([word(), *ending]): value() for _, ending, value in chosen}


def entry(stream: str, event_type: str, data: bytes, metadata: dict[str, str]) -> bytes:
    """Return an entry with one event, somewhere in a log."""
    index, sequence = (int(10 ** random.uniform(2, 7)) for _ in range(2))
    events = Events(random.randbytes(16), [event_type], [data], [msgpack.packb(metadata)] if metadata else None)
    run = RecordBatch(random.randrange(index), sequence, sequence, 0, [stream], [random.randint(1, 30)], None, None)
    timestamp, body = int(random.uniform(1.75e15, 2e15)) << 12, pack_run(run, pack_events(events))
    term, position = random.randint(1, 6), random.randrange(index)
    return build_entry(term, index, timestamp, random.randbytes(16), body, 1, position, 1, False).data


def sample() -> bytes:
    """Return an entry with a random JSON event."""
    key = random.choice(("_".join, lambda words: words[0] + "".join(map(str.title, words[1:]))))
    separators = random.choice(((",", ":"), (",", ":"), (", ", ": ")))
    data = json.dumps(document(key, random.randint(2, 12)), separators=separators).encode()
    metadata = {key([word(), "id"]): uuid() for _ in range(random.randrange(4))}
    stream = f"{word()}-{random.choice((uuid(), random.randrange(10**6)))}"
    return entry(stream, word().title() + random.choice(states).title(), data, metadata)


def content() -> bytes:
    """Return the bytes that frames can refer to. The most common come last, where a reference is shortest."""
    words = "".join(f'":"{each}_at{each.title()}' for each in states) + "".join(f'","{each}":"' for each in nouns)
    metadata = PACKED_TAGS_KEY + b"\xabtraceparent\xd9\x3700-Id\xd9\x24_id\xd9\x24"
    return (
        (PROSE + words).encode()
        + b"".join(entry("", "", b'{"', {}) for _ in range(6))
        + metadata
        + PUNCTUATION.encode()
    )


def dictionary() -> bytes:
    """Return the content with its entropy tables."""
    text, samples = content(), [sample() for _ in range(SAMPLES)]
    made = ffi.new("char[]", 2 * len(text))
    options = {"compressionLevel": LEVEL, "notificationLevel": 0, "dictID": DICTIONARY_ID}
    sizes = list(map(len, samples))
    size = lib.ZDICT_finalizeDictionary(made, len(made), text, len(text), b"".join(samples), sizes, SAMPLES, options)
    assert not lib.ZDICT_isError(size)
    return bytes(ffi.buffer(made, size))


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(dictionary())
