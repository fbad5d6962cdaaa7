"""The cluster that a node with an empty data directory joins.

It joins a cluster whose bootstrap record names it, or that dials it because it has a member at this address. Otherwise
it goes by its seeds. One of them may be a removed node whose machine serves another cluster by now, so the node hears
all of them, and joins neither cluster if they disagree.
"""

from rewind_cluster.founding import Founding
from rewind_cluster.names import CLUSTER_ID_SHOWN_MAX
from rewind_cluster.peer_messages import PeerHello
from rewind_node.state import State

SEEDS_WAIT_US = 500_000  # after the first seed has answered: seeds that are silent for longer are taken to be down


class Joining:
    """The clusters that the seeds belong to, until this node has joined one."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._clusters: dict[str, str] = {}  # cluster ID, by seed
        self._first_us: int | None = None

    def is_named_in(self, founding: Founding) -> bool:
        """Return whether this node is one of those that bootstrapped a cluster."""
        return any(node.id == self._state.me.id for node in founding.nodes)

    def is_invited(self, founding: Founding, hello: PeerHello) -> bool:
        """Return whether a cluster that dials this node means it. Nodes before 0.3.0 do not say."""
        return hello.expected != [] or self.is_named_in(founding)

    def seed_answered(self, seed: str, cluster_id: str) -> bool:
        """Record the cluster of a seed, and return whether that is the one to join. If not, the seed is asked again."""
        state = self._state
        self._clusters[seed] = cluster_id[:CLUSTER_ID_SHOWN_MAX]
        if self._first_us is None:
            self._first_us = state.now_us
        answered = self._clusters.keys() | state.peers.own_addresses() | state.peers.seeds().keys()
        is_complete = answered >= set(state.plan.seeds) or state.now_us - self._first_us >= SEEDS_WAIT_US
        return is_complete and len(set(self._current().values())) <= 1

    def obstacles(self) -> dict[str, bool]:
        """Return why this node waits though seeds belong to a cluster, in the form of `Founder.obstacles`."""
        clusters = self._current()
        lines = [f"seed {seed} belongs to cluster {cluster_id}" for seed, cluster_id in sorted(clusters.items())]
        if len(set(clusters.values())) <= 1:
            return dict.fromkeys(lines, False)
        return {f"{', '.join(lines)}: start this node with the --seeds of one cluster only": True}

    def _current(self) -> dict[str, str]:
        links = self._state.peers.links
        return {seed: cluster_id for seed, cluster_id in self._clusters.items() if seed in links and links[seed].up}

    def forget(self, seed: str) -> None:
        """Forget an answer: the seed belongs to no cluster any more."""
        self._clusters.pop(seed, None)
