"""The invariant of a backup's `gone_before`: a chain has no part of an event that was deleted before that time."""

from collections.abc import Iterator, Mapping

from histories.gone_before import NOT_GONE, find_remains, gone_events

from rewind_cluster.backups.layout import unpack_header
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.names import CONTROL
from simulator.disasters.backup_checks import chains_of
from simulator.disasters.logs import Logs, restored_store
from simulator.findings import Finding
from simulator.world import World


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
