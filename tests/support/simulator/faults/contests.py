"""Contested elections: faults aimed at one partition and at the moments around its elections.

The dangerous moments of consensus are short, and faults at random times hardly ever hit two in a row. These produce
what no single fault does: leaders that alternate with minorities, voters that restart between two candidates,
overlapping membership changes, and split votes.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from simulator.faults import changes
from simulator.faults.tolerance import memberships

if TYPE_CHECKING:
    from simulator.faults.fault_actions import ActiveFault
    from simulator.host import Host


class Contest:
    """A series of faults aimed at one partition."""

    LASTS_US = 4_000_000  # beyond what the fault says: elections take their time

    def __init__(self, it: "ActiveFault") -> None:
        self.world = it.world
        self.random = it.random
        self.partition = it.random.randint(1, it.world.shape.partitions)
        self._healings = it.world.healings
        self._end_us = it.world.now_us + it.fault.for_us + self.LASTS_US

    @property
    def over(self) -> bool:
        """Whether it has ended, or all faults have."""
        return self.world.now_us >= self._end_us or self.world.healings != self._healings

    def later(self, span_us: tuple[int, int], action: Callable[..., None], *arguments: Any) -> None:
        """Do something after a while, unless all faults have been ended by then."""

        def act() -> None:
            if self.world.healings == self._healings:
                action(*arguments)

        self.world.at(self.world.now_us + self.random.randint(*span_us), act)

    def crash(self, host: "Host", down_us: tuple[int, int]) -> None:
        """Crash a host for a while, if it is up."""
        if host.up:
            host.crash(notice=self.random.random() < 0.8, torn=self.random.random() < 0.5)
            host.stay_down(self.random.randint(*down_us))

    def part(self, some: Sequence["Host"], others: Sequence["Host"], apart_us: tuple[int, int]) -> Callable[[], None]:
        """Cut hosts off from others for a while; clients reach them all. Return a function that heals it early."""
        network = self.world.network
        cuts = [pair for one in some for other in others for pair in ((one, other), (other, one))]
        for sender, receiver in cuts:
            network.cut(sender, receiver)

        def heal() -> None:
            for sender, receiver in cuts:
                network.heal(sender, receiver)
            cuts.clear()

        self.later(apart_us, heal)
        return heal


class ElectionFaults(Contest):
    """Faults that hit a candidate, a new leader or another host right after it campaigns or wins.

    In runs with membership changes, a new leader is asked for one before it has committed anything. The `revolving`
    variant only cuts each new leader off with some other hosts, and reconnects the previous ones.
    """

    AT_ONCE_US = (0, 500)
    AFTER_US = (0, 6_000)  # in the time of a message and a commit
    DOWN_US = (1_000, 400_000)
    APART_US = (20_000, 2_500_000)
    CHANCES = {"campaigning": 0.5, "leader": 0.7}  # noqa: RUF012 - never changed
    MOVES = ("crash", "crash", "crash-other", "crash-other", "part", "part", "part", "strand", "strand", "shake")

    def begin(self) -> None:
        """Begin to listen."""
        self._revolving = self.random.random() < 0.5
        self._come_back: Callable[[], None] | None = None
        self.world.listeners.append(self._heard)

    def _heard(self, host: "Host", event: str, facts: dict[str, Any]) -> None:
        """Handle a node's log event: schedule a fault if the node campaigns or has won."""
        if self.over or facts.get("partition") != self.partition or event not in self.CHANCES:
            return
        if event == "leader" and facts["leader"] != host.node_name:
            return
        if event == "leader":
            self.later(self.AT_ONCE_US, self._change_membership, host)
        if self._revolving and event == "campaigning":
            return
        if self.random.random() < self.CHANCES[event]:
            self.later(self.AFTER_US, self._hit, host)

    def _change_membership(self, host: "Host") -> None:
        replica = self.world.replica(host, self.partition)
        if self.world.shape.memberships and replica is not None and replica.leading and not host.paused:
            changes.propose_step(self.world, self.random, host, replica)

    def _hit(self, host: "Host") -> None:
        if not host.up:
            return
        if self._revolving:
            if self._come_back is not None:
                self._come_back()
            self._come_back = self._part(host)
            return
        for _ in range(self.random.randint(1, 2)):
            self._move(host, self.random.choice(self.MOVES))

    def _move(self, host: "Host", move: str) -> None:
        others = [other for other in self.world.hosts if other is not host]
        self.world.note("hit", host=host.name, move=move)
        if move == "crash":
            self.crash(host, self.DOWN_US)
        elif move == "crash-other":
            self.crash(self.random.choice(others), self.DOWN_US)
        elif move == "shake":
            for other in others:
                self.world.network.drop(host, other)
        else:
            self._part(host, alone=move == "strand")

    def _part(self, host: "Host", *, alone: bool = False) -> Callable[[], None]:
        others = [other for other in self.world.hosts if other is not host]
        with_it = self.random.sample(others, 0 if alone else self.random.randint(0, len(others) - 1))
        return self.part([host, *with_it], [other for other in others if other not in with_it], self.APART_US)


class Swing(Contest):
    """A network partition between two halves of the voters, with one voter in between that comes and goes.

    That voter alone decides who leads, and only it carries terms between the halves. It often crashes right after it
    has voted, and returns connected to the other half only.
    """

    EVERY_US = (20_000, 500_000)
    DOWN_US = (1_000, 60_000)
    APART_US = (50_000, 1_500_000)
    STEPS = ("crash", "left", "right", "both")
    AFTER_US = (1_000, 7_000)  # in the time of two messages and a commit
    VOTED_CHANCE = 0.6
    FORGOTTEN_CHANCE = 0.8
    FORGOTTEN_US = (400_000, 2_000_000)  # longer than most waits of the other half for a leader

    def begin(self) -> None:
        """Cut the network between the halves."""
        places = {host.node_id: host for host in self.world.hosts}
        known = max(memberships(self.world, self.partition), key=lambda membership: len(membership.voters))
        nodes = [known.members[voter].node for voter in known.voters]
        voters = [places[node] for node in nodes if node in places]
        if not voters:
            return  # all of them have been wiped and are somebody else
        self.random.shuffle(voters)
        self._middle, *others = voters
        self._left, self._right = others[::2], others[1::2]
        left_us = self._end_us - self.world.now_us
        self.part(self._left, self._right, (left_us, left_us))
        self.world.listeners.append(self._heard)
        self._step()

    def _step(self) -> None:
        if self.over:
            return
        step = self.random.choice(self.STEPS)
        self.world.note("swing", host=self._middle.name, step=step)
        if step == "crash":
            self.crash(self._middle, self.DOWN_US)
        if step in ("left", "both"):
            self.part([self._middle], self._left, self.APART_US)
        if step in ("right", "both"):
            self.part([self._middle], self._right, self.APART_US)
        self.later(self.EVERY_US, self._step)

    def _heard(self, host: "Host", event: str, facts: dict[str, Any]) -> None:
        """Handle a campaign: sometimes crash the middle voter about when it has voted."""
        if self.over or event != "campaigning" or facts["partition"] != self.partition or host is self._middle:
            return
        if self.random.random() < self.VOTED_CHANCE:
            self.later(self.AFTER_US, self._vote_and_forget, host)

    def _vote_and_forget(self, host: "Host") -> None:
        self.world.note("swing", host=self._middle.name, step="vote", candidate=host.name)
        self.crash(self._middle, self.DOWN_US)
        if self.random.random() < self.FORGOTTEN_CHANCE:
            self.part([self._middle], self._left if host in self._left else self._right, self.FORGOTTEN_US)
