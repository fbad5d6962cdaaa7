"""How large a node says that its replicas are."""

import pytest

from rewind_node.state.catch_up import SAMPLES, Sizes, sample_indexes


def bytes_of(host, partition):
    """Return how many bytes a log holds, entry by entry."""
    replica = host.state.replicas[partition]
    return sum(len(replica.store.entry(partition, index)) for index in range(1, replica.applied + 1))


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [False, True])
def test_a_few_large_entries_behind_many_small_ones_count(cluster, named, restarted):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    for number in range(300):
        client.append("order-1", named("a"), number)
    sizes = Sizes()
    host = cluster.leader(partition)
    sizes.of(host.state.replicas[partition])
    for number in range(30):
        client.append("order-1", named("b" * 20_000), 300 + number)
    if restarted:
        host.crash()
        host.start()
    cluster.until(lambda: partition in host.state.replicas and host.state.replicas[partition].applied > 330)

    found = sizes.of(host.state.replicas[partition])

    assert found == pytest.approx(bytes_of(host, partition), rel=0.3)


@pytest.mark.parametrize("last", [0, 1, 46, 47, 48, 94, SAMPLES, SAMPLES + 1, 47_000])
def test_a_sample_has_each_entry_once_at_most_and_reaches_over_the_whole_log(last):
    sample = sample_indexes(last)

    assert len(set(sample)) == len(sample) == min(last, SAMPLES)
    assert all(1 <= index <= last for index in sample)
    assert last == 0 or max(sample) > last - last // len(sample) - 1
