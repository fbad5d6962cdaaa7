"""Scripted Raft groups, and an empty log store."""

import pytest
from consensus.group import Group, MemoryStore


@pytest.fixture
def make_group() -> type[Group]:
    """Make a scripted group: `make_group(voters, learners, options=…)`."""
    return Group


@pytest.fixture
def memory_store() -> MemoryStore:
    """Make an empty log store."""
    return MemoryStore()
