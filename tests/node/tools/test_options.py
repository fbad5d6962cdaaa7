"""The options of the commands that prepare a data directory."""

import os
from pathlib import Path

import pytest

from rewind_cluster.util.formatting import shown_time
from rewind_node.exits import UsageError
from rewind_node.tools.options import check_owner, parse_time_us, resolve_offline


def test_only_the_data_directory_is_required():
    options = resolve_offline({"data_dir": "/data"}, {"REWIND_LISTEN": "0.0.0.0:7070"})

    assert (options.data_dir, options.name, options.seeds) == (Path("/data"), "", ())
    with pytest.raises(UsageError, match="--data-dir is missing"):
        resolve_offline({}, {})


@pytest.mark.parametrize(
    "text", ["2026-12-20T04:00:00.000123Z", "2026-12-20 04:00:00.000123Z", "2026-12-20T06:00:00.000123+02:00"]
)
def test_a_time_is_read_to_the_microsecond(text):
    assert shown_time(parse_time_us("--until", text)) == "2026-12-20T04:00:00.000123Z"


@pytest.mark.parametrize("text", ["", "yesterday", "1711011200000", "2026-13-01", "1969-12-31", "2200-01-01"])
def test_another_text_is_no_time(text):
    with pytest.raises(UsageError, match=r"--until: .* is not an ISO time"):
        parse_time_us("--until", text)


def test_the_data_of_another_user_is_refused(tmp_path: Path, monkeypatch):
    (tmp_path / "shard-0").mkdir()
    check_owner(tmp_path)
    check_owner(tmp_path / "absent")
    owner = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)

    with pytest.raises(UsageError, match=f"belongs to the user with ID {owner}"):
        check_owner(tmp_path)


@pytest.mark.root  # It changes an owner.
def test_an_instance_gets_no_new_directory_inside_that_of_another_user(tmp_path: Path, monkeypatch):
    owner = os.geteuid() or 1
    os.chown(tmp_path, owner, -1)
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)

    with pytest.raises(UsageError, match=f"belongs to the user with ID {owner}"):
        resolve_offline({"data_dir": str(tmp_path), "instance": "0"}, {})
