"""`python failover.py URL CREDENTIALS`: appends with both stores until a line comes, and checks a subscription."""

import asyncio
import sys

import rewind

EVENT = rewind.NewEvent("Counted", b"{}")


async def main(url, credentials):
    options = {"credentials": credentials, "timeout": 120}
    with rewind.connect(url, **options) as blocking:
        async with rewind.connect_async(url, **options) as store, store.subscribe_stream("counter") as live:
            stop, count = asyncio.create_task(asyncio.to_thread(sys.stdin.readline)), 0
            while not stop.done():
                assert (await store.append("counter", EVENT)).version == count + 1
                assert (await asyncio.to_thread(blocking.append, "counter", EVENT)).version == count + 2
                assert [(await anext(live)).version for _ in range(2)] == [count + 1, count + 2]
                count += 2
                print("at", count)  # noqa: T201 - for the test
                await asyncio.sleep(0.05)


asyncio.run(main(*sys.argv[1:]))
