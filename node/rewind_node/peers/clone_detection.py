"""Copies of a data directory: of all processes that say that they are one node, one is heard, and the others end.

A machine that was cloned, or a directory that was copied to new hardware, runs beside the original as the same node. If
both were heard, a vote or an acknowledgement of one would count for the other, and acknowledged events could be lost.
So each node hears one process of every other node, its speaker:

- A node that was killed and is back is let in at once: its old process has dropped its connections. Where the speaker
  is still connected it is asked, and the new one waits for the answer. If the speaker answers, both live, and the new
  one is refused. If the connection drops, the new one is let in, and nothing more is heard of the old one's routes.
- Of two that live the elder stays: the one that is a member for longer, by its own monotonic clock, for the wall clocks
  of copied machines are often wrong. A process is a member once a node of its cluster has welcomed it, or where there
  is no other node, a while after its start. So all nodes decide alike, and a copy that comes back each second, and is
  first at a node that has just started, does not stay there: that node meets the elder on its own link, and turns to
  it. Where both became members within a second, what they drew at their starts decides.
- A hello is no sign of life: it may have been on its way since before its node was restarted. So an elder that says
  hello is told the speaker's nonce, and is heard when it repeats that.
- Who is refused for an elder ends, and so does who is no member and is refused. A member that is refused for a younger
  one stays.
- Two processes of one node that meet decide by the same rule; before either is a member, chance does.

A process that ends for one that is an elder beyond doubt notes that in its data directory, which is out of date for
good: it ends at each further start, for it could get in while the elder is away, and what that one has acknowledged
would be forgotten. The eldest has noted nothing, so there is always one that can go on. Only people know better, where
a copy was tried out while the original was away: `lift_note` is for them. A node without others notes nothing, since
what it has acknowledged is nowhere else.

With one node the copy finds the original among its seeds, or never meets it. With two, three and five each other node
decides, and all alike; no majority is needed, so that none of them has to be reached. What cannot be told from a node
that has moved is a copy that starts for the first time while the original is away: the copy stays, and the original
ends when it is back. Nodes of the first release ask nobody, and do not tell since when they are members: of two
processes of which one is such a node newer nodes hear the one that they heard first.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NoReturn, Protocol

from rewind_cluster.bootstrap import NodeInfo
from rewind_cluster.peer_messages import PeerHello, PeerHelloRequired, PeerRefused, PeerWelcome
from rewind_node.connections.peers import Link, Question, Speaker
from rewind_node.state import State
from rewind_node.storage.errors import DataDirectoryInUseError
from rewind_node.storage.store import Store

COPY_KEY = "copy"  # in the store: why this data directory must not be used any more
LONE_US = 3_000_000  # after its start a node without others is a member: by then it has met an original at its seeds
APART_US = 1_000_000  # far more than a message takes: who is told for how long another is a member hears it late
QUESTIONS_MAX = 64  # at one link: who waits for an answer says hello each second, and there may be several copies


class Claim(Protocol):
    """What a process says of itself, and others of it: see `PeerHello`."""

    @property
    def nonce(self) -> bytes:
        """What it drew at its start."""
        ...

    @property
    def member_us(self) -> int | None:
        """For how long it has been a member, 0 if it is none; None of a node of the first release."""
        ...


def is_elder(one: Claim, other: Claim) -> bool:
    """Return whether a process is a member, and for longer than another. Of two members that tell it is always one."""
    if not one.member_us or other.member_us is None:
        return False
    if other.member_us == 0 or abs(one.member_us - other.member_us) >= APART_US:
        return one.member_us > other.member_us
    return one.nonce < other.nonce


def is_far_elder(one: Claim, other: Claim) -> bool:
    """Return whether a process is elder than another beyond doubt."""
    return is_elder(one, other) and (one.member_us or 0) - (other.member_us or 0) >= APART_US


def lift_note(store: Store) -> None:
    """Let a data directory be used again that was noted to be a copy."""
    store.put_node_value(COPY_KEY, b"")
    store.commit()


class Introductions(Protocol):
    """What is said between nodes of who they are."""

    def hello(self, link: Link) -> None:
        """Introduce this node to whoever answers at a link's address."""
        ...

    def hello_again(self) -> None:
        """Introduce this node anew to everyone it is connected to."""
        ...

    def take_hello(self, route: bytes, message: PeerHello) -> None:
        """Let a node in that has dialled us, or refuse it."""
        ...

    def refuse(self, route: bytes, refusal: PeerRefused) -> None:
        """Tell a node that has dialled us that it is not let in."""
        ...


class CloneDetector:
    """Which process is heard as each node, and whether this one is a copy itself."""

    def __init__(self, state: State, introductions: Introductions) -> None:
        self._state = state
        self._introductions = introductions
        self._started_us = state.now_us
        self.nonce = state.nonce
        self._joined_us: int | None = None
        noted = state.store.node_value(COPY_KEY)
        if noted:
            raise DataDirectoryInUseError(f"{noted.decode()}; if this one is right, stop the other, and see --original")

    # This process.

    @property
    def member_us(self) -> int:
        """For how long this process has been a member, 0 if it is none."""
        return 0 if self._joined_us is None else max(1, self._state.now_us - self._joined_us)

    def joined(self) -> None:
        """Take in that this process is a member of its cluster."""
        if self._joined_us is None and self._state.founding is not None:
            self._joined_us = self._state.now_us
            self._introductions.hello_again()

    def maintain(self) -> None:
        """Let a node without others be a member after a while."""
        if self._is_alone and self._state.now_us - self._started_us >= LONE_US:
            self.joined()

    @property
    def _is_alone(self) -> bool:
        return self._state.map is not None and self._state.map.nodes.keys() == {self._state.me.id}

    def refused(self, message: PeerRefused) -> None:
        """Take in that a node hears another process in place of this one; end, unless this one is the elder."""
        if message.nonce != self.nonce and not is_elder(self, message):
            self._end(message.text, for_good=is_far_elder(message, self))

    def meet(self, other: NodeInfo, claim: Claim) -> PeerRefused:
        """Take in that another process runs on a copy of this one's data: end, or return what to tell it."""
        state = self._state
        by_chance = self.member_us == claim.member_us == 0 and claim.nonce < self.nonce
        if is_elder(claim, self) or by_chance:
            self._end(_complaint(other, state.me), for_good=is_far_elder(claim, self))
        state.log.warning("met a copy of this node's data directory", address=other.peer_address)
        return self._refusal(state.me, other, self)

    def _refusal(self, original: NodeInfo, copy: NodeInfo, claim: Claim) -> PeerRefused:
        """Return what to tell a copy: `claim` is the original's."""
        return PeerRefused("copy", _complaint(original, copy), self._state.cluster_id, claim.member_us, claim.nonce)

    def welcomed_by_copy(self, other: NodeInfo, cluster_id: str) -> None:
        """End beside another process on the same data: one of the first release, which refuses no copy and stays."""
        if self.member_us == 0:
            self._end(_complaint(other, self._state.me), for_good=cluster_id != "")

    def _end(self, why: str, *, for_good: bool) -> NoReturn:
        if for_good and not self._is_alone:
            self._state.store.put_node_value(COPY_KEY, why.encode())
            self._state.store.commit()
        raise DataDirectoryInUseError(why)

    # Other nodes' processes.

    def may_speak(self, route: bytes, message: PeerHello, stranger: NodeInfo) -> bool:
        """Return whether a process may be heard as the node that it says it is; else it is answered later."""
        speaker = self._state.peers.speakers.get(stranger.id)
        if speaker is None or speaker.nonce == message.nonce:
            return True
        link = self._state.peers.link_answered_by(speaker.nonce)
        if link is None:
            return True
        self._ask(link, partial(self._judge, route, message, stranger, speaker))
        return False

    def _ask(self, link: Link, then: Callable[[PeerWelcome | None], None]) -> None:
        if len(link.questions) < QUESTIONS_MAX:
            self._introductions.hello(link)
            link.questions.append(Question(link.hellos, then))

    def _judge(
        self, route: bytes, message: PeerHello, stranger: NodeInfo, speaker: Speaker, answer: PeerWelcome | None
    ) -> None:
        """Decide between a process and the speaker if that has answered, else look at the hello anew."""
        if answer is None or answer.nonce != speaker.nonce:
            self._introductions.take_hello(route, message)
            return
        if not is_elder(message, answer):
            self._warn(stranger, speaker.node)
            self._introductions.refuse(route, self._refusal(speaker.node, stranger, answer))
        elif message.rival != speaker.nonce:
            self._state.peers.reply(route, PeerHelloRequired(self.nonce, rival=speaker.nonce))
        else:
            self._hear_elder(stranger, message, speaker.node)
            self._introductions.take_hello(route, message)

    def _warn(self, copy: NodeInfo, original: NodeInfo) -> None:
        self._state.log.warning(
            "refused a copy of a node's data directory",
            peer=original.name,
            address=copy.peer_address,
            original=original.peer_address,
        )

    def answered(self, link: Link, message: PeerWelcome) -> None:
        """Take in a welcome: it may be the answer to questions, or come from an elder than the one that is heard."""
        due = [question for question in link.questions if question.hello <= link.welcomes]
        link.questions = [question for question in link.questions if question.hello > link.welcomes]
        for question in due:
            question.then(message)
        if link.node is not None and self._is_elder_than_speaker(link.node, message):
            self._ask(link, partial(self._turn_to, link.node, message.nonce))

    def dropped(self, link: Link) -> None:
        """Take in that a link has dropped: its questions are not answered any more."""
        questions, link.questions = link.questions, []
        for question in questions:
            question.then(None)

    def _is_elder_than_speaker(self, other: NodeInfo, message: PeerWelcome) -> bool:
        speaker = self._state.peers.speakers.get(other.id)
        if speaker is None or speaker.nonce == message.nonce:
            return False
        heard_ago_us = self._state.now_us - speaker.heard_us
        return is_elder(message, replace(speaker, member_us=speaker.member_us and speaker.member_us + heard_ago_us))

    def _turn_to(self, other: NodeInfo, nonce: bytes, answer: PeerWelcome | None) -> None:
        """Hear the elder from now on, which has answered once more and so lives, and refuse the other."""
        state = self._state
        if answer is None or answer.nonce != nonce or not self._is_elder_than_speaker(other, answer):
            return
        self._hear_elder(other, answer, state.peers.speakers[other.id].node)

    def _hear_elder(self, elder: NodeInfo, claim: Claim, younger: NodeInfo) -> None:
        """Hear a process from now on in place of the one before, and refuse that."""
        state = self._state
        self._warn(younger, elder)
        for route in state.peers.hear(Speaker(claim.nonce, elder, claim.member_us, state.now_us)):
            self._introductions.refuse(route, self._refusal(elder, younger, claim))


def _complaint(original: NodeInfo, copy: NodeInfo) -> str:
    return (
        f"the data directory is a copy: the node at {copy.peer_address} has that of {original.name!r} at "
        f"{original.peer_address}, which goes on without it; to move a node, stop it, copy its directory then, and "
        "start only the copy; for another node, start with an empty directory"
    )
