"""Events per second, from the counts that nodes report."""

from rewind_node.admin.throughput import STEPS, Throughput


def rates(seconds, counts_at):
    throughput = Throughput()
    for second in seconds:
        throughput.take({node: (count, second * 1_000_000) for node, count in counts_at(second).items()})
    return throughput.rates()


def test_the_rates_of_all_nodes_add_up_and_earlier_events_do_not_count():
    assert rates(range(3, 23), lambda second: {"a": 9000 + 10 * second, "b": 5 * second}) == [15, 15, 15]


def test_a_node_that_was_not_heard_for_a_while_leaves_no_peak():
    assert rates(range(23), lambda second: {"a": 0} if 6 < second < 17 else {"a": 0, "b": 5 * second}) == [5, 5, 5]


def test_a_node_that_has_restarted_counts_from_zero():
    assert rates(range(23), lambda second: {"a": 10 * (second if second < 12 else second - 11)}) == [10, 10, 10]


def test_the_last_hour_is_returned():
    assert rates(range(2, 7300, 50), lambda second: {"a": max(0, second - 3002)}) == [1] * STEPS
