"""Calls that a node's release is too old for: they fail soon, unless the node has been upgraded unnoticed."""

import pytest
from msgspec.structs import replace

from rewind import ANY, InvalidArgument, NewEvent
from rewind.core.base.connection import LEVEL_CURRENT_US, Connection
from rewind_cluster.feature_levels import TAGS


def tagged_append(lab):
    append = lab.calls.append("s", NewEvent("T", b"", tags=["a"]), ANY, None)
    lab.core.append(append, lab.now_us)
    return append


def read_by_tag(lab):
    _, request = lab.calls.read_all(None, None, None, "", False, "any", None, None, tags=["a"]).next_request()
    lab.core.request(request, lab.now_us)
    return request


def subscription_by_tag(lab):
    return lab._watch(lab.calls.subscribe(None, None, "", None, tags=["a"]), eager=True).buffer


@pytest.fixture(params=[tagged_append, read_by_tag, subscription_by_tag])
def begin_call(request, one):
    """Return a function that begins a call, on connections that have been idle."""
    one.run(one.append())
    one.advance(2 * LEVEL_CURRENT_US)
    return lambda: request.param(one)


def test_a_call_fails_at_once_if_the_old_node_still_answers(one, begin_call):
    call = begin_call()
    one.advance(LEVEL_CURRENT_US)

    assert isinstance(call.error, InvalidArgument)
    assert "upgrade all nodes" in str(call.error)


def test_a_call_does_not_fail_for_the_release_that_a_node_ran_before_its_restart(one, begin_call, monkeypatch):
    welcomed = Connection.welcomed
    monkeypatch.setattr(Connection, "welcomed", lambda self, new, now: welcomed(self, replace(new, level=TAGS), now))
    for node in one.cluster.nodes:
        node.clients.clear()

    call = begin_call()
    one.advance(2_000_000)

    assert call.error is None
