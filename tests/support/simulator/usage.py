"""The checks of contexts' sizes, which every run gets, and of limits; see `simulator.faults.limits`."""

from collections import Counter
from collections.abc import Iterator

from histories.history import Outcome

from rewind_cluster.entry import Entry
from rewind_cluster.feature_levels import COMPACT_ROWS
from rewind_node.partition.data_partition import DataPartition
from simulator.clients.recording import Records
from simulator.faults import limits
from simulator.faults.tolerance import partition_of
from simulator.findings import LIMIT_HIDES_OUTCOME, WRONG_SIZE, Finding
from simulator.host import Host
from simulator.world import World

AGREE_US = 5_000_000  # Older entries are counted within a few slices, and sizes are repeated each second.
POLL_US = 250_000
TIMEOUT_MS_MIN = 400  # A shorter one may end during a transfer of leadership.


def sizes_in_log(replica: DataPartition) -> Counter[int]:
    """Return the bytes of each context in the entries that a replica says it has counted."""
    sizes = Counter[int]()
    for entry in map(Entry.decode, replica.store.scan_entries(replica.partition, 1, replica.applied)):
        if entry.context and entry.index not in replica.index.sizes.uncounted:
            sizes[entry.context] += len(entry.data)
    return sizes


def _sound_replicas(world: World) -> Iterator[tuple[Host, DataPartition]]:
    for host in world.hosts:
        damaged = set(map(partition_of, host.engine.damaged_rows()))
        for partition, replica in host.node.state.replicas.items() if host.node else ():
            if isinstance(replica, DataPartition) and partition not in damaged:
                yield host, replica


def _unsettled(world: World) -> Iterator[str]:
    for host, replica in _sound_replicas(world):
        if replica.store.format >= COMPACT_ROWS and not replica.index.sizes.is_complete:
            yield f"partition {replica.partition} on {host.name} does not finish counting"
    leaders = {partition: world.leader(partition) for partition in range(1, world.shape.partitions + 1)}
    for host in leaders.values() if all(leaders.values()) else ():
        state = host.node.state
        for context in state.map.limited_contexts:
            size = sum(
                world.replica(each, number).index.sizes.bytes.get(context, 0) for number, each in leaders.items()
            )
            if state.stored_bytes.of(context) != size:
                yield f"{host.name} has {state.stored_bytes.of(context)} bytes for context {context}, not {size}"


def check_usage(world: World, records: Records) -> Iterator[Finding]:
    """Compare each count with its log, and each sum with the leaders' counts."""
    world.run_while(lambda: next(_unsettled(world), None), world.now_us + AGREE_US, POLL_US)
    yield from (Finding(WRONG_SIZE, text) for text in _unsettled(world))
    for host, replica in _sound_replicas(world):
        if (counted := Counter(replica.index.sizes.bytes)) != (logged := sizes_in_log(replica)):
            yield Finding(WRONG_SIZE, f"partition {replica.partition} on {host.name} counts {counted}, not {logged}")
    for host in world.hosts:
        for counters in host.node.state.metrics.contexts.values() if host.node else ():
            world.tally.update({f"refused by {limit}": count for limit, count in counters.refusals.items()})
    for append in records.appends if limits.is_calm(world.seed) else ():
        operation = records.operations[append.client, append.number]
        if append.outcome is Outcome.UNKNOWN and operation.arguments["timeout_ms"] >= TIMEOUT_MS_MIN:
            yield Finding(LIMIT_HIDES_OUTCOME, f"operation {operation.number} has an unknown outcome")
