"""Reads of a stream at a partition that does not own it, as a client makes that assumes a number of partitions."""

import pytest
from planted.split_sites import DEFAULT, ORDERED, Site

from rewind_cluster.protocol.client_messages import Code, GetVersion, ReadStream


@pytest.mark.parametrize("context", [DEFAULT, ORDERED])
def test_only_its_own_partition_says_that_a_stream_is_empty(make_cluster, context):
    site = Site.create(make_cluster, seed=1)
    client, (host,) = site.client, site.cluster.hosts
    owner = site.map.contexts[context].partition or site.cluster.partition_of("s")
    other = next(each for each in site.map.partitions if each != owner)

    def answers(partition):
        place = {"partition": partition, "context": context, "stream": "s", "fresh": True, "at_least": 0}
        chunk = {"after": 0, "count_max": 10, "bytes_max": 1 << 20, "reverse": False}
        return client.ask(host, GetVersion, **place)[0], client.ask(host, ReadStream, **place, **chunk)[0]

    assert [each.version for each in answers(owner)] == [0, 0]
    assert {(each.code, each.text) for each in answers(other)} == {
        (Code.WRONG_PARTITION, f"stream 's' belongs to partition {owner}, not {other}")
    }
