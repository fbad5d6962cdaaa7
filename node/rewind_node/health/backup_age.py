"""The age of the last backup, in the status and as an attention line (a health problem that the status lists).

The age is that of the newest *recovery point*: a time up to which the backup has every event.
"""

from rewind_cluster.clock import microseconds
from rewind_cluster.status import BackupStatus
from rewind_cluster.util.formatting import format_age, shown_time
from rewind_node.state import State


def backup_status(state: State) -> BackupStatus | None:
    """Return the newest recovery point and its age, or None if no backup has reported one."""
    age_s = state.last_backup.age_s(state.wall_us)
    if age_s is None:
        return None
    return BackupStatus(until=shown_time(microseconds(state.last_backup.timestamp(state.wall_us))), age_s=age_s)


def backup_attention(state: State) -> list[str]:
    """Return a line if `backup-max-age` is set, and the last backup is older or there is none."""
    if state.map is None or (limit_us := state.map.settings.backup_max_age_us) is None:
        return []
    age_s = state.last_backup.age_s(state.wall_us)
    if age_s is None:
        return ["there is no backup, and backup-max-age asks for one: run: rewind backup run URL"]
    if age_s * 1_000_000 > limit_us:
        return [
            f"the last backup is {format_age(age_s)} old, over backup-max-age: check the log of `rewind backup run`"
        ]
    return []
