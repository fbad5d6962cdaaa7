"""The logic of each method of a store, written once for the blocking store and the asyncio store."""
