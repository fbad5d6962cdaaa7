"""Seed names with several IP addresses, such as that of a headless service, or of a machine with IPv4 and IPv6.

A link reaches one address of a name, and a node that meets itself there knows nothing about the others. So an empty
node dials them all, and joins a cluster that answers at any. If only empty nodes answer, the seed stands for the one
at its first address, so that only one of them bootstraps. An address that stays silent is ignored.
"""

from rewind_cluster.bootstrap import NODES_MAX
from rewind_node.formation.bootstrap import BOOTSTRAP_DELAY_US
from rewind_node.network.peers import Link, Seed
from rewind_node.state import State


class SeedNames:
    """The further addresses of an empty node's seeds. Maintains `Peers.seed_addresses`."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._since_us: dict[str, int] = {}  # since when each address is dialled

    def update(self) -> bool:
        """Choose the addresses to dial beside the seeds, and return whether they have changed."""
        state, peers = self._state, self._state.peers
        before, found = peers.seed_addresses, {}
        for seed in state.plan.seeds:
            endpoints, link = peers.seed_endpoints(seed), peers.links.get(seed)
            if len(endpoints) > 1 and link is not None and (seed in before or _may_be_shared(link)):
                found[seed] = endpoints[:NODES_MAX]
            elif not endpoints and seed in before:
                found[seed] = before[seed]
        self._since_us = {at: self._since_us.get(at, state.now_us) for each in found.values() for at in each}
        peers.seed_addresses = found
        return found != before

    def answers(self) -> tuple[frozenset[str], dict[str, Seed]]:
        """Return the seeds that stand for this node, and the replies of the others, by address."""
        state, peers = self._state, self._state.peers
        further = self._since_us.keys() - set(state.plan.seeds)
        own = set(peers.own_addresses() - further)
        replies = {address: reply for address, reply in peers.seeds().items() if address not in further}
        for seed in peers.seed_addresses:
            links = self._links(seed)
            if not any(link.self_link for link in links):
                continue
            first = next(link for link in links if link.self_link or link.seed)
            if first.self_link or first.seed is None:
                own.add(seed)
                replies.pop(seed, None)
            else:
                own.discard(seed)
                replies[seed] = first.seed
        return frozenset(own), replies

    def blockers(self) -> dict[str, bool]:
        """Return the addresses that may still answer, in the form of `Bootstrapper.blockers`."""
        return {
            f"seed {seed} also has the address {link.address}, which has not answered yet": False
            for seed in self._state.peers.seed_addresses
            for link in self._links(seed)
            if link.address != seed and not link.self_link and link.seed is None
            if link.up or self._state.now_us - self._since_us[link.address] < BOOTSTRAP_DELAY_US
        }

    def _links(self, seed: str) -> list[Link]:
        """Return the links to a seed's addresses in their order, and then the one to its name."""
        peers = self._state.peers
        return [link for at in (*peers.seed_addresses[seed], seed) if (link := peers.links.get(at)) is not None]


def _may_be_shared(link: Link) -> bool:
    """Return whether this node answers at a seed, or another that advertises a different address."""
    return link.self_link or (link.node is not None and link.node.peer_address != link.address)
