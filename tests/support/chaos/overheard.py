"""What a client process says to leaders about consumer groups, overheard where its messages reach its sockets."""

from typing import Any, SupportsIndex

from histories.group_history import GroupSaid
from simulator.clients.overhearing import Eavesdropper

from chaos.journal import Journal
from chaos.work import now_us
from rewind.core.connections import Work
from rewind.core.core import Core
from rewind.engine.sockets import Sockets


class _Saying(list[GroupSaid]):
    """What was said, written down at once."""

    def __init__(self, client: int, journal: Journal, first: int) -> None:
        super().__init__()
        self._client = client
        self._journal = journal
        self._first = first

    def append(self, said: GroupSaid) -> None:
        self._journal.said(self._client, self._first + len(self), said)
        super().append(said)

    def __setitem__(self, index: Any, said: Any) -> None:
        assert isinstance(index, SupportsIndex)
        if said is not self[index]:
            self._journal.answered(self._client, self._first + int(index), said)
        super().__setitem__(index, said)


CORE_SHARE = 10_000_000  # of the numbers of what is said, for each client core of a process


def overhear(client: int, journal: Journal) -> None:
    """Write down from now on what this process's sessions say about groups, and the answers."""
    ears: dict[int, Eavesdropper] = {}
    carry_out, received = Sockets.carry_out, Core.received

    def ear(core: Core) -> Eavesdropper:
        if id(core) not in ears:
            saying = _Saying(client, journal, len(ears) * CORE_SHARE)
            ears[id(core)] = Eavesdropper(saying, now_us, lambda: client)
        return ears[id(core)]

    def carry(sockets: Sockets, work: Work) -> None:
        for address, messages in work.send:
            for frames in messages:
                ear(sockets._core).overhear(address, bytes(frames[0]))
        carry_out(sockets, work)

    def receive(core: Core, address: str, frames: Any, time_us: int) -> None:
        ear(core).overhear(address, bytes(frames[0]))
        received(core, address, frames, time_us)

    Sockets.carry_out = carry  # type: ignore[method-assign] # in a test's own process
    Core.received = receive  # type: ignore[method-assign]
