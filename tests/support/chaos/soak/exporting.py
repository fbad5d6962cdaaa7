"""The bank's exports: `rewind export` and `rewind export --parquet`, again and again beside the load."""

import shutil
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile

from waiting import until

import rewind
from chaos.faults.moving_faults import COMMAND
from chaos.soak.jobs import as_job, note_failure
from chaos.soak.site import CALL_S, Flag, Journal, Site
from rewind_node.tools.local.parent_death import dying_with_this_process

LINES, PARQUET = "export.jsonl", "parquet"  # in the site's directory
# An export reads all events, so the pauses grow with the soak. They are a tenth of its age, within these limits.
PAUSE_SHARE, PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 8.0, 60.0
CLOSINGS = 3  # The reader of the lines stalls for so many rounds of the bookkeeper, as a slow `ssh` would.


def run(site: Site, store: rewind.Store) -> None:
    """Export until a whole round has run since `Flag.LAST_EXPORTS`."""
    is_last, begun_s, flag = False, time.monotonic(), site.flag(Flag.LAST_EXPORTS)
    exports = {LINES: partial(export_lines, site, partial(_stall, site)), PARQUET: partial(export_parquet, site)}
    while not is_last:
        is_last = flag.exists()
        for name, export in exports.items():
            heads = as_job(site, "the exporter's read", partial(positions, store))
            started_s = time.monotonic()
            if error := export():
                note_failure(site, name, started_s, error)
            else:
                site.write(Journal.EXPORTS, name, *heads)
        due_s = time.monotonic() + min(max(PAUSE_MIN_S, PAUSE_SHARE * (time.monotonic() - begun_s)), PAUSE_MAX_S)
        while time.monotonic() < due_s and not flag.exists():
            time.sleep(0.1)


def positions(store: rewind.Store) -> list[int]:
    """Return the newest position of each partition, from partition 1 on."""
    return [each.head for _, each in sorted(store.group_status("mail").partitions.items())]


def _stall(site: Site) -> None:
    def closings() -> int:
        return sum(1 for _ in site.read(Journal.CLOSINGS))

    wanted = closings() + CLOSINGS
    until(lambda: closings() >= wanted, limit_s=float("inf"))  # The harness has the limit.


def export_lines(site: Site, after_first_line: Callable[[], None] = lambda: None) -> str:
    """Replace the file `LINES`. Return the error, or ""."""
    return _export(site, [], site.directory / LINES, after_first_line)


def export_parquet(site: Site) -> str:
    """Bring the copy `PARQUET` up to date. Return the error, or ""."""
    return _export(site, ["--parquet", str(site.directory / PARQUET)], site.directory / "parquet.log", lambda: None)


def _export(site: Site, options: list[str], output: Path, after_first_line: Callable[[], None]) -> str:
    command = [*COMMAND, "--credentials", str(site.credentials("bank")), "--timeout", str(CALL_S), "export", *options]
    with (
        output.open("wb") as file,
        TemporaryFile("w+") as errors,
        subprocess.Popen(dying_with_this_process(command), stdout=subprocess.PIPE, stderr=errors) as process,
    ):
        file.write(process.stdout.readline())
        after_first_line()
        shutil.copyfileobj(process.stdout, file)
        code = process.wait()
        errors.seek(0)
        return f"exit code {code}: {errors.read()[-500:]}" if code else ""
