"""Data that a node or a tool may not look at never counts as absent."""

import pytest
from permissions import forbidden
from real_nodes.keyed_cluster import command

from rewind_node.cli import execute
from rewind_node.config.options import resolve
from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.data_directory import SHARD, DataDirectory
from rewind_node.storage.engine.journal import JOURNAL_FILE, JournalState, read_journal
from rewind_node.tools import recover


@pytest.fixture
def data(tmp_path):
    DataDirectory.open(tmp_path / "0").close()
    return tmp_path / "0"


def test_a_database_out_of_reach_is_not_called_missing(data):
    with forbidden(data / SHARD):
        with pytest.raises(PermissionError, match=SHARD):
            DataDirectory.open(data)
        results = [command("dump", data, *words, program=execute) for words in ([], ["--search", "Ada"])]

    assert [(each.code, "Permission denied" in each.err) for each in results] == [(7, True)] * 2


def test_a_search_is_incomplete_if_it_can_list_a_folder_but_not_enter_it(data):
    (old := data / f"{SHARD}.old").mkdir()
    (old / "data.mdb").write_text("Ada")

    with forbidden(old, 0o644):
        result = command("dump", data, "--search", "Ada", program=execute)

    assert (result.code, "the search is incomplete" in result.err) == (7, True)


def test_a_journal_out_of_reach_is_not_taken_for_none(tmp_path):
    state = JournalState(generation=1, size_bytes=0)
    assert read_journal(tmp_path, state) == []
    (tmp_path / JOURNAL_FILE).touch()

    with forbidden(tmp_path), pytest.raises(StorageFailedError, match="Permission denied"):
        read_journal(tmp_path, state)


def test_a_single_node_does_not_start_afresh_above_an_instance_that_it_may_not_enter(data):
    given = {"name": "a", "seeds": "127.0.0.1:7071", "data_dir": str(data.parent)}

    with forbidden(data), pytest.raises(PermissionError, match=SHARD):
        resolve(given, {})


def test_recover_does_not_take_an_instance_that_it_may_not_enter_for_lost(data):
    (other := data.with_name("1") / SHARD).mkdir(parents=True)
    document = {"node": "a-0", "survivors": ["a-0", "a-1", "b-0"]}
    assert recover._instances_here(document, data) == {"a-0": 0, "a-1": 1}

    with forbidden(other.parent), pytest.raises(PermissionError, match=SHARD):
        recover._instances_here(document, data)
