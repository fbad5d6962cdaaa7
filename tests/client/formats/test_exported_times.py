"""The times that earlier releases have exported on Python 3.11 are read alike on each supported Python."""

import json
from datetime import datetime
from uuid import uuid4

import pytest
from real_nodes.keyed_cluster import command

import rewind
from rewind.errors import InvalidArgument
from rewind.formats.line_parsing import parse_line
from rewind.formats.times import parse_time
from rewind_node.tools.options import parse_time_us

# Each release has exported these. Python 3.11 read them as the second text.
WELL_FORMED = {
    "2024-03-21T10:15:30:123Z": "2024-03-21T10:15:30.123Z",
    "2024-03-21-10:15:30:123456 +01:00": "2024-03-21T09:15:30.123456Z",
    "2024-03-21T10:15:30+01:75": "2024-03-21T08:00:30Z",
    "2024-03-21:10:15:30-0099": "2024-03-21T11:54:30Z",
    "20240321T101530.5+01:00:75": "2024-03-21T09:14:15.5Z",
    "2024-W12-4 10:15:30:1+22:99": "2024-03-20T10:36:30.1Z",
}
# Only 0.2.0 or 0.3.0 has exported these. They could be misread, so they are kept but never read.
ODD = [
    "2024-03-21T10:15.5Z",
    "2024-03-21T10,5+01:75",
    "2024-03-21T10:15:30.Z",
    "2024-03-21T10:15:30+01.5",
    "2024-03-21T10:15:30+01:00:00:5",
    "2024-03-21T14-15",
    "1711011200000+0100",
]


def line(time, **fields):
    return json.dumps({"stream": "s", "type": "T", "data": 1, "time": time, **fields})


def test_each_time_stays_as_it_is_through_import_export_sql_and_parquet(fresh_memory, tmp_path):
    def run(*words):
        result = command("--servers", fresh_memory.url, *words)
        assert result.code == 0, result.err
        return result.out

    def selected(table):
        rows = run("--json", "sql", f"select metadata->>'time' as given from {table} order by version")  # noqa: S608
        return [json.loads(row)["given"] for row in rows.splitlines()]

    times = [*WELL_FORMED, *ODD]
    (tmp_path / "old.jsonl").write_text("\n".join(line(time, id=str(uuid4())) for time in times))

    run("import", tmp_path / "old.jsonl")
    run("export", "--parquet", tmp_path / "copy")

    with rewind.connect(fresh_memory.url) as store:
        assert [event.metadata["time"] for event in store.read("s")] == times
    assert [parse_line(each.encode()).metadata["time"] for each in run("export").splitlines()] == times
    assert selected("events") == selected(f"'{tmp_path}/copy/**/*.parquet'") == times


def test_a_well_formed_time_names_the_same_moment_in_an_option():
    for given, meant in WELL_FORMED.items():
        assert parse_time(given) == datetime.fromisoformat(meant)
        assert parse_time_us("--until", given) == parse_time_us("--until", meant)
        assert parse_line(line(given).encode()).metadata == {"time": given}


def test_an_odd_time_is_refused_outside_an_export():
    for time in ODD:
        with pytest.raises(InvalidArgument, match="is not an ISO time"):
            parse_line(line(time).encode())


def test_what_no_release_has_exported_is_still_refused():
    for time in ("2024-03-21T10:15+23:60", "2024-03-21-10:15:60", "2024-02-30T10:15:30:1Z", "2024-03-21T10:15.5", 7):
        with pytest.raises(InvalidArgument, match="is not an ISO time"):
            parse_line(line(time, id=str(uuid4())).encode())
