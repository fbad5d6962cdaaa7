"""Consumer group members for the client's `Lab`: several in one core, each with a scripted application."""

from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from rewind.blocking.group import Delivery
from rewind.core.groups.deliveries import Deliveries
from rewind.events import ANY, Event, NewEvent
from rewind_cluster.protocol.group_messages import GROUP_WINDOW


class Worker:
    """One member and its application. Every delivery that was taken is kept in `taken`."""

    def __init__(self, lab: Any, name: str = "mailer", max_attempts: int = 5, **options: Any) -> None:
        self.taken: list[Delivery] = []
        self._lab = lab
        core = lab.core
        joining = lab.calls.group(name, max_attempts, options.get("after"), options.get("types"), "", None)
        for partition, request in joining.start_position.requests():
            joining.start_position.accept(partition, lab.ask(request).result)
        window, broker = options.get("window", GROUP_WINDOW), options.get("broker")
        self.who = replace(joining.resolved_spec(), window=window, broker=broker)
        self.deliveries = Deliveries(
            nullcontext(), lambda: lab.now_us, lambda: None, lambda news: news(lab.now_us), lambda: None
        )
        core.groups.join(self.who, self.deliveries, lab.now_us)

    @property
    def holds(self) -> list[int]:
        return sorted(self.deliveries.claims)

    @property
    def events(self) -> list[Event]:
        return [each.event for each in self.taken]

    def take(self, count: int | None = None) -> list[Delivery]:
        """Take all available deliveries, or up to `count`, without settling them."""
        taken = []
        while (count is None or len(taken) < count) and (held := self.deliveries.take()) is not None:
            taken.append(Delivery(self, self.deliveries, held))
        self.taken += taken
        return taken

    def work(self) -> list[Delivery]:
        """Take and acknowledge deliveries one by one, until no more arrive without time passing."""
        done = []
        while found := self.take(1):
            done += found
            assert found[0].ack()
            self._lab.settle()
        return done

    def work_for(self, us: int, step_us: int = 10_000) -> list[Delivery]:
        """Work while time passes."""
        done = []
        for _ in range(us // step_us):
            self._lab.advance(step_us)
            done += self.work()
        return done

    def set_suspended(self, is_suspended: bool) -> None:
        """Suspend or resume all claims, as a gateway does when its memory runs short."""
        for claim in self.deliveries.claims.values():
            self._lab.core.groups.set_suspended(self.deliveries, claim, is_suspended, self._lab.now_us)

    def leave(self) -> None:
        self.deliveries.end(None)
        self._lab.core.groups.leave(self.deliveries, self._lab.now_us)

    def end_with(self, error: BaseException, *, guess: bool = True) -> None:
        """Leave the group as when an exception ends its `with` block."""
        self.deliveries.fail(error, Delivery, guess=guess)
        self.leave()

    def die(self) -> None:
        """Disappear without leaving the group, as in a crash."""
        self._lab.core.groups.forget(self.deliveries, self._lab.now_us)


def add(lab: Any, *streams: str, kind: str = "T", data: bytes = b"") -> None:
    """Append an event to each of these streams."""
    appends = [lab.calls.append(stream, NewEvent(kind, data), ANY, None) for stream in streams]
    for append in appends:
        lab.core.append(append, lab.now_us)
    lab.run(*appends)


def sent_messages(lab: Any, kind: type[Any]) -> list[Any]:
    """Return the messages of one type that the nodes have received."""
    return [message for node in lab.cluster.nodes for message in node.hears if isinstance(message, kind)]


def positions(deliveries: Iterable[Any]) -> list[int]:
    return [each.event.position for each in deliveries]


def places(*workers: Any) -> list[tuple[int, int]]:
    return [(event.partition, event.position) for worker in workers for event in worker.events]
