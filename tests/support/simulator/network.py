"""The network between machines: connections as ZeroMQ makes them over TCP, and what can happen to them.

Within a connection messages keep their order and none is lost: a cut withholds them, and they arrive when it heals if
TCP still repeats them by then, even from an end that has given up meanwhile. Raft's batches alone are also lost,
doubled and reordered, because consensus must bear a network worse than TCP.

Nobody but the end itself knows that it has closed until a notice arrives, and a notice may get lost: then the end that
dialled finds out by its heartbeats, the other never. A bulk link has no heartbeats.
"""

from collections import Counter
from dataclasses import dataclass, replace
from random import Random
from typing import TYPE_CHECKING, Any
from zlib import crc32

from rewind_cluster.protocol.peer_messages import PEER_CODEC, InlineRaftBatch, RaftBatch
from rewind_node.network.frames import BULK_SUFFIX
from rewind_node.network.links import HEARTBEAT_IVL_MS, HEARTBEAT_TIMEOUT_MS, RECONNECT_IVL_MAX_MS, RECONNECT_IVL_MS
from simulator.connection import DIALLER, LISTENER, Connection, Dial, Frames

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulator.host import Host
    from simulator.machine import Machine
    from simulator.world import World

RAFT_BATCH_CODES = {PEER_CODEC.encode(kind("", 0, False, [], 0))[1:2] for kind in (RaftBatch, InlineRaftBatch)}
LATE_US_MAX = 400_000  # by how much a reordered batch comes late
QUEUE_US_MAX = 5_000_000  # A slow link carries half of its traffic, until its queue is this long.
RESEND_US = (200_000, 600_000)  # what TCP needs to notice that something was lost
STALL_US_MAX = 300_000  # and to try again once a cut has healed
RECONNECT_CUT_US = (100_000, 1_000_000)  # a connection request that got no answer is repeated at last


@dataclass(frozen=True, slots=True)
class NetworkProfile:
    """A run's network in the absence of faults. The last three fields are probabilities."""

    delay_us: tuple[int, int]
    loss: float
    duplication: float
    reordering: float


CALM = NetworkProfile((100, 1500), 0.0, 0.0, 0.0)


class Network:
    """All connections, and the cuts between machines."""

    def __init__(self, world: "World", profile: NetworkProfile, random: Random) -> None:
        self.profile = profile
        self.slowness = 1
        self.connections: dict[int, Connection] = {}
        self.queueing_since_us: dict[Machine, int] = {}  # the hosts whose link from the other nodes is too slow
        self.added_us: dict[Machine, int] = {}  # what a host's link adds to each message between nodes
        self.distance_us: dict[Machine, int] = {}  # the same for a host in a distant region, which is never healed
        self.send_listeners: list[Callable[[Connection, Frames], None]] = []
        self._usual = profile
        self._world = world
        self._random = random
        self._ports: dict[str, tuple[Host, str]] = {}
        self._cuts: dict[tuple[int, int], int] = {}
        self._blocks: Counter[tuple[int, int]] = Counter()  # by dialler and listener
        self._numbers = 0

    def listen(self, host: "Host", address: str, port: str) -> None:
        """Bind a host to an address."""
        self._ports[address] = self._ports[address + BULK_SUFFIX] = host, port

    def leave(self, address: str) -> None:
        """Unbind an address."""
        del self._ports[address], self._ports[address + BULK_SUFFIX]

    # Network quality.

    def disturb(self, **changes: Any) -> None:
        """Make the network worse than usual."""
        self.profile = replace(self._usual, **changes)

    def restore(self) -> None:
        """Make the network as usual again."""
        self.profile = self._usual
        self.slowness = 1

    def calm(self) -> None:
        """Make the network faultless from now on."""
        self._usual = CALM
        self.queueing_since_us.clear()
        self.added_us.clear()
        self.restore()

    def delay_us(self) -> int:
        """Draw how long something takes from one machine to another: mostly little."""
        low, high = self.profile.delay_us
        drawn = self._random.random()
        return (low + int((high - low) * drawn * drawn)) * self.slowness

    # Cuts.

    def is_cut(self, sender: int, receiver: int) -> bool:
        """Return whether nothing gets from one machine to another."""
        return bool(self._cuts) and (sender, receiver) in self._cuts

    def cut(self, sender: "Machine", receiver: "Machine") -> None:
        """Block all traffic from one machine to another. Cuts add up."""
        pair = sender.number, receiver.number
        self._cuts[pair] = self._cuts.get(pair, 0) + 1
        self._recheck(sender, receiver)

    def heal(self, sender: "Machine", receiver: "Machine") -> None:
        """Remove one cut."""
        pair = sender.number, receiver.number
        left = self._cuts.get(pair, 0) - 1
        if left > 0:
            self._cuts[pair] = left
        else:
            self._cuts.pop(pair, None)
        self._recheck(sender, receiver)

    def heal_all_cuts(self) -> None:
        """Take all cuts away."""
        self._cuts.clear()
        self._blocks.clear()
        for connection in list(self.connections.values()):
            self._recheck_connection(connection)

    def block(self, dialler: "Machine", listener: "Machine") -> None:
        """Close and refuse the connections that one machine dials to another. The other can still dial it."""
        self._blocks[dialler.number, listener.number] += 1
        for connection in self.between(dialler, listener):
            if connection.dial.machine is dialler:
                self.close(connection, DIALLER)

    def unblock(self, dialler: "Machine", listener: "Machine") -> None:
        """Take one block away."""
        self._blocks -= Counter([(dialler.number, listener.number)])

    def reaches(self, dialler: "Machine", listener: "Machine") -> bool:
        """Return whether one machine can have a connection to another."""
        pair = dialler.number, listener.number
        return pair not in self._blocks and pair not in self._cuts and pair[::-1] not in self._cuts

    def connects(self, one: "Machine", other: "Machine") -> bool:
        """Return whether each of two machines can have a connection to the other."""
        return self.reaches(one, other) and self.reaches(other, one)

    def between(self, one: "Machine", other: "Machine") -> list[Connection]:
        """Return the connections between two machines, whoever dialled."""
        pair = {one.number, other.number}
        return [each for each in self.connections.values() if {each.dial.machine.number, each.host.number} == pair]

    def _recheck(self, one: "Machine", other: "Machine") -> None:
        for connection in self.between(one, other):
            self._recheck_connection(connection)

    def _recheck_connection(self, connection: Connection) -> None:
        self.recheck_heartbeats(connection)
        for end in (DIALLER, LISTENER):
            if connection.held[end] and not self._is_withheld(connection, end):
                now_us = self._world.now_us
                connection.stalled_us[end] = now_us + self._random.randint(0, STALL_US_MAX)
                self._world.at(connection.stalled_us[end], self._release, connection, end)

    def _is_withheld(self, connection: Connection, end: int) -> bool:
        if not self._cuts:
            return False
        sender, receiver = connection.machine(end), connection.machine(1 - end)
        return self.is_cut(sender.number, receiver.number)

    def _release(self, connection: Connection, end: int) -> None:
        """Deliver the messages that a cut has withheld."""
        if self._is_withheld(connection, end) or self._world.now_us < connection.stalled_us[end]:
            return
        held = connection.held[end][:]
        connection.held[end].clear()
        if not connection.is_open[end] and (connection.perished[end] or self._random.random() < 0.5):
            held = [item for item in held if item[0] is None]  # its machine repeats nothing but that it has closed
        for frames, left_us in held:
            self._arrive(connection, end, frames, left_us)
        self._forget_if_closed(connection)

    def _forget_if_closed(self, connection: Connection) -> None:
        if not any(connection.is_open) and not any(connection.held):
            self.connections.pop(connection.number, None)

    # Heartbeats.

    def recheck_heartbeats(self, connection: Connection) -> None:
        """Note whether the dialler gets answers to its heartbeats from now on."""
        if not connection.is_open[DIALLER] or connection.dial.is_bulk:
            return
        mute = (
            connection.swallowed
            or not connection.is_open[LISTENER]
            or connection.host.paused
            or self._is_withheld(connection, DIALLER)
            or self._is_withheld(connection, LISTENER)
        )
        if not mute:
            connection.mute_us = None
        elif connection.mute_us is None:
            now_us = self._world.now_us
            connection.mute_us = now_us
            if connection.port == "client" and self._world.shape.silent:
                return  # The client asks its kernel instead; see `ClientMachine._traffic`.
            wait_us = HEARTBEAT_TIMEOUT_MS * 1000 + self._random.randint(0, HEARTBEAT_IVL_MS * 1000)
            self._world.at(now_us + wait_us, self._judge_silence, connection, now_us)

    def _judge_silence(self, connection: Connection, mute_us: int) -> None:
        if connection.mute_us != mute_us or not connection.is_open[DIALLER]:
            return
        silent_us = self._world.now_us - connection.heard_us
        if silent_us < HEARTBEAT_TIMEOUT_MS * 1000:
            again_us = connection.heard_us + HEARTBEAT_TIMEOUT_MS * 1000
            self._world.at(again_us, self._judge_silence, connection, mute_us)
        elif connection.dial.machine.paused:
            self._world.at(self._world.now_us + HEARTBEAT_IVL_MS * 1000, self._judge_silence, connection, mute_us)
        else:
            self.close(connection, DIALLER)

    # Dialling.

    def dial(self, machine: "Machine", address: str) -> Dial:
        """Open a socket to an address."""
        dial = Dial(machine, address)
        self._world.at(self._world.now_us + self.delay_us(), self._attempt, dial)
        return dial

    def hang_up(self, dial: Dial) -> None:
        """Close a socket."""
        dial.closed = True
        if dial.connection is not None:
            self.close(dial.connection, DIALLER)

    def _attempt(self, dial: Dial) -> None:
        if dial.closed or dial.connection is not None:
            return
        wait_us = self._obstacle_us(dial)
        if wait_us is not None:
            self._world.at(self._world.now_us + wait_us, self._attempt, dial)
            return
        shake_us = 3 * self.delay_us()
        self._world.at(self._world.now_us + shake_us, self._establish, dial, self._ports[dial.address][0].starts)

    def _obstacle_us(self, dial: Dial) -> int | None:
        """Return the delay before the next connection attempt, or None if it can connect now."""
        found = self._ports.get(dial.address)
        if found is None or not found[0].up:
            return self._reconnect_us(dial)
        host = found[0]
        if not self.reaches(dial.machine, host):
            return self._random.randint(*RECONNECT_CUT_US)
        if host.paused or dial.machine.paused:
            return self._reconnect_us(dial)
        return None

    def _reconnect_us(self, dial: Dial) -> int:
        wait_ms = min(RECONNECT_IVL_MS << dial.attempts, RECONNECT_IVL_MAX_MS)
        dial.attempts = min(dial.attempts + 1, 8)
        return wait_ms * 1000 + self._random.randrange(RECONNECT_IVL_MS * 1000)

    def _establish(self, dial: Dial, starts: int) -> None:
        if dial.closed:
            return
        host, port = self._ports.get(dial.address, (None, ""))
        if host is None or host.starts != starts or self._obstacle_us(dial) is not None:
            self._world.at(self._world.now_us + self._reconnect_us(dial), self._attempt, dial)
            return
        self._numbers += 1
        connection = Connection(self._numbers, dial, host, port, self._world.now_us)
        self.connections[connection.number] = connection
        host.routes[connection.route] = connection
        dial.attempts = 0
        dial.connection = connection
        dial.events.append(True)
        self._world.note("up", connection=connection.number, dialler=dial.machine.name, address=dial.address)
        dial.machine.wake()

    # Closing.

    def close(self, connection: Connection, end: int, *, notify: bool = True, perished: bool = False) -> None:
        """Close one end; with `notify` the other end is notified after everything sent before has arrived."""
        if not connection.is_open[end]:
            return
        now_us = self._world.now_us
        connection.is_open[end] = False
        connection.ended_us[end] = now_us
        connection.perished[end] = perished
        self._world.note("down", connection=connection.number, end=end)
        if end == DIALLER:
            self._went_down(connection)
        else:
            connection.host.routes.pop(connection.route, None)
        if notify and end not in connection.swallowed:
            self.transmit(connection, end, None, now_us)
        self.recheck_heartbeats(connection)
        self._forget_if_closed(connection)

    def _went_down(self, connection: Connection) -> None:
        dial = connection.dial
        dial.connection = None
        dial.events.append(False)
        if not dial.closed:
            self._world.at(self._world.now_us + self._reconnect_us(dial), self._attempt, dial)
            dial.machine.wake()

    def drop(self, one: "Machine", other: "Machine") -> None:
        """Close all connections between two machines; both ends notice."""
        for connection in self.between(one, other):
            for end in (DIALLER, LISTENER):
                self.close(connection, end, notify=False)

    def stall(self, connection: Connection, end: int, for_us: int) -> None:
        """Delay the messages that an end sends or has sent."""
        connection.stalled_us[end] = self._world.now_us + for_us
        self._world.at(connection.stalled_us[end], self._release, connection, end)

    def give_up(self, connection: Connection) -> None:
        """Close the dialler's end without notifying the other."""
        self.close(connection, DIALLER, notify=False)

    def swallow(self, connection: Connection, ends: tuple[int, ...] = (DIALLER, LISTENER)) -> None:
        """Silently drop everything that these ends of a connection send, from now on."""
        connection.swallowed.update(ends)
        self.recheck_heartbeats(connection)

    # Messages.

    def send(self, connection: Connection, end: int, frames: Frames, now_us: int) -> None:
        """Send a message from an end of a connection."""
        profile, random = self.profile, self._random
        for listener in self.send_listeners:
            listener(connection, frames)
        if connection.port == "peer" and end == DIALLER and frames[0][1:2] in RAFT_BATCH_CODES:
            if random.random() < profile.loss:
                return
            if random.random() < profile.duplication:
                self._send_astray(connection, end, frames, now_us)
            if random.random() < profile.reordering:
                self._send_astray(connection, end, frames, now_us)
                return
            self.transmit(connection, end, frames, now_us)
        else:
            resend_us = random.randint(*RESEND_US) if random.random() < profile.loss else 0
            self.transmit(connection, end, frames, now_us, resend_us)

    def _send_astray(self, connection: Connection, end: int, frames: Frames, now_us: int) -> None:
        late_us = self.delay_us() + self._random.randint(0, LATE_US_MAX)
        self._world.at(now_us + late_us, self._arrive, connection, end, frames, now_us)

    def transmit(
        self, connection: Connection, end: int, frames: Frames | None, now_us: int, resend_us: int = 0
    ) -> None:
        """Schedule a message, or None for a close notice, to arrive after all earlier ones."""
        at_us = now_us + self.delay_us() + resend_us
        if (self.added_us or self.distance_us) and connection.port == "peer":
            for machine in (connection.machine(DIALLER), connection.machine(LISTENER)):
                at_us += self.added_us.get(machine, 0) + self.distance_us.get(machine, 0)
        at_us = max(connection.clock_us[end], at_us)
        if self.queueing_since_us and connection.port == "peer":
            since_us = self.queueing_since_us.get(connection.machine(1 - end), now_us)
            at_us = max(at_us, now_us + min(now_us - since_us, QUEUE_US_MAX))
        connection.clock_us[end] = at_us
        self._world.at(at_us, self._arrive, connection, end, frames, now_us)

    def _arrive(self, connection: Connection, end: int, frames: Frames | None, left_us: int) -> None:
        """Handle the arrival of a message from `end`; None is its close notice."""
        receiver = 1 - end
        if (0 <= connection.ended_us[end] < left_us) or end in connection.swallowed:
            return
        if connection.machine(end).freeze(connection, end, frames, left_us):
            return
        if not connection.is_open[receiver]:
            self._answer_dead_end(connection, receiver)
            return
        withheld = connection.held[end] or self._world.now_us < connection.stalled_us[end]
        if withheld or self._is_withheld(connection, end):
            connection.held[end].append((frames, left_us))
        elif frames is None:
            self.close(connection, receiver, notify=False)
        else:
            self._deliver(connection, receiver, frames)

    def _answer_dead_end(self, connection: Connection, receiver: int) -> None:
        """Answer with a TCP reset, if the receiving machine is up."""
        machine = connection.machine(receiver)
        if machine.up and connection.is_open[1 - receiver] and not self._is_withheld(connection, receiver):
            self._world.at(self._world.now_us + self.delay_us(), self._reset, connection, 1 - receiver)

    def _reset(self, connection: Connection, end: int) -> None:
        stalled = self._world.now_us < connection.stalled_us[1 - end]
        if not stalled and not self._is_withheld(connection, 1 - end) and connection.swallowed != {1 - end}:
            self.close(connection, end, notify=False)

    def _deliver(self, connection: Connection, receiver: int, frames: Frames) -> None:
        self._world.trace(connection.number, receiver, crc32(frames[0]))
        if receiver == DIALLER:
            connection.heard_us = self._world.now_us
            connection.dial.messages.append(frames)
            connection.dial.machine.wake()
        else:
            connection.host.receive_queues[connection.port].append((connection.route, frames))
            connection.host.wake()
