"""The standby: a restore with `--follow`, which applies each new recovery point, and says so when none comes any more.

It polls only its own cluster's folder. But a cluster that is recovered or restored gets a new ID, and with it a new
folder. So whenever its own has been quiet for a while, the standby lists the whole repository.

A running standby warns in each of these cases. The final restore does the following, if it can read the repository:

- A cluster that was recovered or restored from this one has a newer backup: it exits with 2, unless it has `--force`.
- That cluster's first backup is unfinished or unreadable, or another related cluster has a newer backup: it warns.
- The standby was stopped, or cannot read the newer files: it catches up to `--until`. For the standby's own last time
  it exits with 2, unless it has `--force`.
- The backups have stopped, or go elsewhere: it cannot tell. The standby warns after three times the last interval
  between recovery points, and at least a minute.
"""

from collections.abc import Callable, Sequence

from rewind_cluster.backups.errors import BackupError, NewerFormatError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.util.formatting import format_age, shown_time
from rewind_node.exits import UsageError
from rewind_node.tools.restore.listing import Listing
from rewind_node.tools.restore.options import RETRY_INTERVAL_S
from rewind_node.tools.restore.output import Output
from rewind_node.tools.restore.restorer import Restorer
from rewind_node.tools.restore.state import Restored

POLL_INTERVAL_S = 0.5
QUIET_S = 5.0  # After this long without a recovery point, the whole repository is listed.
PAUSE_PER_LISTING = 100  # The pause after a listing is this many times as long, because large ones cost many requests.
RELOAD_INTERVAL_S = 3600.0  # It is listed at least this often, so that pruned backups are forgotten.
OVERDUE_INTERVALS = 3  # A recovery point is overdue after this many times the interval between the last two.
REPEAT_INTERVAL_S = 60.0  # Warnings about being left behind are repeated this often.


class Standby:
    """A standby whose first restore is done. It outlasts outages, pruned chains and a new secret in its key file.

    `problem` says why its recovery point does not advance, as of the last step, or is "". `quiet_s` is the time for
    which no recovery point had come before a restart.
    """

    def __init__(
        self,
        restorer: Restorer,
        restored: Restored,
        read_keys: Callable[[], Sequence[BackupKey]],
        output: Output,
        clock_s: Callable[[], float],
        quiet_s: float = 0,
    ) -> None:
        self.problem = ""
        self._restorer = restorer
        self._restored = restored
        self._read_keys = read_keys
        self._output = output
        self._clock_s = clock_s
        self._listed_s = clock_s()
        self._advanced_s = self._listed_s - quiet_s
        self._pause_s = QUIET_S
        self._has_failed = False
        self._warned_s: dict[str, float] = {}

    def step(self) -> float:
        """Apply the newest recovery point if it is new, and return the seconds until the next step."""
        self._output.restart_clock()
        try:
            if self._is_listing_due():
                self._reload()
            if restored := self._restorer.advance():
                self._restored, self._advanced_s = restored, self._clock_s()
                self._output.print_result(restored)
        except NewerFormatError:
            raise
        except (BackupError, InvalidArgumentError, UsageError) as error:
            self._output.warned(f"{error}; trying again in {RETRY_INTERVAL_S:.0f} s")
            self._has_failed, self.problem = True, str(error)
            return RETRY_INTERVAL_S
        self._has_failed, self.problem = False, self._overdue()
        if self.problem:
            self._warn("overdue", self.problem)
        return POLL_INTERVAL_S

    def _is_listing_due(self) -> bool:
        is_quiet = self._clock_s() - self._advanced_s >= QUIET_S
        pause_s = self._pause_s if is_quiet else RELOAD_INTERVAL_S
        return self._has_failed or self._clock_s() - self._listed_s >= pause_s

    def _reload(self) -> None:
        began_s, restored = self._clock_s(), self._restored
        listing = Listing(self._restorer.catalog.repository)
        if found := listing.newer_descendant(
            restored.source_cluster, restored.until_us, lambda text: self._warn("possible descendant", text)
        ):
            self._warn("descendant", f"this standby is left behind: {found}. Follow that one in a new directory")
        self._restorer.reload(self._read_keys(), listing)
        self._listed_s = self._clock_s()
        self._pause_s = min(max(QUIET_S, PAUSE_PER_LISTING * (self._listed_s - began_s)), RELOAD_INTERVAL_S)

    def _overdue(self) -> str:
        """Return the warning that a recovery point is overdue, or ""."""
        quiet_s = self._clock_s() - self._advanced_s
        if quiet_s < REPEAT_INTERVAL_S:
            return ""
        if quiet_s < (OVERDUE_INTERVALS * self._restorer.catalog.last_interval_us / 1e6 or RELOAD_INTERVAL_S):
            return ""
        return (
            f"no recovery point has come for {format_age(int(quiet_s))}, so this standby stays at "
            f"{shown_time(self._restored.until_us)}: check that cluster {self._restored.source_cluster} is still "
            "backed up to this repository"
        )

    def _warn(self, kind: str, text: str) -> None:
        if kind not in self._warned_s or self._clock_s() - self._warned_s[kind] >= REPEAT_INTERVAL_S:
            self._warned_s[kind] = self._clock_s()
            self._output.warned(text)
