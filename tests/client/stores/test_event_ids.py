"""Acknowledged means stored, and idempotent appends are written once: both stores against the real node."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID, uuid4

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell

import rewind
from rewind import NO_STREAM, NewEvent
from rewind.cli import run

ID = UUID(int=7)
MEMORY_PARTITIONS = 1


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def shell(request, memory):
    shell = request.param(memory.url)
    yield shell
    shell.close()


@pytest.mark.parametrize(
    ("options", "refusal"),
    [({"expected": NO_STREAM}, rewind.WrongExpectedVersion), ({"idempotent": True}, rewind.DuplicateEventId)],
)
def test_the_same_id_is_acknowledged_only_with_the_same_content(shell, memory, options, refusal):
    stream = uuid4().hex
    with rewind.connect(memory.url) as other:
        first = other.append(stream, NewEvent("Claimed", b"one", ID), **options)
        other.append(stream, NewEvent("Used", b""))

    again = shell.call("append", stream, NewEvent("Claimed", b"one", ID), **options)
    with pytest.raises(refusal, match=f"event ID {ID} exists .*with other content") as raised:
        shell.call("append", stream, NewEvent("Claimed", b"two", ID), **options)

    assert again == first
    assert shell.call("version", stream) == 2
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)  # noqa: S301


def test_the_command_refuses_the_same_id_with_other_data(memory, capsys):
    servers = memory.url.removeprefix("rewind://").partition("/")[0]
    command = ["--servers", servers, "append", "name-1", "--type", "T", "--id", str(ID), "--expected", "none", "--data"]

    codes = [run([*command, data]) for data in ("one", "one", "two")]

    assert codes == [0, 0, 1]
    assert "exists with other content" in capsys.readouterr().err


@pytest.mark.slow
def test_stores_that_race_with_the_same_events_write_each_once(memory):
    def append_all(numbers):
        with rewind.connect(memory.url, timeout=60) as store:
            return {n: store.append("raced", NewEvent("T", b"", UUID(int=n)), idempotent=True) for n in numbers}

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(append_all, [range(20), range(20), range(19, -1, -1)]))

    assert results[0] == results[1] == results[2]
    assert sorted(result.version for result in results[0].values()) == list(range(1, 21))
