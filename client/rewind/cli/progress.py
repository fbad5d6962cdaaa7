"""The progress display of an import."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from rewind.cli.options import print_json
from rewind.cli.terminal import EscapingConsole

PROGRESS_INTERVAL_S = 0.2


@asynccontextmanager
async def showing_progress(
    label: str, count: Callable[[], int], total: int | None, *, as_json: bool = False
) -> AsyncIterator[None]:
    """Show a count of events during the block: as lines of JSON, or as a bar if standard error is a terminal."""
    task = asyncio.create_task(_print_lines(count, total) if as_json else _draw_bar(label, count, total))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _print_lines(count: Callable[[], int], total: int | None) -> None:
    while True:
        print_json({"kind": "progress", "events": count(), "total": total})
        await asyncio.sleep(PROGRESS_INTERVAL_S)


async def _draw_bar(label: str, count: Callable[[], int], total: int | None) -> None:
    console, began_s = EscapingConsole(stderr=True), time.monotonic()
    if not console.is_terminal:
        return
    speed_column = TextColumn("{task.fields[speed]:.0f}/s")
    columns = TextColumn(label), BarColumn(), MofNCompleteColumn(), speed_column, TimeElapsedColumn()
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task(label, total=total, speed=0.0)
        while True:
            speed = count() / max(time.monotonic() - began_s, PROGRESS_INTERVAL_S)
            progress.update(task, completed=count(), speed=speed)
            await asyncio.sleep(PROGRESS_INTERVAL_S)
