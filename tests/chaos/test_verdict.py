"""The verdict on a node whose data cannot be read at the end of a run."""

from types import SimpleNamespace
from typing import Any

import pytest
from chaos import verdict

from rewind_node.storage.base.errors import StorageFailedError


@pytest.mark.parametrize("damaged", [True, False])
def test_data_that_cannot_be_read_is_a_finding_unless_it_was_damaged_on_purpose(
    monkeypatch: pytest.MonkeyPatch, damaged: bool
) -> None:
    def fail(*_: Any) -> None:
        raise StorageFailedError("its dump ended with 7")

    monkeypatch.setattr(verdict, "read_stored_data", fail)
    node = SimpleNamespace(name="n1")
    cluster = SimpleNamespace(alive=[node], partitions=0, replicas=0)
    world: Any = SimpleNamespace(cluster=cluster, damaged=[node] if damaged else [], steady=True)
    reached = verdict.Verdict()

    verdict._check(reached, world, [])

    text = "what n1 holds cannot be read: its dump ended with 7"
    assert reached.latent == [text] * damaged
    assert [(found.kind, found.text) for found in reached.findings] == [("broke down", text)] * (not damaged)
