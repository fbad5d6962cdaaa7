"""The test cases of the library `eventsourcing` on a `MemoryCluster`."""

from eventsourcing_cases import *  # noqa: F403 - for pytest to collect
