"""Rebuilds the read model of `service.py` if it has events that a recovery or a restore has lost."""

import asyncio

from domain import TABLE
from service import totals_in

import rewind


async def main() -> None:
    """Bring the read model up to date. The service must be stopped."""
    async with rewind.connect_async() as store:
        totals = totals_in(store)
        try:
            await totals.catch_up()
        except rewind.StaleCheckpoint, rewind.EventsLost:
            await totals.rebuild(lambda tx: tx.execute(f"DELETE FROM {TABLE}"))  # noqa: S608
            await totals.catch_up()


asyncio.run(main())
