"""The view of a codec that `forget` needs: how it reads stored events, and which of their fields are personal."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from rewind.app.codec.personal import PersonalFields
from rewind.app.codec.tagging import Tagger
from rewind.events import Event, NewEvent


class CodecView(NamedTuple):
    """The parts of one `Codec`. `types` and `encode` are its public ones."""

    types: tuple[str, ...]
    encode: Callable[[Any], NewEvent]
    decode: Callable[[Event], Any]  # It gives `Parts` for a split event.
    fits: Callable[[Event], bool]  # whether an event that was read has needed no repair
    reader_of: Callable[[str], Callable[[bytes], Any]]  # the function that reads a stored name's data, without repair
    reader_like: Callable[[Event], Callable[[bytes], Any]]  # the function that has read an event's data
    tags_of: Callable[[object], Iterable[str]]  # the tags that a decoded object would be stored with
    personal: PersonalFields
    tagger: Tagger
