"""The search of backups and standbys for deleted data.

A chain has no part of an event that was deleted before its `gone_before`. A standby has none of an event that was
deleted before the last snapshot that has reached it, and it still serves all others.
"""

from collections.abc import Iterator, Mapping, Sequence

from histories.gone_before import NOT_GONE, find_remains, gone_events
from histories.remembering_engine import RememberingEngine

from rewind_cluster.backups.layout import unpack_header
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.names import CONTROL
from rewind_cluster.records import RecordKind, iterate_body
from rewind_node.partition.applied.snapshots import unpack_part
from rewind_node.tools.restore.options import RestoreOptions
from rewind_node.tools.restore.restorer import Restorer
from simulator.disasters.backup_checks import chains_of, check_store, newest_point_us
from simulator.disasters.backups import Report
from simulator.disasters.logs import KEYS, Logs, log_until, open_store, repository_of, restored_store
from simulator.findings import Finding
from simulator.randomness import source
from simulator.world import World

YEAR_US = 365 * 86_400_000_000  # A standby's clock moves this far between recovery points, beyond any `defrag-every`.


def check_chains(
    world: World, cluster_map: ClusterMap, files: Mapping[str, bytes], committed: Logs
) -> Iterator[Finding]:
    """Restore each chain that should lack some events, because its files are encrypted, and search the logs."""
    logs = {partition: log for partition, log in committed.items() if partition != CONTROL}
    for chain in chains_of(files, cluster_map.cluster_id):
        if chain.until_us is None:
            continue
        before = unpack_header(chain.head.path, files[chain.head.path])[0].gone_before_us << COUNTER_BITS
        gone = [event for log in logs.values() if before for event in gone_events(log, cluster_map.deleted_at, before)]
        if not gone:
            continue
        world.tally["searches of backups for deleted data"] += 1
        own = {path: content for path, content in files.items() if path.startswith(chain.folder)}
        store = restored_store(own, cluster_map.cluster_id, chain.until_us)
        entries = (data for number in logs for data in store.scan_entries(number, 1, store.last_index(number)))
        if found := find_remains(b"\n".join(entries), gone, world.uncompacted):
            yield Finding(NOT_GONE, f"the chain {chain.name} has {found}, which was deleted before {before}")


def check_standby(
    world: World, cluster_map: ClusterMap, reports: Sequence[Report], committed: Logs
) -> Iterator[Finding]:
    """Let a standby follow the reported recovery points while it is killed at random, and search its disk."""
    if not reports or cluster_map.settings.defrag_every_us is None:
        return
    cluster_id, random, engine = cluster_map.cluster_id, source(world.seed, "standby"), RememberingEngine()
    files = {newest_point_us(report.files, cluster_id): report.files for report in reports}
    last_us = max(files)
    logs = {number: log_until(log, last_us) for number, log in committed.items() if number != CONTROL}
    limits = [(log, limit) for log in logs.values() if (limit := _last_snapshot_time(log))]
    if not (gone := [event for log, limit in limits for event in gone_events(log, {}, limit)]):
        return
    world.tally["searches of standbys for deleted data"] += 1
    options = RestoreOptions(cluster_id=cluster_id, keys=KEYS, force=True, follow=True)
    for year, until_us in enumerate([*sorted(files), last_us], 1):
        engine.crash()
        standby = Restorer(open_store(engine), repository_of(files[until_us]), options)
        standby.restore()
        for _ in range(random.randint(0, 4)):
            standby.clean(year * YEAR_US)
    while standby.clean((year := year + 1) * YEAR_US):
        pass
    if found := find_remains(engine.all_bytes(), gone, world.uncompacted):
        yield Finding(NOT_GONE, f"a standby has {found}, although a later snapshot has reached it")
    yield from check_store(world, open_store(engine), last_us, committed)


def _last_snapshot_time(log: Sequence[Entry]) -> int:
    """Return the timestamp of the first entry of a log's last complete snapshot, or 0."""
    entries = (entry for entry in reversed(log) if entry.kind is RECORDS and not entry.event_count)
    records = (record for entry in entries for record in iterate_body(entry.body))
    parts = (unpack_part(record.payload) for record in records if record.kind == RecordKind.SNAPSHOT)
    return next((log[part.first_index - 1].timestamp for part in parts if part.is_last), 0)
