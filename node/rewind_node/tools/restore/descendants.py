"""The check of a restore against the clusters that were restored or recovered from its cluster, its *descendants*."""

from collections.abc import Callable

from rewind_cluster.backups.clusters import Clusters
from rewind_cluster.backups.later_changes import LaterReader
from rewind_node.exits import UsageError
from rewind_node.tools.restore.options import RestoreOptions
from rewind_node.tools.restore.output import undone_lines


def check_protections_of_descendants(
    clusters: Clusters, cluster_id: str, until_us: int, options: RestoreOptions, warn: Callable[[str], None]
) -> None:
    """Raise `UsageError` if a restore would undo protections of a descendant, or cannot read that one's backup.

    With `--undo-protections`, they are listed in warnings, apart from the result: the descendant may be only a copy.
    A standby of a cluster that has the newest backup only warns, because the switch to it checks again.
    """
    reader = LaterReader(options.keys, is_exact=not options.undo_protections)
    for later in reader.read_descendants(clusters, cluster_id, until_us):
        other, changes = later.cluster_id, later.changes
        if not options.undo_protections:
            if refusal := later.descendant_refusal(ends_retention=options.no_retention):
                if not options.follow or options.force:
                    raise UsageError(refusal)
                warn(f"a switch to this standby will be refused: {refusal}")
            continue
        if later.problem:
            warn(f"the descendant {other} may have erased events or revoked users that are not listed: {later.problem}")
        if named := changes.protections(ends_retention=options.no_retention):
            warn(
                f"the restore of this cluster undoes what its descendant {other} has done: {named}. The next lines "
                "matter unless that is only a copy"
            )
            for line in undone_lines(changes.result(), changes.deletions()):
                warn(line)
