"""Maintenance of one partition beside a corrupt key of another, on real files: the other keeps all its rows."""

import struct
from random import Random

import pytest
from long_runs import scaled

from rewind_cluster.feature_levels import DELETION
from rewind_node.storage.base import layout
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.log.log_pieces import KEY
from rewind_node.storage.log.position_blocks import pack_positions
from rewind_node.storage.log.store import NodeStore, PositionRow, ReplicaState

PARTITIONS = (1, 2, 3)
ROUNDS = scaled(40)
PIECE_HEAD = struct.pack("<HH", 1, KEY.size)  # LMDB's flags and key length of a row whose value has its own page
OPERATIONS = {
    "compact": lambda store, partition, entries: store.rewrite_entries(partition, entries),
    "truncate": lambda store, partition, _: store.truncate(partition, 1),
    "expire": lambda store, partition, _: store.delete_positions(partition, 1, 1000),
    "repair": lambda store, partition, _: store.drop_indexes(partition, 1000),
    "drop": lambda store, partition, _: store.drop_partition(partition, 1 << 30),
}


@pytest.fixture
def entries(log, tmp_path):
    """Return the entries that each partition of the database in `tmp_path` has."""
    entries = [log.entry(Random(number).randbytes(16_000)) for number in range(3)]
    store = NodeStore(LmdbEngine.open(tmp_path))
    store.raise_format(DELETION)
    for partition in PARTITIONS:
        store.create_partition(partition)
        store.put_replica_state(partition, ReplicaState(1, 1, 1, 3, b"", 0, b"", 0))
        store.append_entries(partition, entries)
        store.put_positions(partition, 1, [PositionRow(number, 1, number) for number in range(1, 10)])
    store.commit()
    store.engine.close()
    return entries


def values_of(store, table):
    return [value for _, value in store.engine.run(table, b"", 1000)]


def flipped(key, random):
    bit = random.choice([random.randrange(8 * len(key)), 8 * len(key) - random.choice([15, 16])])
    return (int.from_bytes(key) ^ 1 << bit).to_bytes(len(key))


@pytest.mark.parametrize("operation", OPERATIONS)
def test_maintenance_changes_the_same_rows_as_without_a_neighbours_flipped_key(tmp_path, entries, operation):
    file, random = tmp_path / "data.mdb", Random(operation)
    intact = file.read_bytes()

    def maintained(content, partition):
        file.write_bytes(content)
        store = NodeStore(LmdbEngine.open(tmp_path))
        OPERATIONS[operation](store, partition, entries)
        values = values_of(store, layout.PIECES), values_of(store, layout.POSITIONS)
        store.engine.close()
        return values

    expected = {partition: maintained(intact, partition) for partition in PARTITIONS}
    for _ in range(ROUNDS):
        partition, neighbour = random.sample(PARTITIONS, 2)
        piece, number = KEY.pack(neighbour, random.randint(1, 3), random.randrange(3)), random.randint(1, 9)
        key, value = pack_positions(neighbour, 1, [PositionRow(number, 1, number)])[0]
        assert PIECE_HEAD + piece in intact
        assert key + value in intact
        corrupt = intact.replace(PIECE_HEAD + piece, PIECE_HEAD + flipped(piece, random))
        corrupt = corrupt.replace(key + value, flipped(key, random) + value)

        assert maintained(corrupt, partition) == expected[partition]


@pytest.mark.usefixtures("entries")
@pytest.mark.parametrize("number", range(2, 9))
def test_a_neighbours_row_whose_key_cannot_be_restored_stays_for_its_replica_to_find(tmp_path, number):
    file, (key, value) = tmp_path / "data.mdb", pack_positions(2, 1, [PositionRow(number, 1, number)])[0]
    file.write_bytes(file.read_bytes().replace(key + value, bytes(len(key)) + value))
    store = NodeStore(LmdbEngine.open(tmp_path))
    before = values_of(store, layout.POSITIONS)

    assert store.drop_indexes(1, 1000)

    assert values_of(store, layout.POSITIONS) == before[9:]
    store.engine.close()
