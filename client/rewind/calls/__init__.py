"""The logic of each method of a client, written once for the blocking client and the asyncio client."""
