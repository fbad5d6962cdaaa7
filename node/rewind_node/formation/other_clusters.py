"""Other clusters at this cluster's addresses: a second cluster bootstrapped by accident, or a reused machine.

A seed with a new disk cannot tell a first start from a lost disk while the other members are away, so it may bootstrap
again. Once they are back they dial it, and their hello names the member that they expect at its address. If that is
this node's name, the other cluster *claims* it:

| this cluster                               | then                                                          |
|--------------------------------------------|---------------------------------------------------------------|
| is this node alone, and was never written  | the node discards it and joins the other cluster              |
| is this node alone, and has been written   | it refuses appends and is not ready; reads go on, for export  |
| has more nodes                             | it warns; a stray node of an old cluster must not stop it     |

A claim expires when it is no longer repeated, as after `rewind node remove` in the other cluster.

Another cluster is reported if it answers at a member's address, and ignored elsewhere. This node exits only if that
cluster answers at a seed that is new to the data directory, because then `--seeds` or `--data-dir` is a mistake.
"""

from contextlib import suppress
from typing import NamedTuple

from rewind_cluster.errors import DamagedError
from rewind_cluster.names import CLUSTER_ID_SHOWN_MAX, CONTROL
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.protocol.peer_messages import PeerHello
from rewind_node.exits import ForeignClusterError
from rewind_node.formation.peer_discovery import members_at
from rewind_node.network.peers import Link
from rewind_node.state import State
from rewind_node.state.write_counts import forget_witnessing
from rewind_node.storage.log.store import NodeStore

# The store key of the seeds with which this node last met its cluster. From 0.8.0 on the list ends in a comma. Older
# programs take that for another list and write their own, which shows that one of them has run on the directory.
SEEDS_KEY = "seeds"
FOREIGN_GRACE_US = 3_000_000  # how long a starting node looks for its own cluster after another has answered
CLAIM_US = 15_000_000  # a claim lasts this long; it is repeated each second, and must outlast a restart of its sender
WARNING_TOPIC = "other clusters"
SEE_RUNBOOK = 'see "Two clusters share an address" in the runbook'


class BootstrapRevoked(Exception):  # noqa: N818 - no error: the node starts over
    """This node has bootstrapped an empty cluster by accident. It must start again without it, and join its own."""


class _Claim(NamedTuple):
    cluster_id: str
    node: NodeInfo  # the first node that made the claim, so that the warning's text stays the same
    heard_us: int


class OtherClusters:
    """The other clusters that a node has met. Maintains `State.conflict` and the warnings about them."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._met_own = False
        self._foreign_since_us: int | None = None
        self._claim: _Claim | None = None
        self._warnings: list[str] = []

    def met_own(self) -> None:
        """Record that a node of this cluster has answered: the seeds and the data directory belong together."""
        if not self._met_own:
            self._met_own = True
            if self._stored_seeds() != {*self._state.plan.seeds, ""}:
                self._state.store.put_node_value(SEEDS_KEY, f"{','.join(self._state.plan.seeds)},".encode())

    def met_foreign(self, link: Link, cluster_id: str) -> None:
        """Record that another cluster answers at an address that this node dials."""
        state, cluster_id = self._state, cluster_id[:CLUSTER_ID_SHOWN_MAX]
        if link.foreign_cluster != cluster_id:
            link.foreign_cluster = cluster_id
            state.log.info("another cluster answers", address=link.address, cluster=cluster_id)
        if self._foreign_since_us is None:
            self._foreign_since_us = state.now_us

    def dialled_by(self, peer: NodeInfo, hello: PeerHello) -> None:
        """Handle the hello of another cluster's node. Raises `BootstrapRevoked`."""
        state = self._state
        if state.me.name not in (hello.expected or ()):
            return
        cluster_id, before = hello.cluster_id[:CLUSTER_ID_SHOWN_MAX], self._claim
        if _is_alone(state) and _is_unwritten(state):
            raise BootstrapRevoked(f"cluster {cluster_id} has this node as a member")
        first = before.node if before is not None and before.cluster_id == cluster_id else peer
        self._claim = _Claim(cluster_id, first, state.now_us)
        self._report()

    def maintain(self) -> None:
        """Expire a claim, update the warnings, and raise `ForeignClusterError` for seeds of the wrong cluster."""
        if self._claim is not None and self._state.now_us - self._claim.heard_us >= CLAIM_US:
            self._claim = None
        if self._foreign_since_us is not None or self._warnings:
            self._report()
            self._check_seeds()

    def _report(self) -> None:
        """Update the warnings. A sole node that another cluster claims is *fenced*: it refuses appends."""
        state, claim = self._state, self._claim
        is_fenced = claim is not None and _is_alone(state)
        claimed = [] if claim is None else [_claimed_message(state, claim, is_fenced=is_fenced)]
        displaced = [
            _displaced_message(link, member)
            for link in state.peers.links.values()
            if link.up and link.foreign_cluster
            for member in members_at(state, link.address)
            if not state.peers.is_up(member.id)
        ]
        if len(claimed + displaced) > len(self._warnings):
            state.log.warning("two clusters share an address", reason="; ".join(claimed + displaced))
        self._warnings = claimed + displaced
        state.conflict = claimed[0] if is_fenced else ""
        state.warnings[WARNING_TOPIC] = displaced if is_fenced else self._warnings

    def _check_seeds(self) -> None:
        """Raise `ForeignClusterError` if a new seed is in another cluster, and no node of this one has answered."""
        state = self._state
        if self._met_own or self._foreign_since_us is None or state.map is None:
            return
        if state.now_us - self._foreign_since_us < FOREIGN_GRACE_US:
            return
        known = {node.peer_address for node in (*state.map.bootstrap_record.nodes, *state.map.nodes.values())}
        for seed in sorted(set(state.plan.seeds) - known):
            link = state.peers.links.get(seed)
            if link is not None and link.foreign_cluster and seed not in self._stored_seeds():
                raise ForeignClusterError(
                    f"the data directory belongs to cluster {state.cluster_id}, but {seed} to cluster "
                    f"{link.foreign_cluster}; check --data-dir and --seeds"
                )

    def _stored_seeds(self) -> set[str]:
        with suppress(DamagedError):  # the seeds are stored again when the node meets its cluster
            return set((self._state.store.node_value(SEEDS_KEY) or b"").decode().split(","))
        return set()


def forget_after_rollback(store: NodeStore) -> None:
    """Forget what was witnessed if a program before 0.8.0 has run since, which would have missed a node's revert."""
    with suppress(DamagedError):
        if (seeds := store.node_value(SEEDS_KEY)) and not seeds.endswith(b","):
            forget_witnessing(store)
            store.put_node_value(SEEDS_KEY, seeds + b",")


def _is_alone(state: State) -> bool:
    """Return whether this node is the only one that its cluster has ever had."""
    return state.map is not None and state.map.nodes.keys() == {state.me.id} and not state.map.removed


def _is_unwritten(state: State) -> bool:
    """Return whether no client has stored anything: a sole voter logs one empty entry in each term, and no other."""
    control = state.control
    if (
        control is None
        or state.cluster_map.bootstrap_record.lineage
        or state.repairs
        or control.applied < control.raft.log.last_index
    ):
        return False
    # Context 1 is the default context, which every cluster has.
    if state.cluster_map.last_context > 1 or state.cluster_map.access.users or state.cluster_map.access.tokens:
        return False
    rafts = [replica.raft for partition, replica in state.replicas.items() if partition != CONTROL]
    return all(raft.log.last_index <= raft.term for raft in rafts)


def _claimed_message(state: State, claim: _Claim, *, is_fenced: bool) -> str:
    name, other = state.me.name, claim.node
    fact = f"cluster {claim.cluster_id} also has {name} as a member, says {other.name} at {other.peer_address}"
    if is_fenced:
        return f"appends are refused: {fact}, so this one is probably an accident; {SEE_RUNBOOK}"
    return f"{fact}; {SEE_RUNBOOK}"


def _displaced_message(link: Link, member: NodeInfo) -> str:
    fact = f"another cluster ({link.foreign_cluster}) answers at {link.address}, the address of {member.name}"
    return f"{fact}; {SEE_RUNBOOK}"
