"""Builds the read model of this version. A deployment runs it first, and ends if it fails."""

import asyncio

from service import totals_in

import rewind


async def main() -> None:
    """Apply all events, while the old processes go on serving."""
    async with rewind.connect_async() as store:
        await totals_in(store).catch_up()


asyncio.run(main())
