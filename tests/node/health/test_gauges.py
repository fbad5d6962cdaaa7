"""The metrics that repeat the status. `admin/in_a_browser.py` compares the dashboard too."""

import pytest
from node_cores.health_views import SITUATIONS, assert_command_and_metrics_agree, gauges, published

pytestmark = pytest.mark.usefixtures("quiet_logs")


@pytest.mark.parametrize("situation", SITUATIONS)
def test_the_command_and_the_metrics_show_the_verdict_of_the_node(situation):
    assert_command_and_metrics_agree(situation, published(situation))


@pytest.mark.parametrize(("situation", "count"), [("node down", 1), ("work", 0), ("not bootstrapped", None)])
def test_a_node_is_missed_unless_it_leaves(situation, count):
    assert gauges(published(situation))("nodes_missing") == count
