"""The protocol between nodes: handshakes, bootstrap, Raft batches and reports.

Each node dials every other. An outgoing connection is a *link*, and an incoming one a *route*; see
`rewind_node.network.peers`.

A message either takes effect or drops the state of its connection; it never stops the node. The exception is a starting
node that finds that it does not belong to the cluster: it exits with a clear error before it has done anything.

A handshake is a `PeerHello` from the dialling node, answered by a `PeerWelcome` or a `PeerRefused`. Both sides name
their *nonce*, a random number that identifies one process of a node. A node is *empty* until it has a bootstrap record,
and *prepared* if its logs are to begin a new cluster after a recovery or a restore. Only a prepared node has a
`log_report`.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import repeat
from typing import Any

from msgspec.structs import replace

from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.errors import ClusterError, ProtocolError
from rewind_cluster.feature_levels import PROGRAM, V0_5
from rewind_cluster.lineage import unpack_report
from rewind_cluster.names import CLUSTER_ID_SHOWN_MAX, CONTROL
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.protocol.peer_messages import (
    PEER_CODEC,
    EntriesAre,
    FetchEntries,
    InlineRaftBatch,
    PeerAccess,
    PeerEcho,
    PeerFound,
    PeerHello,
    PeerHelloRequired,
    PeerLookup,
    PeerRefused,
    PeerSizes,
    PeerStatus,
    PeerWelcome,
    RaftBatch,
)
from rewind_cluster.raft.messages import (
    APPEND_KIND,
    Append,
    Envelope,
    InlineEnvelope,
    pack_envelope,
    pack_inline,
    unpack_envelope,
    unpack_inline,
)
from rewind_cluster.wire import PROTOCOL_VERSIONS, UINT_MAX
from rewind_node.core.replicas import Replicas
from rewind_node.core.steady import SteadyReplicas
from rewind_node.exits import RemovedNodeError, UsageError
from rewind_node.formation.bootstrap import NO_REPLICAS, check_record, option_conflict
from rewind_node.formation.clone_detection import CloneDetector
from rewind_node.formation.joining import REMOVED, Joining, is_rolled_back, refusal_for
from rewind_node.formation.longer_logs import probe_longer_logs
from rewind_node.formation.other_clusters import OtherClusters
from rewind_node.formation.outdated_logs import OutdatedLogs
from rewind_node.formation.peer_discovery import members_at, seeds_to_share
from rewind_node.formation.prepared_node import PreparedNode, refusal_by_member
from rewind_node.formation.revert_detection import RevertDetector
from rewind_node.health.reports import receive
from rewind_node.network.frames import GENERATED_ROUTE_PREFIX, Frames
from rewind_node.network.peers import (
    BulkLink,
    Incarnation,
    Link,
    Seed,
    check_versions,
    choose_link,
    plan_of,
    report_of,
    send_bulk,
)
from rewind_node.partition.repair import FETCH_ENTRIES, stored_entries
from rewind_node.partition.replica import REPAIR_BYTES_MAX
from rewind_node.placement.replica_lifecycle import ReplicaCreation, ReplicaDeletion
from rewind_node.state import State
from rewind_node.storage.log.log_pieces import PIECE_BYTES

HEADER_BYTES_MAX = 2 * 1024 * 1024  # the largest header has a bootstrap record of 1,000 nodes, 2 KB each
# Up to this many bytes of entries travel inside the header. Copying more would cost more than their own frames do.
INLINE_BYTES_MAX = HEADER_BYTES_MAX // 4
REFUSALS_LOGGED_MAX = 256  # logged refusals are remembered, so that a node that dials each second is logged once
HELD_BATCHES_MAX = 16  # They have only probes, heartbeats and votes, and Raft repeats those that are dropped.
NAME_GRACE_US = 6_000_000  # the time that peers need to detect that the name's former holder has vanished


class PeerProtocol:
    """The dispatcher of messages from other nodes."""

    def __init__(
        self,
        state: State,
        replicas: Replicas,
        steady: SteadyReplicas,
        creation: ReplicaCreation,
        deletion: ReplicaDeletion,
        accept_bootstrap_record: Callable[[bytes], None],
    ) -> None:
        self._state = state
        self._replicas = replicas
        self._waiting_fetches: dict[tuple[bytes, int], FetchEntries] = {}  # by route and partition
        self._held_batches: deque[tuple[bytes, object, Frames]] = deque(maxlen=HELD_BATCHES_MAX)
        self._steady = steady
        self._creation = creation
        self._deletion = deletion
        self._accept_bootstrap_record = accept_bootstrap_record
        self.clone_detector = CloneDetector(state, self)
        self._outdated_logs = OutdatedLogs(state, replicas.damaged.mark_diverged)
        self.revert_detector = RevertDetector(
            state, self._outdated_logs, replicas.damaged.stop_all, self.clone_detector.exit_as_outdated
        )
        self.joining = Joining(state)
        self.prepared = PreparedNode(state)
        self.other_clusters = OtherClusters(state)
        self._logged_refusals: deque[tuple[str, str]] = deque(maxlen=REFUSALS_LOGGED_MAX)
        self._name_refused_since_us: int | None = None
        self._route_handlers: dict[type[Any], Callable[[bytes, Any, Iterator[bytes]], None]] = {
            PeerHello: self._hello,
            RaftBatch: self._raft,
            InlineRaftBatch: self._raft,
            PeerStatus: self._status,
            PeerSizes: self._sizes,
            PeerAccess: self._access,
            FetchEntries: self._fetch,
            PeerLookup: self._lookup,
        }
        self._link_handlers: dict[type[Any], Callable[[Link, Any, Iterator[bytes]], None]] = {
            PeerWelcome: self._welcome,
            PeerRefused: self._refused,
            PeerHelloRequired: self._hello_required,
            EntriesAre: self._entries,
            PeerFound: self._lookup_answer,
            PeerEcho: self._echo,
        }

    # Outgoing messages.

    def hello(self, link: Link) -> None:
        """Send a hello to a link's address."""
        link.hellos += 1
        self._state.peers.send(link, self._hello_for(link))

    def repeat_hellos(self) -> None:
        """Repeat the hello on links without an answer, because the hello or its answer may have been lost.

        A node that is not in the map yet repeats it to all: the answers name the other nodes, and the leader may have
        changed. A node of another cluster gets it again only if it is at a member's address; see `other_clusters`.
        """
        state = self._state
        is_unknown = state.me.id not in state.map.nodes if state.map is not None else not state.peers.own_addresses()
        for link in state.peers.links.values():
            is_prepared = state.log_report or (link.seed and link.seed.log_report)  # Its log report may change.
            needs_answer = link.node is None or is_unknown or is_prepared
            is_due = members_at(state, link.address) if link.foreign_cluster else needs_answer
            if link.up and is_due and not link.self_link:
                self.hello(link)

    def hello_again(self) -> None:
        """Send a new hello to every connected node, because its contents have changed."""
        for link in self._state.peers.links.values():
            if link.up and not link.self_link:
                self.hello(link)

    def send(self, envelopes: Iterable[Envelope]) -> None:
        """Send Raft messages after those of the steady replicas, in one batch per link for all partitions."""
        state, batches = self._state, self._steady.batches
        by_link: dict[Link, list[Envelope]] = {}
        for envelope in envelopes:
            replica = state.replicas[envelope.partition]
            link = state.peers.link_to(state.node_of(replica, envelope.to))
            if link is not None:
                if type(envelope.message) is Append:
                    link = choose_link(state.peers, link, envelope.partition, replica.raft.progress(envelope.to))
                by_link.setdefault(link, []).append(envelope)
        for link in {**batches, **by_link} if by_link else batches:
            if type(link) is BulkLink:
                frames = self._pack(batches[link], by_link.get(link), link.main.node if link.main else None)
                send_bulk(state.peers, link, frames, state.now_us)
            else:
                state.peers.to_links.append((link.address, self._pack(batches[link], by_link.get(link), link.node)))
        batches.clear()

    def _pack(self, inline: list[InlineEnvelope], others: list[Envelope] | None, peer: NodeInfo | None) -> Frames:
        """Return the frames of a batch: a single one, unless the entries are large or the peer may be too old.

        The peer's own level counts too, because the cluster's may have risen since the handshake.
        """
        state = self._state
        cluster_id, clock, resolved = state.cluster_id, state.clock.latest, state.stored_clock.required
        is_too_old = peer is not None and peer.level < PROGRAM and is_rolled_back(state, peer)
        if peer is not None and not is_too_old and state.map is not None and state.map.level >= V0_5:
            packed, size = pack_inline(others) if others else ([], 0)
            if size <= INLINE_BYTES_MAX:
                frame = PEER_CODEC.encode(
                    InlineRaftBatch(cluster_id, clock, state.storage_full, inline + packed, resolved)
                )
                if len(frame) <= HEADER_BYTES_MAX:
                    return [frame]
        arrays, frames = [], []
        for envelope in (*inline, *(others or ())):
            array, entries = pack_envelope(envelope)
            kind, partition = array[:2]
            # Partition 0 tells a node that is too old that it must be upgraded.
            if not is_too_old or kind != APPEND_KIND or partition == CONTROL:
                arrays.append(array)
                frames += entries
        return [PEER_CODEC.encode(RaftBatch(cluster_id, clock, state.storage_full, arrays, resolved)), *frames]

    def report(self, message: PeerStatus, timed: Collection[str]) -> None:
        """Send this node's status report to the other nodes, and ask those in `timed` for an echo."""
        state = self._state
        if state.bootstrap_record is None:
            return
        plain: Any = message  # mypy does not know that a message is a struct.
        asking = replace(plain, sent_us=state.now_us)
        for link in state.peers.primary_links:
            state.peers.send(link, asking if link.last_node_id in timed else message)

    def _hello_for(self, link: Link, rival: bytes = b"") -> PeerHello:
        """Return the hello for a link. `rival` echoes a challenge of `clone_detection`: another process's nonce."""
        expected = [member.name for member in members_at(self._state, link.address)]
        witnessed = self.revert_detector.witnessed_at(link.address) or None
        hello: PeerHello = replace(self._introduce(PeerHello), rival=rival, expected=expected, witnessed=witnessed)
        return hello

    def _introduce(self, kind: type[Any]) -> Any:
        """Return this node's description of itself, as a `PeerHello` or a `PeerWelcome`."""
        state = self._state
        versions: Any = list(PROTOCOL_VERSIONS) if kind is PeerHello else PROTOCOL_VERSIONS[-1]
        return kind(
            versions,
            state.cluster_id,
            state.me,
            state.nonce,
            list(state.plan.seeds) if kind is PeerHello else seeds_to_share(state),
            partitions=state.plan.announced_partitions,
            replication_factor=state.plan.replication_factor,
            bootstrap_record=state.bootstrap_record.pack() if state.bootstrap_record else None,
            clock=state.clock.latest,
            wall_us=state.clocks.own_us(state.now_us),
            member_us=self.clone_detector.member_us,
            log_report=self.prepared.packed_report(),
            partitions_unset=state.plan.partitions is None,
        )

    # Incoming messages.

    def received(self, route: bytes, frames: Frames) -> None:
        """Handle a message on an incoming connection."""
        try:
            if not route.startswith(GENERATED_ROUTE_PREFIX):
                raise ProtocolError("a connection must not set a routing ID of its own")
            message = PEER_CODEC.decode(frames[0], HEADER_BYTES_MAX)
            if route not in self._state.peers.routes and not isinstance(message, PeerHello):
                self._state.peers.reply(route, PeerHelloRequired(self._state.nonce))
                return
            handler = self._route_handlers.get(type(message))
            if handler is None:
                raise ProtocolError(f"{type(message).__name__} is never sent to a peer's address")
            handler(route, message, iter(frames[1:]))
        except ProtocolError as error:
            node_id = self._state.peers.routes.pop(route, "")
            self._count_refusal("malformed")
            self._state.log.info(
                "refused a malformed message from a peer", peer=self._state.name_of(node_id), reason=str(error)
            )
            text = f"{error}; this address is for nodes, clients are served at {self._state.me.address}"
            self._state.peers.reply(route, PeerRefused("malformed", text, self._state.cluster_id))

    def link_received(self, address: str, frames: Frames) -> None:
        """Handle a reply on an outgoing connection."""
        link = self._state.peers.links.get(address)
        if link is None:
            return
        try:
            message = PEER_CODEC.decode(frames[0], HEADER_BYTES_MAX)
            handler = self._link_handlers.get(type(message))
            if handler is None:
                raise ProtocolError(f"{type(message).__name__} is never an answer")
            handler(link, message, iter(frames[1:]))
        except ProtocolError as error:
            self._state.log.info("ignored a malformed answer from a peer", address=address, reason=str(error))

    # Handshakes.

    def _hello(self, route: bytes, message: PeerHello, _frames: Iterator[bytes]) -> None:
        self.handle_hello(route, message)

    def handle_hello(self, route: bytes, message: PeerHello) -> None:
        """Admit or refuse a node that has dialled this one, or defer the answer."""
        state = self._state
        peer = message.node
        plan = plan_of(message)
        # An equal nonce means that this node has dialled itself.
        if message.nonce == state.nonce:
            state.peers.reply(route, self._introduce(PeerWelcome))
            return
        refusal = self._refusal_for_lineage(peer, message) or check_versions(message, state.cluster_id)
        if refusal is not None and refusal.code == "cluster":
            self.other_clusters.dialled_by(peer, message)
        if refusal is None and peer.id == state.me.id:
            refusal = self.clone_detector.met_clone(peer, message)
        refusal = refusal or refusal_for(state, peer, message, plan) or self._refuse_uninvited(message)
        if refusal is not None:
            if self._should_log(peer.id, refusal):
                state.log.info("refused a node", name=peer.name, address=peer.peer_address, reason=refusal.text)
            self.refuse(route, refusal)
            return
        if not self.clone_detector.accepts(route, message, peer):
            return
        if message.bootstrap_record is not None:
            self._learn_bootstrap_record(message.bootstrap_record, message.cluster_id)
        welcome = self.revert_detector.answer(message, self._introduce(PeerWelcome))
        self._learn_clocks(peer.id, message)
        # An empty node may still choose another cluster. If it joins this one, it sends a new hello.
        if not message.log_report and (message.cluster_id or not state.cluster_id or self._is_in_map(peer.id)):
            state.peers.admit(route, Incarnation(message.nonce, peer, message.member_us, state.now_us))
        state.peers.reply(route, welcome)

    def _refusal_for_lineage(self, peer: NodeInfo, message: PeerHello) -> PeerRefused | None:
        """Return why a node is refused because of a recovery or a restore, on either side."""
        if self._state.bootstrap_record is not None:
            return refusal_by_member(self._state.bootstrap_record, peer, message)
        return self.prepared.refusal(peer, message, _record_in(message))

    def _refuse_uninvited(self, message: PeerHello) -> PeerRefused | None:
        """Return the refusal for a cluster that dials this empty node but expects no member here, or None.

        That happens if the cluster's seeds still list the address of a removed node, whose machine was reused.
        Raises `ProtocolError` if the hello's bootstrap record is invalid.
        """
        if message.bootstrap_record is None:
            return None
        # The record is validated now, because the hello cannot be refused later.
        bootstrap_record = _check_bootstrap_record(message.bootstrap_record, message.cluster_id)
        if self._state.bootstrap_record is not None or self.joining.is_invited(bootstrap_record, message):
            return None
        self.joining.dialled_without_invitation(bootstrap_record, message)
        return PeerRefused("unrelated", "this node is new, and your cluster has no member at its address", "")

    def _should_log(self, peer: str, refusal: PeerRefused) -> bool:
        """Return whether to log a refusal of or by a peer, which is the case unless it was logged recently."""
        key = peer, refusal.code[:CLUSTER_ID_SHOWN_MAX]
        if key in self._logged_refusals:
            return False
        self._logged_refusals.append(key)
        return True

    def refuse(self, route: bytes, refusal: PeerRefused) -> None:
        """Send a refusal to a node that has dialled this one."""
        self._count_refusal(refusal.code)
        self._state.peers.reply(route, refusal)

    def _learn_clocks(self, node_id: str, message: PeerHello | PeerWelcome) -> None:
        self._state.clock.observe(message.clock)
        self._learn_wall_clock(node_id, message.wall_us)

    def _learn_wall_clock(self, node_id: str, wall_us: int) -> None:
        if self._is_in_map(node_id):
            self._state.clocks.record(node_id, wall_us, self._state.now_us, self._state.clock.latest)

    def forget_removed_node(self) -> None:
        """Drop removed nodes, whose next hello is then refused. Exit if this node was removed."""
        state = self._state
        if state.me.id in state.cluster_map.removed:
            raise RemovedNodeError(REMOVED)
        for node_id in state.cluster_map.removed:
            state.peers.forget_removed_node(node_id)
            state.failure_detector.forget(node_id)
            state.link_speed.forget(node_id)
            state.write_counts.forget(node_id)

    def _learn_bootstrap_record(self, packed: bytes, cluster_id: str) -> None:
        bootstrap_record = _check_bootstrap_record(packed, cluster_id)
        if self._state.bootstrap_record is None:
            if text := option_conflict(self._state.plan, bootstrap_record):
                raise UsageError(text)
            self._accept_bootstrap_record(packed)

    def _welcome(self, link: Link, message: PeerWelcome, _frames: Iterator[bytes]) -> None:
        """Handle a welcome: record the node at the link's address, and join its cluster if this node is empty.

        The link gets no peer if the welcome is from this process or a clone of it, from another cluster, or from a
        removed node. The same holds for a node that this prepared one ignores, and for a cluster that this empty one
        has not chosen yet.
        """
        state = self._state
        link.welcomes += 1
        if message.nonce == state.nonce:
            state.peers.met_self(link)
            return
        other = message.node
        if other.id == state.me.id:
            self.clone_detector.welcomed_by_clone(other, message.cluster_id)
            state.peers.met_self(link)
            return
        if state.cluster_id and message.cluster_id and message.cluster_id != state.cluster_id:
            self.other_clusters.met_foreign(link, message.cluster_id)
            return
        if state.map is not None and (other.id in state.map.removed or is_rolled_back(state, other)):
            return
        if state.log_report is not None and self.prepared.ignores_welcome(link.address, _record_in(message)):
            return
        seed = Seed(other, plan_of(message), message.cluster_id, unpack_report(message.log_report))
        if message.bootstrap_record is None:
            self.joining.forget(link.address)
        elif state.bootstrap_record is not None or self._is_cluster_to_join(
            link, message.bootstrap_record, message.cluster_id
        ):
            self._learn_bootstrap_record(message.bootstrap_record, message.cluster_id)
        else:
            return
        self.revert_detector.welcomed(message)
        self._learn_clocks(other.id, message)
        if message.cluster_id:
            self.other_clusters.met_own()
            self.clone_detector.joined()
        was_up = state.peers.is_up(other.id)
        state.peers.welcomed(link, other, message.nonce, seed)
        if not was_up:
            state.log.info("connected to a node", peer=other.name, address=link.address)
            self._replicas.node_connected(other.id)
        self._check_own_name(other)
        self.clone_detector.answered(link, message)
        self.release_batches()

    def _is_cluster_to_join(self, link: Link, packed: bytes, cluster_id: str) -> bool:
        """Return whether this empty node joins a cluster: its bootstrap record names the node, or the seeds agree."""
        bootstrap_record = _check_bootstrap_record(packed, cluster_id)
        return self.joining.is_named_in(bootstrap_record) or self.joining.seed_answered(link.address, cluster_id)

    def _check_own_name(self, other: NodeInfo) -> None:
        """Warn once if this joining node has the name of a member with another ID, as after the loss of a disk."""
        state = self._state
        if state.map is None or not state.joining:
            return
        holder = state.map.node_named(state.me.name)
        if holder is not None and holder.id != state.me.id:
            reason = (
                f"the cluster knows the name {state.me.name!r} as node {holder.id}, whose data this directory does not "
                f"hold; {NO_REPLICAS}"
            )
            if state.joining != reason:
                state.joining = reason
                state.log.warning("joining as new", met=other.name, reason=reason)

    def _refused(self, link: Link, message: PeerRefused, _frames: Iterator[bytes]) -> None:
        """Handle a refusal of this node's hello, and exit if it shows that the node cannot be a member."""
        state = self._state
        if self._should_log(link.address, message):
            state.log.info("a node refused this one", address=link.address, reason=message.text)
        if self.prepared.handles_refusal(link.address, message):
            return
        is_choosing = state.bootstrap_record is None and message.cluster_id
        if is_choosing and not self.joining.seed_answered(link.address, message.cluster_id):
            return  # the refusal may come from a cluster that this node is not meant to join
        if message.code == "removed" and message.cluster_id == state.cluster_id:
            raise RemovedNodeError(message.text)
        if message.code == "name" and (state.bootstrap_record is None or state.joining):
            self._name_refused(message.text)
        if message.code == "partitions" and state.bootstrap_record is None:
            raise UsageError(message.text)
        if message.code == "cluster":
            self.other_clusters.met_foreign(link, message.cluster_id)
        if message.code == "copy":
            self.clone_detector.refused(message)

    def _name_refused(self, reason: str) -> None:
        """Exit, but only after a grace period: the name's holder may be this node's predecessor, whose disk is lost."""
        now_us = self._state.now_us
        if self._name_refused_since_us is None:
            self._name_refused_since_us = now_us
            self._state.log.warning("the name is in use: trying again for a while", reason=reason)
        elif now_us - self._name_refused_since_us >= NAME_GRACE_US:
            raise UsageError(reason)

    def _hello_required(self, link: Link, message: PeerHelloRequired, _frames: Iterator[bytes]) -> None:
        """Send a hello: the peer does not know this connection or, with `rival`, wants proof that this process runs."""
        if message.rival:  # this repeats a hello that has not been welcomed yet, so it is not counted again
            self._state.peers.send(link, self._hello_for(link, message.rival))
        else:
            self.hello(link)

    def _count_refusal(self, code: str) -> None:
        self._state.metrics.handshakes_refused[code] += 1

    # Between members.

    def _check_cluster(self, cluster_id: str) -> None:
        if cluster_id != self._state.cluster_id:
            theirs = cluster_id[:CLUSTER_ID_SHOWN_MAX]
            raise ProtocolError(f"a message of cluster {theirs} reached cluster {self._state.cluster_id}")

    def _raft(self, route: bytes, message: RaftBatch | InlineRaftBatch, frames: Iterator[bytes]) -> None:
        state = self._state
        if message.cluster_id != state.cluster_id:
            self._check_cluster(message.cluster_id)
        if self.revert_detector.awaits_witnesses:
            self._held_batches.append((route, message, list(frames)))
            return
        state.clock.observe(message.clock)
        # The sender may have promised to stamp no event at or below `resolved`. A next leader must keep that promise,
        # so this node makes its clock durable up to there.
        if message.resolved > state.stored_clock.required:
            state.stored_clock.require(min(message.resolved, state.clock.latest))
        sender = state.peers.routes[route]
        # Each batch says whether its sender is short of disk space.
        if message.full != (sender in state.peers.full) and self._is_in_map(sender):
            (state.peers.full.add if message.full else state.peers.full.discard)(sender)
        if not isinstance(message, InlineRaftBatch):
            self._step(sender, filter(self._take_room, map(unpack_envelope, message.envelopes, repeat(frames))))
        elif others := self._steady.step(sender, message.envelopes):
            self._step(sender, map(unpack_inline, others))

    def _take_room(self, envelope: Envelope) -> bool:
        """Count a message's entries as stored, or return False if they do not fit. Their leader sends them again.

        One batch can hold a whole window of each partition, which may be more than is left of the reserve.
        """
        store, message = self._state.store, envelope.message
        if type(message) is not Append or self._state.storage_exhausted:  # Raft itself refuses the entries then.
            return True
        # An entry's last page can be half empty, or even more.
        size = sum([len(entry.data) + min(len(entry.data), PIECE_BYTES) for entry in message.entries])
        if has_room := size <= store.space.free_bytes:
            store.space = store.space.without(size)
        return has_room

    def release_batches(self) -> None:
        """Handle the Raft batches that have arrived while this node waited for its witnesses, once that is over."""
        while self._held_batches and not self.revert_detector.awaits_witnesses:
            route, message, frames = self._held_batches.popleft()
            if route in self._state.peers.routes:
                self.received(route, [PEER_CODEC.encode(message), *frames])

    def _step(self, sender: str, envelopes: Iterable[Envelope]) -> None:
        state = self._state
        for envelope in envelopes:
            partition = envelope.partition
            replica = state.replicas.get(partition)
            if replica is None or replica.raft.replica != envelope.to:
                if not self._creation.create_if_assigned(partition, envelope.to):
                    continue
                replica = state.replicas[partition]
            if envelope.sender == envelope.to:
                continue
            member = replica.raft.memberships.newest.members.get(envelope.sender)
            if member is None or member.node == sender:  # a node must not send as another node's replica
                if replica.senders or member is None:  # otherwise there is no sender to record or to forget
                    replica.record_sender(envelope.sender, sender)
                # A learner's messages go through a queue that throttles its catch-up.
                state.append_queues.get(partition, replica.raft).step(envelope, state.now_us)
                state.touched[partition] = replica

    def _is_in_map(self, node_id: str) -> bool:
        """Return whether a node is a member. No state is kept for others, because their number is unbounded."""
        return self._state.map is not None and node_id in self._state.map.nodes

    def _sizes(self, route: bytes, message: PeerSizes, _frames: Iterator[bytes]) -> None:
        self._check_cluster(message.cluster_id)
        state = self._state
        for report in message.reports if self._is_in_map(state.peers.routes[route]) else ():
            if report.partition in state.cluster_map.partitions:
                state.stored_bytes.record(report)

    def _status(self, route: bytes, message: PeerStatus, _frames: Iterator[bytes]) -> None:
        self._check_cluster(message.cluster_id)
        sender = self._state.peers.routes[route]
        self._state.peers.keep_route(route)
        incarnation = self._state.peers.incarnations.get(sender)
        report = report_of(message, incarnation.nonce if incarnation else b"", self._state.now_us)
        self._learn_wall_clock(sender, message.wall_us)
        if message.sent_us is not None:
            speed = self._state.link_speed
            busy_us, shortest_us = speed.busy_us(self._state.now_us), speed.shortest_us(sender)
            self._state.peers.reply(route, PeerEcho(message.cluster_id, message.sent_us, busy_us, shortest_us))
        if self._is_in_map(sender):
            if self._state.peers.is_up(sender):
                self._state.failure_detector.record_response(sender, self._state.now_us)
            receive(self._state, sender, report)
            probe_longer_logs(self._state, sender, report.status.replicas)
            if incarnation is not None:
                self.revert_detector.reported(incarnation.node, message)
        elif incarnation is not None:
            incarnation.reported_us = self._state.now_us

    def _echo(self, link: Link, message: PeerEcho, _frames: Iterator[bytes]) -> None:
        self._check_cluster(message.cluster_id)
        if link.node is not None and self._is_in_map(link.node.id):
            self._state.link_speed.record(link.node, message, self._state.now_us)

    def _lookup(self, route: bytes, message: PeerLookup, _frames: Iterator[bytes]) -> None:
        self._check_cluster(message.cluster_id)
        self._state.peers.lookups.append((route, message.lookup))

    def _lookup_answer(self, _link: Link, message: PeerFound, _frames: Iterator[bytes]) -> None:
        self._check_cluster(message.cluster_id)
        self._state.peers.lookup_answers.append(message.answer)

    def _access(self, route: bytes, message: PeerAccess, _frames: Iterator[bytes]) -> None:
        self._check_cluster(message.cluster_id)
        incarnation = self._state.peers.incarnations.get(self._state.peers.routes[route])
        if incarnation is not None and self._is_in_map(incarnation.node.id):
            self._state.key_usage.record_report(incarnation.node.id, incarnation.nonce, message.report)

    # Repair.

    def _fetch(self, route: bytes, message: FetchEntries, _frames: Iterator[bytes]) -> None:
        state = self._state
        self._check_cluster(message.cluster_id)
        sender = state.peers.incarnations.get(state.peers.routes[route])
        if sender and is_rolled_back(state, sender.node) and message.partition != CONTROL:
            return
        replica = state.replicas.get(message.partition)
        if replica is None or not replica.serves_repair(message.first):
            if message.leaderless:
                self._send_stored_entries(route, message)
            return
        first = min(message.first, replica.raft.commit)
        entries: list[bytes] = []
        if not replica.guard(lambda: entries.extend(replica.committed_entries(first, message.last))):
            return
        if not entries and 1 <= first <= message.last:
            self._waiting_fetches[route, message.partition] = message
            return
        answer = EntriesAre(state.cluster_id, message.partition, message.replica, first, replica.compacted)
        state.peers.reply(route, answer, *entries)

    def _send_stored_entries(self, route: bytes, message: FetchEntries) -> None:
        """Answer a fetch with what the disk holds, even under repair, because every replica may be corrupt."""
        state, partition = self._state, message.partition
        holder = state.replicas.get(partition) or state.repairs.get(partition)
        if holder is None or (partition in state.repairs and state.repairs[partition].is_stopped):
            return
        last = min(message.last, message.first + FETCH_ENTRIES - 1, UINT_MAX - 1)
        if entries := stored_entries(state.store, partition, message.first, last, REPAIR_BYTES_MAX):
            answer = EntriesAre(state.cluster_id, partition, message.replica, message.first, holder.compacted, False)
            state.peers.reply(route, answer, *entries)

    def resume_fetches(self) -> None:
        """Answer the fetches whose entries the disk has delivered."""
        waiting, self._waiting_fetches = self._waiting_fetches, {}
        for (route, _), message in waiting.items():
            if route in self._state.peers.routes:
                self._fetch(route, message, iter(()))

    def _entries(self, link: Link, message: EntriesAre, frames: Iterator[bytes]) -> None:
        state = self._state
        self._check_cluster(message.cluster_id)
        entries = list(frames)
        try:
            self._replicas.damaged.received(message, entries)
            if entries:
                self._deletion.received(message, entries[0])
                self._outdated_logs.received(link, message, entries[0])
        except ClusterError as error:
            state.log.info(
                "a peer's entries do not repair this replica", partition=message.partition, reason=str(error)
            )


def _record_in(message: PeerHello | PeerWelcome) -> BootstrapRecord | None:
    packed = message.bootstrap_record
    return None if packed is None else _check_bootstrap_record(packed, message.cluster_id)


def _check_bootstrap_record(packed: bytes, cluster_id: str) -> BootstrapRecord:
    """Return the bootstrap record of a hello, or raise `ProtocolError`."""
    bootstrap_record = check_record(packed)
    if bootstrap_record.cluster_id != cluster_id:
        raise ProtocolError("a hello's bootstrap record names another cluster than the hello")
    return bootstrap_record
