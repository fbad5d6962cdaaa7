"""Contexts that are changed at random, exported, and imported into new ones."""

import re
from dataclasses import dataclass
from itertools import count
from uuid import uuid4

from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import command
from waiting import until

from rewind import ALL, NewEvent
from rewind.app import Codec
from rewind.formats.lines import FILLER_DATA

STREAMS = [f"s{number}" for number in range(25)]
FIELDS = ["name", "absent", "$id", "$metadata.ip", "$tags.user"]
NUMBERS = count()


@dataclass
class Noted:
    name: str


CODEC = Codec(Noted)


class Context:
    """A new context."""

    def __init__(self, store, url, folder, *, ordered=True):
        self.name = store.create_context(f"c{uuid4().hex}", ordered=ordered).name
        self.store, self._url, self._folder = store.with_context(self.name), url, folder

    def run(self, *words):
        return command("--servers", self._url, "--timeout", WAIT_MAX_S, "--context", self.name, *words)

    def export(self, *words):
        result = self.run("export", *words)
        assert result.code == 0, result.err
        return result.out

    def copy(self, *sources, options=()):
        """Import texts or paths into a new context. Return that, and the streams for which the import has failed."""
        copy, files = Context(self.store, self._url, self._folder), list(sources)
        for index, source in enumerate(sources):
            if isinstance(source, str):
                files[index] = self._folder / uuid4().hex
                files[index].write_text(source, "utf-8")
        result = copy.run("import", *files, *options)
        refused = set(re.findall(r"stream '(\w+)' still has", result.err))
        assert (result.code, "in a copy" in result.err) == ((1, True) if refused else (0, False)), result.err
        return copy, refused

    def append(self, stream, number=1):
        """Append events that each have their own type, which no erasure removes."""
        kinds = [f"T{next(NUMBERS)}" for _ in range(number)]
        return self.store.append(
            stream, [NewEvent(each, b'{"name":1}', metadata={"ip": 1}, tags=["user:1"]) for each in kinds]
        )

    def change(self, random, steps):
        for stream in random.choices(STREAMS, k=steps):
            last = self.append(stream).version if random.random() < 0.5 else self.store.version(stream)
            versions = ALL if random.random() < 0.2 else [random.randint(max(1, last - 5), last) for _ in range(2)]
            match random.randrange(8):
                case 0:
                    self.store.delete_stream(stream)
                case 1 | 2:
                    self.store.truncate_stream(stream, random.randint(1, last))
                case 3 | 4 | 5:
                    self.store.erase(stream, versions)
                case _:
                    self.store.erase_fields(stream, versions, [random.choice(FIELDS)])

    def expire(self, left, **policy):
        self.store.set_retention(self.name, **policy)
        until(
            lambda: sum(len(list(self.store.read(each, after=None, reverse=True))) for each in STREAMS) == left,
            "the events have expired",
        )
        self.store.set_retention(self.name)

    def meaning(self, stream):
        """Return each event's content, and for each tombstone which of the events it covers."""
        events = [each for each in self.store.read(stream, after=None) if each.data != FILLER_DATA]
        events = [each for each in events if not (each.erased and each.type == "$truncated")]  # It may be a filler.
        return [
            (each.type, each.erased, [CODEC.decode(each).covers(other.version) for other in events])
            if each.is_tombstone
            else (each.type, each.erased, each.id, each.data, each.tags, each.metadata.get("ip"))
            for each in events
        ]

    def differences(self, other):
        return {stream for stream in STREAMS if self.meaning(stream) != other.meaning(stream)}
