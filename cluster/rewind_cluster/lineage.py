"""Lineage: the origin of a cluster that was bootstrapped over another cluster's logs, by a restore or a recovery.

Such a cluster has a new ID. Its logs begin with entries of its *source cluster*, up to each partition's *fork point*.
The source cluster and the clusters that it descends from in turn are the *ancestors*.
"""

from collections.abc import Sequence
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta

from rewind_cluster.errors import ProtocolError
from rewind_cluster.names import PARTITIONS_MAX
from rewind_cluster.wire import ENCODER, Number, Text

ANCESTORS_MAX = 8  # each has a number per partition in the bootstrap record, which every hello carries

T = TypeVar("T")


class Ancestor(msgspec.Struct, frozen=True, array_like=True):
    """A cluster whose entries this one has inherited.

    `until`: the timestamp to which it was restored, 0 if it was recovered. `limits`: by partition, the checkpoint
    limit, which is the timestamp up to which the inherited entries are known to be the ones that it had committed.
    """

    cluster_id: Text
    until: Number
    limits: Annotated[tuple[Number, ...], Meta(max_length=PARTITIONS_MAX + 1)]


Ancestors = Annotated[tuple[Ancestor, ...], Meta(max_length=ANCESTORS_MAX)]  # the oldest first, the source cluster last


class ForkPoint(msgspec.Struct, frozen=True, array_like=True):
    """The last inherited entry of a partition, and the partition's first term and members in the new cluster.

    `voters` hold the log up to here, and `learners` another one. Both are positions in the bootstrap record's nodes.
    """

    index: Number
    digest: bytes
    timestamp: Number
    term: Number
    voters: tuple[Number, ...]
    learners: tuple[Number, ...] = ()


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """The part of a bootstrap record that describes the inherited logs.

    `time`: a timestamp above all inherited ones, at which the new cluster's clocks start. `last_context`: the highest
    context number in any log. `lost`: the names of the source cluster's nodes that a recovery went on without.
    """

    ancestors: Ancestors
    fork_points: Annotated[tuple[ForkPoint, ...], Meta(max_length=PARTITIONS_MAX + 1)]  # by partition
    time: Number
    last_context: Number
    lost: tuple[Text, ...] = ()

    @property
    def source(self) -> Ancestor:
        """The cluster that this one was restored or recovered from."""
        return self.ancestors[-1]


def pack_ancestors(ancestors: Sequence[Ancestor]) -> bytes:
    """Return the bytes of a cluster's ancestors, as a backup keeps them."""
    return ENCODER.encode(ancestors)


def unpack_ancestors(packed: bytes) -> tuple[Ancestor, ...]:
    """Return the ancestors in untrusted bytes, none for no bytes, or raise `ProtocolError`."""
    kind: Any = Ancestors
    return decode("a cluster's ancestors", packed, kind) if packed else ()


def decode(what: str, packed: bytes, kind: type[T]) -> T:
    """Return the record of this type in untrusted bytes, or raise `ProtocolError`."""
    try:
        return msgspec.msgpack.decode(packed, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise ProtocolError(f"{what} cannot be read: {error}") from error
