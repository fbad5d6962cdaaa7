"""The node replacement benchmark: its analysis of logs, acknowledgements and histograms."""

from collections import Counter
from datetime import UTC, datetime

import pytest
from maintenance.commit_times import CommitTimes
from maintenance.group_changes import changes_in, count_copies, joint_spans_s, least_moves, vote_changes
from maintenance.pauses import pauses_ms
from maintenance.replacing import Replaced, Sizes
from maintenance.spreading import Commits, Spread
from replace import Found, tables_of
from tables import markdown

NOON_S = datetime(2026, 1, 1, 12, tzinfo=UTC).timestamp()
LOG = """\
2026-01-01T12:00:01.000000Z [info     ] a partition's replicas change  learners=['n4'] node=n1 partition=2 voters=['n1', 'n2', 'n3']
2026-01-01T12:00:02.000000Z [info     ] a partition's replicas change  learners=[] node=n1 old_voters=['n1', 'n2', 'n3'] partition=2 voters=['n2', 'n3', 'n4']
2026-01-01T12:00:02.200000Z [info     ] handing over to the node that should lead node=n1 partition=2 to=n4
2026-01-01T12:00:02.260000Z [info     ] leader                         leader=n4 node=n1 partition=2 term=7
2026-01-01T12:00:02.250000Z [info     ] leader                         leader=n4 node=n4 partition=2 term=7
2026-01-01T12:00:02.500000Z [info     ] a partition's replicas change  learners=[] node=n4 partition=2 voters=['n2', 'n3', 'n4']
2026-01-01T12:00:09.000000Z [info     ] a partition's replicas change  learners=['n4'] node=n1 partition=0 voters=['n1', 'n2', 'n3']
"""  # noqa: E501 - as nodes write them


def test_copies_voter_changes_and_leaders_are_each_read_once_from_logs() -> None:
    changes = changes_in(LOG.splitlines(), clocks_apart_s=NOON_S)

    assert [(each.partition, each.leader, each.at_s) for each in changes.leaders] == [(2, "n4", pytest.approx(2.25))]
    assert [each.at_s for each in vote_changes(changes.members)] == pytest.approx([2.0, 2.5])
    assert joint_spans_s(changes.members) == pytest.approx([0.5])
    assert count_copies(changes.members) == 1  # partition 0 is on every node anyway


@pytest.mark.parametrize(
    ("replicas", "nodes", "least"),
    [([4, 4, 4], 6, 6), ([4, 4, 4], 5, 4), ([5, 4], 3, 3), ([2, 2, 2], 3, 0), ([1, 1, 1], 6, 0)],
)
def test_the_least_moves_are_those_that_balance_nodes(replicas: list[int], nodes: int, least: int) -> None:
    assert least_moves(replicas, nodes) == least


def test_a_pause_counts_whole_however_little_of_it_is_near_the_moment() -> None:
    times_s = {1: [9.90, 9.94, 10.04, 10.30, 10.31, 11.0], 2: [10.0]}

    found = pauses_ms(times_s, [(1, 10.0), (1, 10.2), (1, 9.9), (2, 10.0), (3, 10.0)])

    assert found == pytest.approx([260.0, 260.0, 100.0])


def test_quantiles_of_commits_are_those_of_the_time_asked_for() -> None:
    early = CommitTimes(Counter({0.001: 100, 0.002: 100, float("inf"): 100}))
    late = CommitTimes(Counter({0.001: 150, 0.002: 200, float("inf"): 200}))

    since = late.less(early)

    assert since.count == 100
    assert since.quantile_ms(0.5) == pytest.approx(1.0)
    assert since.quantile_ms(0.75) == pytest.approx(1.5)


def test_the_tables_show_how_long_it_took_beside_appends_and_what_moved() -> None:
    felt = {"before": {"append p99, ms": 4.0}, "while it was replaced": {"append p99, ms": 9.0}}
    commits = [Commits("before", 1000, 1.0, 2.0, None)]
    spread = Spread(20.0, 7, 6, [2.0], [], [3.0, 5.0, 40.0], [100.0], commits)
    sizes = Sizes(1_000_000_000, 256, 10_000.0, 10.0)
    found = Found(sizes, Replaced(15.0, 5.0, {}), Replaced(25.0, 5.0, felt), [8.0], spread)

    text = "\n".join(map(markdown, tables_of(found).values()))

    assert "| 1 | no appends | 15.0 | 5.0 | 100 |" in text
    assert "| 1 | 10,000 appends a second | 25.0 | 5.0 | 50 |" in text
    assert "| append p99, ms | 4 | 9 |" in text
    assert "| 20.0 | 7 | 6 |" in text
    assert "| pause at a change of voters | 3 | 5 | 40 |" in text
    assert "| pause at a leadership transfer while rebalancing | 0 | - | - |" in text
