"""The count of the expiries that tests have forced in this process, with `MemoryCluster.expire`.

A real expiry comes ten seconds or more after its events were due, and the caches of `rewind.app` rely on that. A forced
one comes at once, so they drop their entries when this count has changed.
"""

count = 0
