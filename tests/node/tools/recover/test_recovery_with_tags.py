"""The bootstrap over logs that may have tags, which 0.3.0 would apply without indexing them."""

import pytest

from rewind_cluster import feature_levels


@pytest.mark.parametrize("number", [0, 2], ids=["first seed", "last seed"])
def test_a_survivor_with_data_format_6_waits_until_older_seeds_are_upgraded(site, number):
    survivor = site.hosts[number]
    lost = [host for host in site.hosts if host is not survivor]
    site.cluster.until(lambda: survivor.state.store.format >= feature_levels.TAGS)
    site.stop()
    for host in lost:
        host.wipe()
    site.recover(survivor, lost=tuple(host.name for host in lost))
    lost[0].level = feature_levels.LINEAGE

    for host in site.hosts:
        host.start()
    assert "upgrade it" in site.reasons_to_wait(survivor)

    site.stop()
    site.start()
    site.await_service()
    assert site.read("order") == ["a", "b"]
