"""The usage of contexts: what each node reports on request, and the sums that the command line and the dashboard show.

A partition's size is taken from its leader in the highest term, so a change of leaders counts nothing twice. A sum that
lacks a part is a lower bound, and says so.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Annotated, Any

from msgspec import Meta

from rewind_cluster.names import PARTITIONS_MAX
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, Limit
from rewind_cluster.wire import Items, Number, Row, Text, message

CONTEXTS_ASKED_MAX = 100  # in one request, which then takes a node with 100 leaderships about a millisecond

Names = Annotated[list[Text], Meta(max_length=CONTEXTS_ASKED_MAX)]


class LedPartition(Row, frozen=True):
    """A partition at its leader. `sizes`: the stored bytes by context number, too low unless it `is_counted`."""

    partition: Number
    term: Number
    is_counted: bool
    sizes: dict[Number, Number]


class ContextUsage(Row, frozen=True):
    """A context's limits, of which 0 is none, and its counters at one node."""

    name: Text
    number: Number
    first_partition: Number
    last_partition: Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)]
    max_bytes: Number
    rate: Number
    appends: Number
    appended_bytes: Number
    reads: Number
    read_bytes: Number
    subscriptions: Number
    held_us: Number
    refusals: dict[Text, Number]


class NodeUsage(Row, frozen=True):
    """One node's part of the usage of some contexts."""

    map_index: Number
    partitions: Items[LedPartition]
    contexts: Items[ContextUsage]


@message(CLIENT_CODEC, 86)
class GetUsage:
    """Asks a node for its part of the usage of these contexts."""

    request: int
    names: Names  # up to 100


@message(CLIENT_CODEC, 87)
class UsageIs:
    """The usage of those of the contexts that the node knows, and in which the user has a permission."""

    request: int
    usage: NodeUsage


def sum_usage(answers: Iterable[NodeUsage], node_count: int) -> dict[str, dict[str, Any]]:
    """Return the JSON fields of each context that an answer has, by name. `node_count`: the nodes that were asked."""
    parts: defaultdict[int, list[tuple[ContextUsage, NodeUsage]]] = defaultdict(list)
    newest: dict[str, ContextUsage] = {}  # An older map may have other limits, or a deleted context of the same name.
    for answer in sorted(answers, key=lambda each: each.map_index):
        for row in answer.contexts:
            parts[row.number].append((row, answer))
            newest[row.name] = row
    return {
        name: {
            **_stored(row, [led for _, answer in parts[row.number] for led in answer.partitions]),
            "max_bytes": row.max_bytes or None,
            "rate": row.rate or None,
            **_counters([each for each, _ in parts[row.number]], node_count),
        }
        for name, row in newest.items()
    }


def _stored(context: ContextUsage, reported: list[LedPartition]) -> dict[str, Any]:
    partitions = range(context.first_partition, context.last_partition + 1)
    by_term = sorted(reported, key=lambda each: each.term)
    led = {each.partition: each for each in by_term if each.partition in partitions}
    missing = [partition for partition in partitions if partition not in led]
    uncounted = sorted(partition for partition, each in led.items() if not each.is_counted)
    return {
        "bytes": sum(each.sizes.get(context.number, 0) for each in led.values()),
        "bytes_complete": not missing and not uncounted,
        "missing_partitions": missing,
        "uncounted_partitions": uncounted,
    }


def _counters(rows: list[ContextUsage], node_count: int) -> dict[str, Any]:
    return {
        "appends": sum(row.appends for row in rows),
        "appended_bytes": sum(row.appended_bytes for row in rows),
        "reads": sum(row.reads for row in rows),
        "read_bytes": sum(row.read_bytes for row in rows),
        "subscriptions": sum(row.subscriptions for row in rows),
        "held_seconds": sum(row.held_us for row in rows) / 1e6,
        "refusals": {limit.value: sum(row.refusals.get(limit, 0) for row in rows) for limit in Limit},
        "counters_complete": len(rows) == node_count,
    }
