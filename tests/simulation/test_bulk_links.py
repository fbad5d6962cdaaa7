"""Whole clusters under seeded faults, in which nearly every append uses a bulk connection."""

import pytest
from long_runs import long_only
from simulator.profiles import draw_plan
from simulator.run import run

from rewind_node.network import peers
from rewind_node.network.peers import BulkLink, Link, Peers

SMALL_BYTES = 300  # an append of one event


@pytest.mark.parametrize("seed", [2, *long_only(9)])  # of the profiles "cuts" and "elections"
def test_every_promise_holds_while_entries_and_heartbeats_take_different_ways(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[BulkLink] = []
    open_bulk = Peers.open_bulk

    def open_counted(peers: Peers, link: Link) -> BulkLink:
        opened.append(open_bulk(peers, link))
        return opened[-1]

    monkeypatch.setattr(peers, "BULK_BYTES", SMALL_BYTES)
    monkeypatch.setattr(Peers, "open_bulk", open_counted)

    outcome = run(draw_plan(seed))

    assert outcome.findings == ()
    assert len(opened) > 5
