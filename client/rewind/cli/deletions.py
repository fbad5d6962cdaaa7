"""`rewind deletions`: whether deleted data is gone from the files of all nodes, and what it waits for."""

import math
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from rewind.blocking.store import Store
from rewind.cli.options import Options, pass_options, print_json, wait_options, zoned_time
from rewind.cli.output import escape_text, format_time, result_console, text_table
from rewind.deletion_status import Deletions, WaitingPartition
from rewind.errors import DeadlineExceeded, Unavailable
from rewind_cluster.clock import CLOCK_AHEAD_MAX_US
from rewind_cluster.util.formatting import MICROSECOND, format_age, listed, partition_list

# The pause between two polls grows, because each counts as a read, after which a node throttles the awaited work for
# half a second.
POLL_S_MIN = 0.5
POLL_S_MAX = 5.0
POLL_GROWTH = 1.1
EXIT_NOT_GONE = 1
CLOCKS_AGREE = timedelta(seconds=1)
CLIENTS_LEAD_MAX = CLOCK_AHEAD_MAX_US * MICROSECOND + CLOCKS_AGREE


@click.command(short_help="Show whether deleted data is gone from all disks.")
@click.option(
    "--before", metavar="TIME", callback=zoned_time, help="Ask about what was deleted before this time.  [default: now]"
)
@wait_options("Wait until that is gone.")
@pass_options
def deletions(options: Options, before: datetime | None, wait_s: float | None) -> int:
    """Show whether deleted, erased and expired events are gone from the files of all nodes.

    Exits with 1 while something that was deleted before TIME is not gone. A node removes deleted data about once per
    `defrag-every`: to speed it up, lower that with `rewind settings`. For backups, see `rewind backup purge`.

    Every partition must have a leader. With all nodes up, a deletion is gone within `defrag-every`, plus a minute, one
    compaction and two defragmentations. STAGE says what a partition waits for:

    backup: the next backup, so that a mistaken deletion loses nothing. Take one, or lower `defrag-every`.

    compaction: the nodes to compact their logs. If that lasts, look for a lagging, corrupt or outdated replica.

    defrag: the next defragmentation, which follows any repair.

    move: replicas to finish moving, and the old ones to be deleted.

    no-space: room to compact, or for a second copy of the node's data. Enlarge the volume, or see "Shrinking a file
    without room" in the manual.

    failed: a node whose defragmentations keep failing. Remove the cause that the status names, or see "A replica cannot
    be repaired" in the runbook.

    down: a node that may have the data. Start it. If it is lost for good, remove it and destroy its disk.

    After a stream or context is deleted or truncated, the nodes compact no log until the next backup. Of several
    repositories, only the first to get a run has the moment before the deletion. The nodes do not wait, or stop
    waiting, in these cases: the last backup is older than `backup-max-age`, or than half of `defrag-every`; a disk is
    short of space; new events have taken a sixteenth of its free space, or the room to defragment; a context has 80 %
    of its size limit; a replica is being repaired; or an erasure is due to leave the disks.

    If the disk fills during a defragmentation, the node deletes the second copy before it would refuse an append, and
    tries again after ten minutes.

    Deleted events that lie among others free their pages only if they are an eighth of that part of the log, or if the
    disk is nearly full. Each gap keeps about 130 bytes, each tombstone takes about 300, and erasing fields adds 32 to
    their log entry.

    JSON keys: gone_before, which starts over after a restore or recovery, and waiting (partition, since, stage, nodes).
    """
    with options.cluster() as store:
        found = store.deletions()
        limit = limit_of(before, found)
        if wait_s is not None:
            found = wait_until_gone(store, found, limit, wait_s)
    is_gone = limit <= found.gone_before
    if options.as_json:
        print_json({"gone_before": format_time(found.gone_before), "waiting": list(map(_fields, found.waiting))})
    else:
        _print(found)
    if wait_s is not None and not is_gone:
        click.echo(
            f"rewind: not done after {wait_s:g} s. The work continues: repeat the command to wait again", err=True
        )
    return 0 if is_gone else EXIT_NOT_GONE


def limit_of(before: datetime | None, found: Deletions) -> datetime:
    """Return the cluster's time before which all deletions are stamped that were made before a typed time, or by now.

    After a clock was ahead, timestamps stand almost still until the clocks reach them. Any deletion may then be
    stamped as late as the cluster's present. A client's wrong clock causes the same, for a minute at most.
    """
    lead = found.as_of - datetime.now(UTC)
    if lead > CLIENTS_LEAD_MAX:
        click.echo(
            f"rewind: warning: the cluster's timestamps are {format_age(int(lead.total_seconds()))} ahead of this "
            "machine's clock, so all its deletions count, whatever their times",
            err=True,
        )
        return max(before or found.as_of, found.as_of)
    if before is not None and before < found.as_of and lead > CLOCKS_AGREE:
        return min(before + CLIENTS_LEAD_MAX, found.as_of)
    return before or found.as_of


def wait_until_gone(store: Store, found: Deletions, limit: datetime, wait_s: float = math.inf) -> Deletions:
    """Poll until all data deleted before `limit` is gone or `wait_s` have passed, even during outages.

    Print new reasons to wait to stderr.
    """
    deadline_s = time.monotonic() + wait_s
    printed: set[str] = set()
    pause_s = POLL_S_MIN
    while found.gone_before < limit and (left_s := deadline_s - time.monotonic()) > 0:
        lines = _reasons([each for each in found.waiting if each.since < limit])
        for line in lines:
            if line not in printed:
                click.echo(escape_text(line), err=True)
        printed = set(lines)
        time.sleep(min(pause_s, left_s))
        pause_s = min(pause_s * POLL_GROWTH, POLL_S_MAX)
        with suppress(Unavailable, DeadlineExceeded):
            found = store.deletions()
    return found


def _reasons(waiting: list[WaitingPartition]) -> list[str]:
    """Return one line for each group of partitions that wait at the same stage of the removal, for the same nodes."""
    partitions: dict[tuple[str, tuple[str, ...]], list[int]] = {}
    for each in waiting:
        partitions.setdefault((each.stage, each.nodes), []).append(each.partition)
    return [
        f"waiting in {partition_list(numbers)}: {stage}{f' ({listed(list(nodes))})' if nodes else ''}"
        for (stage, nodes), numbers in partitions.items()
    ]


def _print(found: Deletions) -> None:
    click.echo(f"All that was deleted before {format_time(found.gone_before)} is gone from the nodes' files.")
    if found.waiting:
        rows = (
            (str(each.partition), format_time(each.since), each.stage, ", ".join(each.nodes)) for each in found.waiting
        )
        result_console().print(text_table(("PARTITION", "WAITS SINCE", "STAGE", "NODES"), rows, right=("PARTITION",)))


def _fields(waiting: WaitingPartition) -> dict[str, Any]:
    since, nodes = format_time(waiting.since), list(waiting.nodes)
    return {"partition": waiting.partition, "since": since, "stage": waiting.stage, "nodes": nodes}
