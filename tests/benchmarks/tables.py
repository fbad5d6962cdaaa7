"""Results as Markdown tables: printed, and written between the markers of the pages in `docs/performance/`.

Only the text between `<!-- table: NAME -->` and `<!-- end -->` is replaced. Conclusions around it are written by hand.
"""

import json
import platform
import re
import shlex
import statistics
import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

import click
import psutil

from rewind.bench.report import format_figure
from rewind_cluster import fast

Table = Sequence[Sequence[str]]  # the head, then the rows


def _check_folder(_context: click.Context, _parameter: click.Parameter, page: Path | None) -> Path | None:
    if page is not None and not page.parent.is_dir():
        raise click.BadParameter(f"there is no directory {page.parent}")
    return page


OUTPUT = click.option(
    "--output",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    callback=_check_folder,
    help="A page such as docs/performance/index.md: marked tables in its folder are replaced, and raw figures added.",
)


def markdown(table: Table) -> str:
    """Return a table as Markdown."""
    lines = ["| " + " | ".join(text.replace("|", "\\|") for text in row) + " |" for row in table]
    return "\n".join([lines[0], "|" + "---|" * len(table[0]), *lines[1:]])


def cell(values: Iterable[float]) -> str:
    """Return the median of some rounds, with the lowest and the highest; a dash if there are none."""
    rounds = sorted(values)
    if not rounds:
        return "-"
    return f"**{format_figure(statistics.median(rounds))}** ({format_figure(rounds[0])} to {format_figure(rounds[-1])})"


def this_machine() -> str:
    """Return the hardware, system and interpreter."""
    memory_gib = round(psutil.virtual_memory().total / (1 << 30))
    python = f"Python {platform.python_version()}; Rewind: {fast.IN_USE}"
    return f"{psutil.cpu_count()} cores, {memory_gib} GiB, {platform.platform()}, {python}"


def conditions(*more: str) -> str:
    """Return a line with the date, the command and the machine. Paths in the command are cut to their last part."""
    command = shlex.join(Path(word).name if "/" in word else word for word in sys.argv)
    measured = f"Rewind {version('rewind-eventstore')} on {datetime.now(UTC):%Y-%m-%d}: `{command}`"
    return ". ".join([measured, this_machine(), *more]) + "."


def publish(program: str, blocks: Mapping[str, Table | str], figures: object, page: Path | None) -> None:
    """Print a program's tables. With a page, also write each where its marker is, or else at the page's end."""
    texts = {name: block if isinstance(block, str) else markdown(block) for name, block in blocks.items()}
    click.echo("\n\n".join(texts.values()))
    if page is None:
        return
    page.touch()
    for name, text in texts.items():
        _write_marked(page, f"<!-- table: {program}/{name} -->", text)
    raw = page.with_suffix(".json")
    by_program = json.loads(raw.read_text("utf-8")) if raw.exists() else {}
    lines = [f"{json.dumps(name)}: {json.dumps(each)}" for name, each in (by_program | {program: figures}).items()]
    raw.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")


def _write_marked(page: Path, start: str, text: str) -> None:
    """Replace what follows the marker `start`, in the page and in the pages of one topic beside it."""
    marked = f"{start}\n\n{text}\n\n<!-- end -->"
    pattern = re.compile(f"{re.escape(start)}.*?<!-- end -->", re.DOTALL)
    contents = {each: each.read_text("utf-8") for each in (page, *page.parent.glob("*.md"))}
    changed = {each: pattern.sub(lambda _: marked, old) for each, old in contents.items() if pattern.search(old)}
    for each, content in (changed or {page: f"{contents[page]}\n{marked}\n"}).items():
        each.write_text(content, "utf-8")
