"""The stored terms of a log: they spare a start the search, and are never believed if the log is another."""

import pytest
from node_cores.cluster import Cluster
from node_cores.reverts import write
from node_storage.corruption import flip

from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_cluster.raft.log import KnownTerms, RaftLog
from rewind_node.storage.base import layout
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore
from rewind_node.storage.log.stored_terms import StoredTerms

MANY = [term for term in range(1, 1001) for _ in range(3)]


@pytest.fixture
def reads(monkeypatch):
    """Return the list of the indexes at which single entries are read."""
    indexes, entry = [], NodeStore.entry
    monkeypatch.setattr(NodeStore, "entry", lambda *arguments: indexes.append(arguments[-1]) or entry(*arguments))
    return indexes


def put_log(store, terms):
    """Replace log 1 with entries of these terms, as a version does that stores no terms."""
    store.truncate(1, 1)
    digest = NO_DIGEST
    for index, term in enumerate(terms, 1):
        entry = Entry.build(EntryKind.NOOP, term, index, index, digest)
        store.append_entries(1, [entry])
        digest = entry.digest


def load(store):
    """Load log 1 as a replica does, and return its terms."""
    terms = StoredTerms(store.engine, 1)
    log = RaftLog(store.log_store(1), known=KnownTerms(*terms.read()))
    terms.write(*log.known_terms())
    return log.term_starts()


def loaded_once(terms, store=None):
    store = store or NodeStore(MemoryEngine())
    store.create_partition(1)
    put_log(store, terms)
    load(store)
    store.commit()
    return store


def starts_of(terms):
    return [(term, terms.index(term) + 1) for term in sorted(set(terms))]


def term_rows(engine):
    return dict(engine.scan(layout.NODE, b"terms:", layout.prefix_end(b"terms:")))


def test_a_thousand_terms_take_as_many_reads_as_one_and_no_write(store, reads):
    young, old = loaded_once([1] * len(MANY)), loaded_once(MANY, store)
    reads.clear()
    load(young)
    young_reads = len(reads)

    assert load(old) == starts_of(MANY)
    assert (len(reads), old.engine.dirty) == (2 * young_reads, False)
    assert max(map(len, term_rows(old.engine).values())) <= old.engine.page_value_bytes


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([1, 1, 2, 4, 4], [1, 3, 3, 4, 4]),
        ([1, 1, 2], [1, 1, 2, 2, 5, 7, 7]),
        ([1, 1, 2], [1, 1, 3]),
        ([1, 1, 2], [1, 1, 1, 2]),
        (MANY, [1, 2]),
        ([1, 2], []),
    ],
    ids=["other earlier terms", "longer", "another last term", "a later start", "shorter", "empty"],
)
def test_the_terms_are_right_after_another_version_has_changed_the_log(before, after):
    store = loaded_once(before)

    put_log(store, after)

    assert load(store) == load(store) == starts_of(after)
    assert StoredTerms(store.engine, 1).read()[0] == starts_of(after)


@pytest.mark.parametrize("fault", ["lost", "flipped", "of another log"])
def test_a_wrong_row_is_not_believed_and_is_written_anew(fault):
    store = loaded_once(MANY)
    rows = term_rows(store.engine)
    key = sorted(rows)[1]

    if fault == "lost":
        store.engine.delete(layout.NODE, [key])
    elif fault == "flipped":
        flip(store, layout.NODE, key)
    else:
        store.engine.put(layout.NODE, [(key, term_rows(loaded_once([1, *MANY]).engine)[key])])

    assert load(store) == starts_of(MANY)
    assert term_rows(store.engine) == rows


def test_the_terms_go_with_their_replica():
    store = loaded_once(MANY)

    while not store.drop_partition(1, 1 << 20):
        pass

    assert term_rows(store.engine) == {}


def test_every_replica_stores_a_new_term_in_the_commit_of_its_first_entry():
    cluster = Cluster(3, partitions=1).start()
    for _ in range(3):
        leader = cluster.await_leader(1)
        leader.crash()
        cluster.await_leader(1)
        leader.start()
    cluster.until(lambda: len({host.state.replicas[1].raft.log.last_digest for host in cluster.hosts}) == 1)

    for host in cluster.hosts:
        host.crash()
        searched = RaftLog(NodeStore(host.engine).log_store(1)).term_starts()
        assert (StoredTerms(host.engine, 1).read()[0], len(searched) > 2) == (searched, True)


@pytest.mark.usefixtures("quiet_logs")
def test_a_repair_drops_the_terms_that_were_found_in_the_corrupt_log():
    cluster = Cluster(3).start()
    partition = cluster.partition_of("order-1")
    for number in range(12):
        write(cluster, f"event {number}")
        if number in (3, 7):
            leader = cluster.leader(partition)
            leader.crash(), cluster.turns(5), cluster.await_leader(partition), leader.start(), cluster.turns(1500)
    cluster.turns(500)
    host = next(host for host in cluster.hosts if host is not cluster.leader(partition))
    starts = host.state.replicas[partition].raft.log.term_starts()
    (first_term, _), (_, index), *_ = starts
    host.crash()
    store = NodeStore(host.engine)
    timestamp = Entry.decode(store.entry(partition, index)).timestamp
    store.replace_entry(partition, Entry.build(EntryKind.NOOP, first_term, index, timestamp, b"x" * 16))
    StoredTerms(host.engine, partition).write((), NO_DIGEST)
    host.engine.commit()

    host.start()
    cluster.until(lambda: partition in host.state.repairs)
    cluster.until(lambda: partition in host.state.replicas)

    assert host.state.replicas[partition].raft.log.term_starts() == starts
