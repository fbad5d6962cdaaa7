"""Recording of a client process's consumer group requests and their replies, at the level of its sockets."""

from typing import Any, SupportsIndex

from histories.group_history import GroupRequestDone
from simulator.clients.group_traffic import GroupTrafficRecorder

from chaos.journal import Journal
from chaos.work import now_us
from rewind.core.core import Core
from rewind.core.pool.connections import Work
from rewind.engine.sockets import Sockets


class _JournaledRequests(list[GroupRequestDone]):
    """A list of group requests that journals every change at once."""

    def __init__(self, client: int, journal: Journal, first: int) -> None:
        super().__init__()
        self._client = client
        self._journal = journal
        self._first = first

    def append(self, request: GroupRequestDone) -> None:
        self._journal.group_request(self._client, self._first + len(self), request)
        super().append(request)

    def __setitem__(self, index: Any, request: Any) -> None:
        assert isinstance(index, SupportsIndex)
        if request is not self[index]:
            self._journal.answered(self._client, self._first + int(index), request)
        super().__setitem__(index, request)


CORE_SHARE = 10_000_000  # request numbers reserved for each client core of a process


def overhear(client: int, journal: Journal) -> None:
    """Patch this process's client to journal its group requests and their replies."""
    taps: dict[int, GroupTrafficRecorder] = {}
    perform, received = Sockets.perform, Core.received

    def tap(core: Core) -> GroupTrafficRecorder:
        if id(core) not in taps:
            requests = _JournaledRequests(client, journal, len(taps) * CORE_SHARE)
            taps[id(core)] = GroupTrafficRecorder(requests, now_us, lambda: client)
        return taps[id(core)]

    def carry(sockets: Sockets, work: Work) -> None:
        for address, messages in work.send:
            for frames in messages:
                tap(sockets._core).overhear(address, bytes(frames[0]))
        perform(sockets, work)

    def receive(core: Core, address: str, frames: Any, time_us: int) -> None:
        tap(core).overhear(address, bytes(frames[0]))
        received(core, address, frames, time_us)

    Sockets.perform = carry  # type: ignore[method-assign] # in a test's own process
    Core.received = receive  # type: ignore[method-assign]
