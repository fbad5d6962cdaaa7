"""A worker of a consumer group, for tests of `/v1/poll`."""

import time
from typing import Any

from gateways.running import WAIT_S, Answer, Caller


def places(events: list[Any]) -> list[tuple[str, int, int]]:
    """Return the stream, version and attempt of each event."""
    return [(each["stream"], each["version"], each["attempt"]) for each in events]


def receipts(events: list[Any]) -> list[str]:
    return [each["receipt"] for each in events]


class Worker:
    """A caller that always polls with the same parameters."""

    def __init__(self, caller: Caller, group: str = "g", **query: Any) -> None:
        self.caller = caller
        self._query = {"group": group, "lease": 300, **query}

    def poll(self, answers: Any = None, /, **query: Any) -> Answer:
        return self.caller.post("/v1/poll", answers or {}, **self._query | query)

    def answer(self, **answers: Any) -> list[str]:
        """Send answers without taking events, and return the stale receipts."""
        return self.poll(answers, limit=0).json["stale"]

    def page(self, **query: Any) -> list[Any]:
        """Return the events of the next page that has any."""
        give_up_s = time.monotonic() + WAIT_S
        while time.monotonic() < give_up_s:
            answer = self.poll(**query)
            assert answer.status == 200 or answer.problem == (503, "Unavailable"), answer.json
            if answer.json.get("events"):
                return answer.json["events"]
        raise AssertionError("no event has come")

    def take(self, count: int, **query: Any) -> list[Any]:
        """Return so many events, from as many pages as it takes."""
        events: list[Any] = []
        while len(events) < count:
            events += self.page(limit=min(count - len(events), 1000), **query)
        return events
