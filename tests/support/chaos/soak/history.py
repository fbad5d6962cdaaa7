"""The history: all events that the bank ever had. The store has lost some, so those are journaled beforehand."""

import pickle
from collections import defaultdict
from collections.abc import Iterable
from operator import attrgetter

from chaos.soak.site import Journal, Site
from rewind import Event

History = dict[str, list[Event]]


def keep(site: Site, events: Iterable[Event]) -> None:
    """Journal events that are about to be removed."""
    for event in events:
        site.write(Journal.REMOVED, pickle.dumps(event).hex())


def whole_history(site: Site, stored: Iterable[Event]) -> History:
    """Return each stream's removed and stored events, in the order of their versions."""
    removed = (pickle.loads(bytes.fromhex(text)) for (text,) in site.read(Journal.REMOVED))  # noqa: S301 - of `keep`
    streams = defaultdict(list)
    for event in sorted([*removed, *stored], key=attrgetter("stream", "version")):
        streams[event.stream].append(event)
    return dict(streams)
