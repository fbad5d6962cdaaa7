"""The count of the appends whose streams or marks a split separates."""

from planted.split_sites import DEFAULT, ORDERED, STREAMS, Site

from rewind_cluster.names import SLOTS, slot

LEFT, RIGHT = ([name for name in STREAMS if slot(name) * 2 // SLOTS == half] for half in (0, 1))


def append(site, streams, marks=(), context=DEFAULT):
    raised = dict.fromkeys(marks, site.cluster.now_us)
    run = streams, [1] * len(streams), site._events(len(streams)), {"marks": raised or None}
    site._send(context, site.partitions(context)[0], [run])


def test_a_split_counts_each_separated_append_once_and_names_the_newest(make_cluster):
    site = Site.create(make_cluster, seed=1, partitions=1)
    chain, (host,) = site.new_chain(), site.successor(2).hosts
    before = site.restore(host, 2, site.back_up(chain), only=frozenset({1})).separated  # `create` appends at random.
    append(site, LEFT[:3], marks=LEFT[:2])
    append(site, RIGHT[:1])
    append(site, [LEFT[0], RIGHT[0]], context=ORDERED)
    none = site.restore(host, 2, site.back_up(chain), only=frozenset({1})).separated

    append(site, [*LEFT[:2], *RIGHT[:2]], marks=RIGHT[:1])
    append(site, [LEFT[1], RIGHT[1]])
    append(site, [LEFT[2]], marks=[RIGHT[2]])
    some = site.restore(host, 2, until_us := site.back_up(chain), only=frozenset({1})).separated
    with_sibling = site.restore(host, 2, until_us).separated

    assert none == before
    assert (some.count - before.count, some.names) == (3, (LEFT[2], RIGHT[2]))
    assert with_sibling == some
    assert site.restore(site.successor(1).hosts[0], 1).separated.count == 0
