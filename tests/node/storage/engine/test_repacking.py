"""Repacking fills LMDB's pages in the middle of a table, and changes no row."""

from random import Random

import pytest
from node_storage.engines import SMALL_MAP_BYTES, LmdbMachine

from rewind_cluster.errors import DamagedError
from rewind_node.storage.engine.leaf_packing import full_pages
from rewind_node.storage.engine.lmdb_engine import LmdbEngine


def stored(engine):
    return list(engine.scan("t", b"", b"\xff"))


def leaf_count(engine):
    return engine.page_use("t", b"", b"\0").table_leaf_bytes // engine.page_value_bytes


@pytest.mark.parametrize("sizes", [(100, 300), (1400, 1400), (700, 700), (50, 2022), (1900, 4080)])
def test_repacked_rows_take_hardly_any_pages_more_than_appended_ones_also_after_a_crash(tmp_path, sizes):
    random, machine = Random(1), LmdbMachine(tmp_path, SMALL_MAP_BYTES)
    rows = [(number.to_bytes(8), random.randbytes(random.randint(*sizes))) for number in range(1000)]
    engine = machine.engine
    engine.create_table("t")
    engine.append("t", rows[:100] + [(key, bytes(2000)) for key, _ in rows[100:900]] + rows[900:])
    engine.put("t", rows[100:900])
    engine.commit()

    last_page = engine.repack("t", rows[100:150])
    engine.repack("t", rows[int.from_bytes(last_page) : 900])
    engine.commit()

    engine = machine.crash()
    assert stored(engine) == rows
    assert leaf_count(engine) <= len(list(full_pages(rows, engine.page_value_bytes))) + 5
    machine.stop()


def test_repacking_beside_a_corrupt_key_fails_or_changes_no_row(tmp_path):
    rows, failures = [((number << 8).to_bytes(8), b"%04d" % number * 50) for number in range(200)], 0
    for victim in range(40, 120, 3):
        (path := tmp_path / str(victim)).mkdir()
        engine = LmdbEngine.open(path, SMALL_MAP_BYTES)
        engine.create_table("t")
        engine.append("t", rows)
        engine.commit()
        engine.close()
        (key, value), file = rows[victim], path / "data.mdb"
        file.write_bytes(file.read_bytes().replace(key + value, (int.from_bytes(key) ^ 1 << 14).to_bytes(8) + value))
        engine = LmdbEngine.open(path, SMALL_MAP_BYTES)
        before = engine.run("t", b"", 999)

        try:
            engine.repack("t", list(engine.scan("t", rows[50][0], rows[110][0], stored=True)) or rows[50:110])
        except DamagedError:
            failures += 1

        assert engine.run("t", b"", 999) == before
        engine.close()
    assert failures


@pytest.mark.parametrize("length", [0, 9, 520, 2056])
def test_rows_among_which_a_key_has_a_corrupt_length_are_not_repacked(tmp_path, length):
    machine, rows = LmdbMachine(tmp_path, SMALL_MAP_BYTES), [(number.to_bytes(8), b"value") for number in range(1, 5)]
    machine.engine.create_table("t")
    machine.engine.append("t", rows)

    with pytest.raises(DamagedError, match="is corrupt"):
        machine.engine.repack("t", [*rows[:2], (rows[2][0].ljust(length)[:length], b"value"), rows[3]])

    assert stored(machine.engine) == rows
    machine.stop()
