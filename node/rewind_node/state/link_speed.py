"""The delay of this node's network link, compared with its usual delay and with that of the other nodes.

Once a second some of the node's reports ask for an echo, which comes back at once. Both ends of the round trip are
timed on this node's clock. A link's *delay* is its round trip minus the shortest that the process at either end has
measured. So distance does not count, and a node that restarts behind a slow link notices it again. A link that has
been slow since both processes started counts as distant.

A *sample* is the lower median of the delays of the last second. So it is high only at the node behind the slow link,
and not at those that talk to it.

A busy node reads and sends its messages late. Each end knows an upper bound of that wait, and only the rest of the
delay counts against this node. The figure that it reports has the whole delay, so doubt never makes another node slow.
"""

from collections.abc import Collection, Iterable
from statistics import median_low

from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.protocol.peer_messages import PeerEcho
from rewind_cluster.raft.quorum import majority
from rewind_node.state.slow_score import OTHERS_MIN, SLOW_US, SlowScore

ECHOES_MAX = 8  # a second: enough for a median, and few beside the reports of a large cluster
SLOW_FACTOR = 2  # less than for disks, because the waits in busy nodes are already left out


class LinkSpeed(SlowScore):
    """Whether the round trips from this node have grown much more than those between the other nodes."""

    def __init__(self) -> None:
        super().__init__()
        self.delay_us: int | None = None  # the last sample, if there was an echo
        self.known_delay_us = 0  # the last sample that had an echo
        self.previous_turn_us = 0  # when the turn before this one began
        self.longest_turn_us = 0  # since the last sample
        self._asked = 0
        self._shortest_us: dict[str, tuple[NodeInfo, int]] = {}  # by node ID
        self._delays_us: dict[str, tuple[int, int]] = {}  # by node ID: with and without the waits in busy nodes

    def choose(self, nodes: Collection[str]) -> set[str]:
        """Return the nodes to ask for an echo now. They take turns by ID, which mixes machines and zones."""
        ordered, first = sorted(nodes), self._asked
        self._asked += ECHOES_MAX
        return {ordered[number % len(ordered)] for number in range(first, self._asked) if ordered}

    def busy_us(self, now_us: int) -> int:
        """Return how long a message may have waited for this turn, plus how long one may wait to be sent in a turn."""
        return max(0, now_us - self.previous_turn_us) + self.longest_turn_us

    def shortest_us(self, node_id: str) -> int | None:
        """Return the shortest round trip that this process has measured to a node."""
        return self._shortest_us[node_id][1] if node_id in self._shortest_us else None

    def record(self, node: NodeInfo, echo: PeerEcho, now_us: int) -> None:
        """Record an echo. A node that has changed its addresses or labels may be elsewhere, so it is measured again."""
        trip_us = now_us - echo.sent_us
        if trip_us < 0:
            return
        known, shortest_us = self._shortest_us.get(node.id, (node, trip_us))
        is_moved = (known.peer_address, known.labels) != (node.peer_address, node.labels)
        shortest_us = trip_us if is_moved else min(shortest_us, trip_us)
        self._shortest_us[node.id] = node, shortest_us
        usual_us = min(shortest_us, echo.shortest_us or shortest_us)
        delay_us = trip_us - usual_us
        self._delays_us[node.id] = delay_us, delay_us - echo.busy_us - self.busy_us(now_us)

    def forget(self, node_id: str) -> None:
        """Forget a node that was removed."""
        self._shortest_us.pop(node_id, None)

    def sample(self, reported_us: Iterable[int | None]) -> None:
        """Take a sample. It is slow if a majority of the nodes that have one, this node included, is much faster."""
        delays_us, self._delays_us = self._delays_us.values(), {}
        self.delay_us, self.longest_turn_us = None, 0
        if not delays_us:
            return
        self.delay_us, network_us = map(median_low, zip(*delays_us, strict=True))
        self.known_delay_us = self.delay_us
        are_faster = [each * SLOW_FACTOR <= network_us for each in reported_us if each is not None]
        if network_us < SLOW_US:
            self.count(is_slow=False)
        elif min(len(delays_us), len(are_faster)) >= OTHERS_MIN:
            self.count(is_slow=sum(are_faster) >= majority(len(are_faster) + 1))
