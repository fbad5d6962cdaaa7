"""The target of a leader's transfer, if a follower has committed more of its term than it has written."""

from types import SimpleNamespace

import pytest

from rewind_node.formation.longer_logs import _begin_new_term

HOLDER, LEADER, OTHER = VOTERS = (1, 2, 3)


@pytest.mark.parametrize(("able", "target"), [({HOLDER, OTHER}, OTHER), ({HOLDER}, HOLDER)])
def test_the_holder_leads_only_if_no_other_voter_can(able, target):
    asked = []

    def transfer(voter):
        asked.append(voter)
        return voter in able

    raft = SimpleNamespace(membership=SimpleNamespace(voters=VOTERS))

    _begin_new_term(SimpleNamespace(raft=raft, transfer=transfer), HOLDER)

    assert [voter for voter in asked if voter in able] == [target]
