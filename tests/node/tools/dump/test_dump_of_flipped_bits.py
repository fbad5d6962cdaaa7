"""A dump of a data file with flipped bits exits with a known code, and never omits data silently."""

import json
import random
from pathlib import Path
from typing import Any

import pytest

from rewind_cluster.entry import Entry, EntryKind
from rewind_node.cli import execute
from rewind_node.storage.base.errors import RESTORE
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.engine.lmdb_pages import NODE, OVERFLOW
from rewind_node.storage.log.store import PositionRow, ReplicaState

PAGE_BYTES = 4096
SEED = 5  # one of those with pages that end whoever follows them
ROUNDS = 40
FLIPS_MAX = 12
HEAD_BYTES = 64  # of a page: its header and where its rows stand, which LMDB follows
ENTRIES = 60
LARGE_BYTES = 9000  # on pages of their own
STATE = ReplicaState(7, 3, 9, ENTRIES, b"", 0, b"", 0)


@pytest.fixture
def entries(log: Any) -> list[Entry]:
    sizes = random.Random(SEED)
    return [
        log.entry(sizes.randbytes(sizes.choice([10, 300, LARGE_BYTES])), kind=EntryKind.NOOP) for _ in range(ENTRIES)
    ]


@pytest.fixture
def file(tmp_path: Path, entries: list[Entry]) -> Path:
    """Give the data file of a node with two replicas."""
    opened = DataDirectory.open(tmp_path)
    for partition in (1, 2):
        opened.store.create_partition(partition)
        opened.store.put_replica_state(partition, STATE)
        opened.store.append_entries(partition, entries)
        opened.store.put_positions(partition, 4, [PositionRow(index, 1, index) for index in range(1, ENTRIES + 1)])
    opened.store.commit()
    opened.close()
    return tmp_path / "shard-0" / "data.mdb"


def dumped(file: Path, capfd: pytest.CaptureFixture[str]) -> tuple[int, list[str], str]:
    """Return a dump's exit code, its lines and what it complained of."""
    code = execute(["dump", str(file.parent.parent)])
    told, complaint = capfd.readouterr()
    return code, told.splitlines(), complaint


def flipped(data: bytes, draw: random.Random) -> bytes:
    """Return a data file with a few bits turned over, half of them at the heads of pages."""
    changed = bytearray(data)
    for _ in range(draw.randint(1, FLIPS_MAX)):
        place = draw.randrange(len(data))
        if draw.random() < 0.5:
            place = place // PAGE_BYTES * PAGE_BYTES + place % HEAD_BYTES
        changed[place] ^= 1 << draw.randrange(8)
    return bytes(changed)


@pytest.mark.slow
def test_a_dump_of_flipped_bits_ends_with_a_known_exit_code_and_reports_the_corruption(
    file: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    data = file.read_bytes()
    draw = random.Random(SEED)
    _, whole, _ = dumped(file, capfd)
    codes = set()

    for number in range(ROUNDS):
        file.write_bytes(flipped(data, draw))
        code, lines, complaint = dumped(file, capfd)

        codes.add(code)
        damage = [line for line in map(json.loads, lines) if line["kind"] == "damage"]
        if code == 0:
            assert complaint == "", number
            assert lines == whole, f"round {number}: something is missing or corrupt, and the exit code is 0"
        else:
            assert code == 7, number
            assert complaint.startswith("rewind-node: "), number
            assert complaint.count("\n") == 1, number
            assert damage or RESTORE in complaint, f"round {number}: nothing tells of the damage"

    assert codes == {0, 7}


def test_a_length_that_leads_beyond_the_file_is_reported_with_what_was_read_before(
    file: Path, entries: list[Entry], capfd: pytest.CaptureFixture[str]
) -> None:
    data = bytearray(file.read_bytes())
    large = max(entry.index for entry in entries if len(entry.body) == LARGE_BYTES)
    key = large.to_bytes(8)
    size = len(entries[large - 1].data)
    row = NODE.pack(size, 0, OVERFLOW, len(key)) + key
    assert data.count(row) == 2, "one for each replica"
    data[data.index(row) + 3] ^= 1  # 16 MiB more
    file.write_bytes(data)

    code, lines, complaint = dumped(file, capfd)

    last = json.loads(lines[-1])
    assert code == 7
    assert "cannot be read to its end" in complaint
    assert (last["partition"], last["kind"], last["table"], last["where"]) == (None, "damage", None, None)
    assert "SIGBUS" in last["error"]
    assert [json.loads(line)["index"] for line in lines[1:-1]][: large - 1] == list(range(1, large))
