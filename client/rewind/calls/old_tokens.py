"""Old tokens and checkpoints: those of a cluster that this one was restored or recovered from.

A token or checkpoint is a string with a cluster's ID and a position for each partition. This cluster has inherited the
positions of such an *ancestor* unchanged, so an old token means the same events here, but only up to each partition's
*checkpoint limit*. Beyond it the ancestor may have had events that were lost, and whose positions now belong to others.

A restore can split each partition into several *children*. Each child inherits the positions of its parent, so an old
position applies to all of that partition's children.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from rewind.calls.steps import Steps
from rewind.core.base.request_types import FRESH
from rewind.core.feed import StartPosition
from rewind.core.reading.seek import SeekResult, seek_checkpoint_limit
from rewind.errors import InvalidArgument, RewindError, StaleCheckpoint
from rewind.queries import Condition
from rewind.tokens import Origin, make_token, parse_token
from rewind_cluster.lineage import children, parent_of
from rewind_cluster.names import shown


class _OldToken(NamedTuple):
    kind: str
    text: str
    ancestor: str
    positions: dict[int, int]


class OldTokens:
    """The old tokens among one call's arguments.

    Build the call from what `convert` returns. Before the call sends or returns anything, run the steps of `verify`.

    `ancestors` maps each ancestor's ID to the number of children of its partitions, the oldest ancestor first.
    `partitions` are the context's.
    """

    def __init__(
        self, origin: Origin, ancestors: Mapping[str, int], partitions: Collection[int], timeout_us: int
    ) -> None:
        self._origin = origin
        self._ancestors = ancestors
        self._partitions = partitions
        self._timeout_us = timeout_us
        self._tokens: list[_OldToken] = []

    @property
    def needs_verification(self) -> bool:
        """Whether there are old tokens that are not verified yet."""
        return bool(self._tokens)

    def convert[T](self, kind: str, given: T) -> T | str:
        """Return an ancestor's token or checkpoint as one of this cluster, and any other argument unchanged."""
        if not self._ancestors or not isinstance(given, str):
            return given
        origin, positions = parse_token(kind, given)
        if origin.cluster_id not in self._ancestors:
            return given
        positions = self._in_children(positions, self._ancestors[origin.cluster_id])
        self._tokens.append(_OldToken(kind, given, origin.cluster_id, positions))
        return make_token(Origin(self._origin.cluster_id, origin.context), positions)

    def convert_condition(self, given: Condition) -> Condition:
        """Return a condition with its checkpoint converted."""
        if self._ancestors and hasattr(given, "after"):
            return Condition(given.query, self.convert("checkpoint", given.after), given.prefix)
        return given

    def _in_children(self, positions: dict[int, int], split: int) -> dict[int, int]:
        """Return an ancestor's positions in this cluster's partitions. An ordered context is in only one child."""
        inherited: dict[int, int] = {}
        for parent, position in positions.items():
            own = [child for child in children(parent, split) if child in self._partitions]
            # A partition that the context does not have stays in the token, so that the call refuses it as usual.
            inherited |= dict.fromkeys(own or children(parent, split)[:1], position)
        return inherited

    def verify(self) -> Steps[None]:
        """Compare the tokens with their checkpoint limits. Raises `StaleCheckpoint`."""
        if not self._tokens:
            return
        needed = self._limits_needed()
        results: dict[int, SeekResult] = yield {
            number: seek_checkpoint_limit(ancestor, self._origin, partition, FRESH, self._timeout_us)
            for number, (ancestor, partition) in enumerate(needed)
        }
        limits = self._shared_by_siblings({needed[number]: result.after for number, result in results.items()})
        for token in self._tokens:
            valid = {
                partition: min(position, limits.get((token.ancestor, partition), 0))
                for partition, position in token.positions.items()
            }
            if valid != token.positions:
                text = (
                    f"{token.kind} {shown(token.text)} is from before this cluster was restored or recovered, and may "
                    "cover events that were lost: rebuild what was derived from them, or accept repeats and resume from"
                )
                raise StaleCheckpoint(text, make_token(self._origin, valid))
        self._tokens = []

    def _shared_by_siblings(self, limits: dict[tuple[str, int], int]) -> dict[tuple[str, int], int]:
        """Give each partition the highest limit among the children of its parent, if this cluster began with a split.

        They have inherited the same positions. But a child whose own last events are deleted answers with a lower
        limit, although the event at the true one is still there, in a sibling.
        """
        split = list(self._ancestors.values())[-1]
        highest: dict[tuple[str, int], int] = {}
        for (ancestor, partition), limit in limits.items():
            parent = ancestor, parent_of(partition, split)
            highest[parent] = max(limit, highest.get(parent, 0))
        return {(ancestor, partition): highest[ancestor, parent_of(partition, split)] for ancestor, partition in limits}

    def check_verified(self) -> None:
        """Raise `InvalidArgument` until `verify` has succeeded, so that no stale position is saved under the new ID."""
        if self._tokens:
            raise InvalidArgument("the read does not know yet where it starts: ask it for an event first")

    def _limits_needed(self) -> list[tuple[str, int]]:
        return sorted(
            {
                (token.ancestor, partition)
                for token in self._tokens
                for partition, position in token.positions.items()
                if position and partition in self._partitions
            }
        )


def find_start(start_position: StartPosition, old: OldTokens) -> Steps[None]:
    """Verify the checkpoint of a subscription or group if it is old, and then resolve its start position."""
    yield from old.verify()
    try:
        results = yield dict(start_position.requests())
    except RewindError as error:
        start_position.failed(error)
        return
    for partition, result in results.items():
        start_position.accept(partition, result)
