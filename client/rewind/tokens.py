"""Tokens and checkpoints: positions in a context by partition, as plain text that can be stored anywhere.

    CLUSTER/CONTEXT/PARTITION:POSITION,PARTITION:POSITION,…

with the cluster's ID and decimal numbers. Both hold for the context they were made in alone. A token names the
partitions that a client has seen events of. A checkpoint names all of them: what it left out would be read again
from the start, so a token is not taken for one. A checkpoint may be used as a token.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from rewind.errors import InvalidArgument
from rewind_cluster.names import PARTITIONS_MAX, shown
from rewind_cluster.wire import UINT_MAX

_FIELDS = 3


@dataclass(frozen=True, slots=True)
class Origin:
    """The origin of a token: a cluster, and the number of one of its contexts."""

    cluster_id: str
    context: int


def make_token(origin: Origin, positions: Mapping[int, int]) -> str:
    """Return the token for these positions."""
    places = ",".join(f"{partition}:{position}" for partition, position in sorted(positions.items()))
    return f"{origin.cluster_id}/{origin.context}/{places}"


def has_reached(checkpoint: str | None, token: str | None) -> bool:
    """Return whether a read model at `checkpoint` includes the write or the read that returned `token`.

    `checkpoint`: of a subscription or of `read_all`; None is the start, as in `subscribe`. It moves past the events
    that a filter leaves out, so their tokens are reached too. That of `subscribe_stream` covers only the stream's
    partition. `token`: of an append or a read, or another checkpoint; None asks for nothing, as in `at_least`.

    No node is asked. Raises `InvalidArgument` if one cannot be read, or if they are of different contexts or clusters.

    >>> placed = store.append("order-1", NewEvent("OrderPlaced", b"{}"))
    >>> with store.subscribe() as subscription:
    ...     before = subscription.checkpoint
    ...     events = subscription.poll()
    ...     (rewind.has_reached(before, placed.token), rewind.has_reached(subscription.checkpoint, placed.token))
    (False, True)
    """
    origin, seen = (None, {}) if checkpoint is None else parse_token("checkpoint", checkpoint)
    if token is None:
        return True
    wanted = parse_token("token", token)[1] if origin is None else _read("token", token, origin, "the checkpoint")
    return all(seen.get(partition, 0) >= position for partition, position in wanted.items())


def read_token(token: object, origin: Origin) -> dict[int, int]:
    """Return a token's positions by partition, or raise `InvalidArgument` if it is none, or another context's."""
    return _read("token", token, origin)


def read_checkpoint(checkpoint: str, origin: Origin, partitions: Collection[int]) -> dict[int, int]:
    """Return a checkpoint's positions, or raise `InvalidArgument` if it is not one of exactly these partitions."""
    positions = _read("checkpoint", checkpoint, origin)
    if positions.keys() != set(partitions):
        raise InvalidArgument(
            f"checkpoint {shown(checkpoint)} does not say where each partition of the context stands; give one "
            "that subscribe or read_all returned"
        )
    return positions


def _read(kind: str, text: object, origin: Origin, owner: str = "this") -> dict[int, int]:
    found, positions = parse_token(kind, text)
    if found.cluster_id != origin.cluster_id:
        other, own = f"cluster {shown(found.cluster_id)}", shown(origin.cluster_id)
    elif found.context != origin.context:
        other, own = f"context number {found.context}", str(origin.context)
    else:
        return positions
    raise InvalidArgument(f"{kind} {shown(text)} is one of {other}, and {owner} is of {own}")


def parse_token(kind: str, text: object) -> tuple[Origin, dict[int, int]]:
    """Return the origin and the positions of a token or a checkpoint, or raise `InvalidArgument`."""
    if not isinstance(text, str):
        raise InvalidArgument(
            f"{kind} of type {type(text).__name__} is not a text; give a `.{kind}` as it was returned"
        )
    fields = text.rsplit("/", _FIELDS - 1)
    if len(fields) != _FIELDS or not _is_number(fields[1]):
        raise InvalidArgument(f"{kind} {shown(text)} cannot be read; give one as it was returned")
    cluster_id, context, places = fields
    return Origin(cluster_id, int(context)), dict(_read_place(kind, place) for place in places.split(",") if place)


def _read_place(kind: str, place: str) -> tuple[int, int]:
    partition, _, position = place.partition(":")
    if not (_is_number(partition) and _is_number(position)):
        raise InvalidArgument(f"the {kind} cannot be read: {shown(place)} is no PARTITION:POSITION")
    if int(partition) > PARTITIONS_MAX or int(position) > UINT_MAX:
        raise InvalidArgument(f"the {kind} cannot be read: {place!r} is out of range")
    return int(partition), int(position)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= len(str(UINT_MAX))
