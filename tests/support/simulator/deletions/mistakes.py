"""A mistaken deletion in a healed cluster that has backups: the next backup must restore the moment before it.

Writes and retention go on in all partitions, and a node may crash. Only `defrag-every` is `never` meanwhile, because
the holds of a run end within seconds otherwise.
"""

from collections.abc import Iterator
from functools import partial

from histories.uncompacted import records_of

from rewind_cluster.backups.errors import BackupError
from rewind_cluster.clock import microseconds
from rewind_cluster.names import CONTROL
from rewind_cluster.records import RecordKind
from rewind_node.exits import UsageError
from simulator.deletions.callers import Caller, Shared
from simulator.deletions.commits import Commits
from simulator.deletions.plans import STREAMS
from simulator.disasters.backup_checks import check_last_run, check_store
from simulator.disasters.backups import Backups
from simulator.disasters.logs import committed_logs, restored_store
from simulator.faults.elastic import await_map, order
from simulator.findings import MISTAKE_LOSES_EVENTS, NEVER_GONE, Finding
from simulator.plan import Operation
from simulator.randomness import source
from simulator.world import World

STEP_US = 400_000
STEPS_BEFORE = 3  # By then all nodes know of the first backup.
STEPS_AFTER = 7  # A compaction that does not wait has ended by then.
COMPACTED_US = 10_000_000


def check_mistake(backups: Backups) -> Iterator[Finding]:
    """Delete something between two backups, restore the moment before, and wait for its compaction."""
    world, random = backups.world, source(backups.world.seed, "mistake")
    cluster_map, caller = await_map(world), Caller(world.clients[0], Shared(Commits(world)))
    caller._random = source(world.seed, "events around the mistake")  # Its own would repeat the workload's events.
    defrag_every_s = cluster_map.settings.defrag_every_us // 1_000_000
    if cluster_map.limited_contexts or any(host.engine.damaged_rows() for host in world.hosts):
        return  # A limit or a repair ends a hold.

    def do(kind: str, **arguments: object) -> None:
        caller.with_context(partial(getattr(caller, kind), Operation(0, world.now_us, 0, kind, arguments)))

    def write(steps: int) -> None:
        for _ in range(steps):
            do("write", streams=dict.fromkeys(STREAMS, 1), expected="any")
            world.run_until(world.now_us + STEP_US)

    _set_defrag_every(world, "never")
    do("retain", max_age_ms=0, max_events=random.choice((8, 8, 0)))
    yield from check_last_run(backups, is_rolled_back=False)
    write(STEPS_BEFORE)
    begun = {partition: len(log) for partition, log in committed_logs(world).items()}
    if kind := random.choice(("$deleted", "$deleted", "$truncated", None)):
        do("remove", stream=random.choice(STREAMS), tombstone=kind, back=0, force=True, expected="any")
    else:
        do("drop")
    world.run_while(lambda: caller.busy, world.now_us + COMPACTED_US)
    if (host := random.choice(world.hosts)).up and random.random() < 0.5:
        world.at(world.now_us + random.randrange(STEPS_BEFORE * STEP_US), host.crash)
        host.stay_down(STEPS_BEFORE * STEP_US)
    write(STEPS_AFTER)
    yield from check_last_run(backups, is_rolled_back=False)
    if timestamp := _first_deletion(world, begun):
        yield from _check_moment_before(backups, timestamp)
    _set_defrag_every(world, f"{defrag_every_s}s")


def _set_defrag_every(world: World, value: str) -> None:
    before = await_map(world).settings.defrag_every_us
    while await_map(world).settings.defrag_every_us == before:
        order(world, "set", {"name": "defrag-every", "value": value})
        world.run_until(world.now_us + STEP_US // 4)


def _first_deletion(world: World, begun: dict[int, int]) -> int:
    """Return the timestamp of the deletion that follows some entries, or 0 if the call has found nothing to delete."""
    logs = committed_logs(world)
    later = [entry for partition, log in logs.items() if partition != CONTROL for entry in log[begun[partition] :]]
    times = [entry.timestamp for entry in later if records_of(entry, RecordKind.DELETION)]
    before = logs[CONTROL][begun[CONTROL] - 1].timestamp
    times += [each for each in await_map(world).deleted_at.values() if each > before]
    return min(times, default=0)


def _check_moment_before(backups: Backups, timestamp: int) -> Iterator[Finding]:
    world, until_us = backups.world, microseconds(timestamp) - 1
    world.tally["mistaken deletions"] += 1
    try:
        store = restored_store(backups.repository.files, await_map(world).cluster_id, until_us)
    except (BackupError, UsageError) as error:
        yield Finding(MISTAKE_LOSES_EVENTS, f"the moment before the deletion at {timestamp} is refused: {error}")
        return
    yield from check_store(world, store, until_us, committed_logs(world))

    def held() -> list[str]:
        return [host.name for host in world.hosts if host.node and host.node.compactor.holds.partitions]

    if not world.run_while(held, world.now_us + COMPACTED_US):
        yield Finding(NEVER_GONE, f"{held()} still wait for a backup of the deletion at {timestamp}")
