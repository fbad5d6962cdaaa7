"""Hand-built logs to back up and restore."""

import pytest
from node_storage.history import History


@pytest.fixture
def make_history() -> type[History]:
    return History


@pytest.fixture
def history() -> History:
    return History()
