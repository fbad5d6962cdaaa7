"""The origin of a restored or recovered cluster, as the status shows it.

It comes from the *lineage* in the bootstrap record, which names the source cluster, the nodes that were lost, and each
partition's *fork point*: the last log entry that the partition has inherited.

The field `origin` has the `kind` (`recovery` or `restore`), `source_cluster`, `time`, the `lost` nodes, and in `ends`
the time of each fork point.
"""

from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.clock import microseconds
from rewind_cluster.status import OriginStatus
from rewind_cluster.util.formatting import shown_time


def origin(bootstrap_record: BootstrapRecord | None) -> OriginStatus | None:
    """Return the origin of a cluster, None if it began empty."""
    if bootstrap_record is None or (lineage := bootstrap_record.lineage) is None:
        return None
    source = lineage.source
    return {
        "kind": "recovery" if source.recovered else "restore",
        "source_cluster": source.cluster_id,
        "time": shown_time(lineage.created_us if source.recovered else microseconds(source.until)),
        "lost": list(lineage.lost),
        "ends": [
            {"partition": partition, "time": entry_time(fork.timestamp)}
            for partition, fork in enumerate(lineage.fork_points)
        ],
    }


def entry_time(timestamp: int) -> str | None:
    """Return the time of a log's last entry, or None if the log has no records.

    An entry without records gets its predecessor's timestamp plus one, not the time. So a log of only such entries has
    timestamps near 0, which convert to 0 microseconds.
    """
    return shown_time(time_us) if (time_us := microseconds(timestamp)) else None
