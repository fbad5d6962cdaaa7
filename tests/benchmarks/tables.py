"""Results as Markdown tables: printed, and written between the markers of `RESULTS.md` and of the manual.

Only the text between `<!-- table: NAME -->` and `<!-- end -->` is replaced. Conclusions around it are written by hand.
"""

import json
import os
import platform
import re
import shlex
import statistics
import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path

import click
import psutil

from rewind.bench.machine import MachineLoad
from rewind_cluster import fast

Table = Sequence[Sequence[str]]  # the head, then the rows

IMITATION = "BENCHMARK_CLOUD_MS"  # `cloud.py` sets this variable to its delays, as in "1.5/0.7".
BUSY_PERCENT = 10  # The conditions mention other work from this share of a core on.
UNSHOWN_OPTIONS = ("--output", "--data", "--port-base", "--cgroup", "--baseline")  # These do not change a result.


def _check_folder(_context: click.Context, _parameter: click.Parameter, page: Path | None) -> Path | None:
    if page is not None and not page.parent.is_dir():
        raise click.BadParameter(f"there is no directory {page.parent}")
    return page


OUTPUT = click.option(
    "--output",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    callback=_check_folder,
    help="A page such as RESULTS.md. Marked tables are replaced in it and in the pages that it links to.",
)


def markdown(table: Table) -> str:
    """Return a table as Markdown."""
    lines = ["| " + " | ".join(text.replace("|", "\\|") for text in row) + " |" for row in table]
    return "\n".join([lines[0], "|" + "---|" * len(table[0]), *lines[1:]])


def rounded(value: float) -> str:
    """Return a figure with two significant digits, because a machine's speed drifts by more than further ones show."""
    return f"{Decimal(f'{value:.1e}'):,f}" if value else "0"


def cell(values: Iterable[float]) -> str:
    """Return the median of some rounds, with the lowest and the highest; a dash if there are none."""
    rounds = sorted(values)
    if not rounds:
        return "-"
    return f"**{rounded(statistics.median(rounds))}** ({rounded(rounds[0])} to {rounded(rounds[-1])})"


def this_machine() -> str:
    """Return the processor, the memory and the interpreter."""
    file = Path("/proc/cpuinfo")
    models = re.findall(r"model name\s*: (.+)", file.read_text()) if file.exists() else []
    processor = re.sub(r"\((R|TM)\)", "", models[0]) if models else platform.machine()
    memory_gib = round(psutil.virtual_memory().total / (1 << 30))
    return (
        f"{psutil.cpu_count()} cores ({processor}), {memory_gib} GiB, Python {platform.python_version()}, {fast.IN_USE}"
    )


def conditions(*more: str, load: MachineLoad | None = None) -> str:
    """Return a line with the version, the date, the options that change the result, and the machine."""
    words = [
        word
        for before, word in pairwise(sys.argv)
        if before not in UNSHOWN_OPTIONS and word.partition("=")[0] not in UNSHOWN_OPTIONS
    ]
    command = shlex.join([Path(sys.argv[0]).name, *words])
    if delays := os.environ.get(IMITATION):
        command = "cloud.py --sync-ms {} --round-trip-ms {} {}".format(*delays.split("/"), command)
    parts = [
        f"Rewind {version('rewind-eventstore')} on {datetime.now(UTC):%Y-%m-%d}: `{command}`",
        *more,
        this_machine(),
    ]
    if load is not None and load.busy_percent >= BUSY_PERCENT:
        parts.append(f"Other work used {load.busy_percent:.0f} % of a core before the run")
    return ". ".join(parts) + "."


def publish(program: str, blocks: Mapping[str, Table | str], figures: object, page: Path | None) -> None:
    """Print a program's tables. With a page, also write each where its marker is, or else at the page's end.

    Under `cloud.py` the markers have its delays, so that an imitation never replaces a measurement.
    """
    if delays := os.environ.get(IMITATION):
        program = f"{program}/cloud/{delays}"
    texts = {name: block if isinstance(block, str) else markdown(block) for name, block in blocks.items()}
    click.echo("\n\n".join(texts.values()))
    if page is None:
        return
    page.touch()
    for name, text in texts.items():
        _write_marked(page, f"<!-- table: {program}/{name} -->", text)
    if figures is None:  # The tables have them all.
        return
    raw = page.with_suffix(".json")
    by_program = json.loads(raw.read_text("utf-8")) if raw.exists() else {}
    lines = [f"{json.dumps(name)}: {json.dumps(each)}" for name, each in (by_program | {program: figures}).items()]
    raw.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")


def _write_marked(page: Path, start: str, text: str) -> None:
    """Replace what follows the marker `start`, in the page and in the pages that it links to."""
    marked = f"{start}\n\n{text}\n\n<!-- end -->"
    pattern = re.compile(f"{re.escape(start)}.*?<!-- end -->", re.DOTALL)
    linked = [page.parent / path for path in re.findall(r"\]\(([^):#]+\.md)", page.read_text("utf-8"))]
    contents = {each: each.read_text("utf-8") for each in (page, *linked)}
    changed = {each: pattern.sub(lambda _: marked, old) for each, old in contents.items() if pattern.search(old)}
    for each, content in (changed or {page: f"{contents[page]}\n{marked}\n"}).items():
        each.write_text(content, "utf-8")
