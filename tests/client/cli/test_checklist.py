"""The arguments of `rewind checklist` and `rewind confirm`. `processes/guides/test_missed_steps.py` has their work."""

import pytest
from real_nodes.keyed_cluster import command

ID = "a" * 32


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("checklist", "restore", ID), "give the TIME"),
        (("checklist", "recovery", ID, "2026-01-01"), "except after a recovery"),
        (("checklist", "switch", ID, "noon"), "not an ISO time"),
        (("confirm", "everything"), "is not one of"),
        (("confirm",), "Missing argument"),
    ],
)
def test_wrong_arguments_are_refused_without_a_cluster(words, reason):
    done = command(*words)

    assert (done.code, reason in done.err) == (2, True)


def test_a_cluster_that_began_empty_has_missed_the_restore(memory):
    done = command("--servers", memory.url, "checklist", "restore", ID, "2026-01-01")

    assert (done.code, done.out.startswith("missing: restore:"), "empty disks" in done.out) == (1, True, True)
