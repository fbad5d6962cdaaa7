"""`rewind sql`: its options, output formats and errors."""

import csv
import io
import socket
import sys
import tempfile
from itertools import product

import pytest

import rewind
from rewind import NewEvent, packing
from rewind.arrow import EventTable
from rewind.cli import program
from rewind.cli.sql.database import Database
from rewind.cli.sql.spreadsheets import without_formulas
from rewind_cluster.util import extras

COUNT = "select count(*) as n from events"


@pytest.fixture
def appended(store):
    return [store.append(stream, NewEvent(kind, b"{}")) for stream, kind in (("a", "X"), ("ab", "Y"), ("b", "Y"))]


def after_the_cut(monkeypatch, action):
    take_cut = Database._take_cut
    monkeypatch.setattr(Database, "_take_cut", lambda *args: (take_cut(*args), action())[0])


@pytest.mark.slow
def test_the_options_select_events(query, appended):
    def streams(*options):
        return [row["stream"] for row in query("from events order by stream", *options)]

    assert streams("--stream", "a", "--stream", "b", "--stream", "a") == ["a", "b"]
    assert streams("--stream", "a", "--stream", "b", "--until", appended[1].timestamp) == ["a"]
    assert streams("--types", "Y,Z", "--prefix", "a") == ["ab"]
    assert streams("--after", appended[0].time.isoformat(), "--until", appended[1].timestamp) == ["ab"]


@pytest.mark.parametrize(
    "options", ["--csv --json", "--stream a --types T", "--stream a --after 0", "--stream a --tag t", "--after now"]
)
def test_conflicting_options_are_wrong_usage(run, options):
    assert run("sql", COUNT, *options.split())[:2] == (2, "")


def test_json_keeps_types_and_is_valid_for_every_value(query):
    values = {
        "null": None,
        "''": "",
        "'NaN \\\" Infinity'": 'NaN \\" Infinity',
        "'nan'::double": None,
        "['-inf'::double, 'nan', 1.5]": [None, None, 1.5],
        "'\\xff'::blob": "/w==",
        f"{2**63}::ubigint": str(2**63),
        f"{2**53 + 1}": 2**53 + 1,
        "'{\n\"a\": [1]}'::json": {"a": [1]},
        "'12:30'::time": "12:30:00",
        "'2026-01-01 09:00'::timestamptz": "2026-01-01T00:00:00.000000Z",
    }

    (row,) = query("set TimeZone = 'Asia/Tokyo'; select " + ", ".join(f'{each} as "same"" name"' for each in values))

    assert list(row.values()) == list(values.values())


def test_csv_has_no_formulas_and_keeps_all_other_text(run):
    formulas = ["=1", "+1+1", "-1+1", "@A1", " =1", "\t1", "\n1", "\uff1d1"]
    others = ['a,"b"\nc', "null", "é\x1b", "-7.5", "+1e-3", "-1.234,50"]
    texts = ", ".join(f"'{text}'" for text in formulas + others)

    output = run("sql", "--csv", f'select unnest([{texts}]) as "=t", -1204329569 as n, null as n')[1]

    cells = [f"'{text}" for text in formulas] + others
    assert list(csv.reader(io.StringIO(output))) == [
        ["'=t", "n", "n_1"],
        *([each, "-1204329569", ""] for each in cells),
    ]


@pytest.mark.parametrize("separator", ",;\t")
def test_csv_has_no_formulas_wherever_it_is_split(separator):
    formulas = ["=1", "-1+1", "- 2*A1", "@SUM(A1)", "+ HYPERLINK (A1)", "-cmd|' /C calc'!A0", "-cmd\t|a!A0"]
    starts, gaps = ["", "a;", "a\n", "a\r", "a\t", "a,", "a;b\n"], ["", " ", '"', "\t"]
    text = io.StringIO()

    values = (without_formulas("".join(parts)) for parts in product(starts, gaps, formulas, ["", ";"]))
    csv.writer(text, quoting=csv.QUOTE_ALL).writerows(["first", value] for value in values)

    cells = [cell.lstrip() for row in csv.reader(text.getvalue().splitlines(), delimiter=separator) for cell in row]
    assert [cell for cell in cells if cell.startswith(tuple(formulas))] == []


def test_csv_keeps_ordinary_text_after_a_semicolon_or_a_line_end():
    texts = ["To buy:\n- milk\n- 2 eggs!", "red; - green", "a = b; c = d", "1;-2.5;+3", "thanks\n@ada\n--\nBob"]

    assert list(map(without_formulas, texts)) == texts


@pytest.mark.parametrize(
    ("text", "output", "errors"),
    [
        ("copy (select 1 as a) to '/dev/stdout'", "a\n1\n", "rows: 1\n"),
        ("create table t as from range(3)", "", "rows: 3\n"),
        ("create table t (a int); prepare p as insert into t values (1); execute p", "", "rows: 1\n"),
        ("set threads = 1", "", ""),
        ("set enable_progress_bar = true; set progress_bar_time = 0; select 1 as a", '{"a":1}\n', ""),
        ('select 1 as "Count"', '{"Count":1}\n', ""),
        ('prepare p as select 1 as "Count"; execute p', '{"Count":1}\n', ""),
        ('create table t (a int); insert into t values (7) returning a as "Count"', '{"Count":7}\n', ""),
    ],
)
def test_standard_output_has_only_what_a_statement_asks_for(capfd, text, output, errors):
    assert (program.run(["--servers", "127.0.0.1:1", "sql", "--json", text]), *capfd.readouterr()) == (
        0,
        output,
        errors,
    )


def test_only_a_query_that_reads_events_needs_the_cluster(capsys, tmp_path):
    (tmp_path / "events.csv").write_text("a\n1\n")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        command = ["--servers", f"127.0.0.1:{silent.getsockname()[1]}", "--timeout", "0.1", "sql", "--json"]

        codes = [program.run([*command, f"from {each}"]) for each in (f"'{tmp_path}/events.csv' as events", "events")]

    output, errors = capsys.readouterr()
    assert (codes, output, errors.count("\n"), "127.0.0.1" in errors) == ([0, 1], '{"a":1}\n', 1, True)


@pytest.mark.slow
def test_a_table_that_is_too_wide_for_the_terminal_shows_every_value(run, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")

    output = run("sql", "select " + ", ".join(f"'value{day}' as day{day}" for day in range(30)))[1]

    assert output.split() == [f"{word}{day}" for day in range(30) for word in ("day", "value")]


@pytest.mark.slow
def test_events_that_are_not_json_are_counted_once_however_often_they_are_read(run, store, tmp_path, monkeypatch):
    monkeypatch.setattr(packing, "_plain_json", lambda metadata: metadata)  # Other clients can store bytes there.
    datas = [b"1", b"", b"erased", b"\xef\xbb\xbf1", b"NaN", b'"\xe9"']
    store.append("a", [NewEvent("T", data) for data in datas] + [NewEvent("T", b"1", metadata={"raw": b"\xff"})])
    monkeypatch.undo()
    store.erase("a", [3])

    for words in (("sql", "select data from events; select data from events"), ("export", "--parquet", tmp_path)):
        code, _, errors = run(*words)

        assert (code, errors.count("\n"), "in UTF-8: 3;" in errors, "represent: 1;" in errors) == (0, 1, True, True)


@pytest.mark.parametrize("count", [0, 100, 201])
def test_csv_has_one_header_however_many_rows(run, count):
    assert run("sql", "--csv", f"from range({count})")[1].split() == [f'"{each}"' for each in ("range", *range(count))]


@pytest.mark.parametrize("options", [(), ("--csv",), ("--json",)])
def test_a_terminal_gets_no_control_characters_or_markup(run, monkeypatch, options):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    output = run("sql", *options, "select '[red]\x1b[2J\x9b' as \"[red]\x1b[2J\"")[1]

    assert (output.count("[red]"), "\x1b[2J" in output, "\x9b" in output) == (2, False, False)


@pytest.mark.usefixtures("appended")
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("select 'é;' as a; -- the end", {"a": "é;"}),
        ("pivot (select type from events) on type", {"X": 1, "Y": 2}),
        ("create table t (a int); insert into t values (1) returning a", {"a": 1}),
        ("select current_setting('autoinstall_known_extensions') as a", {"a": False}),
    ],
)
def test_the_last_statement_gives_the_result(query, text, expected):
    assert query(text) == [expected]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_query_is_read_as_editors_save_it(query, monkeypatch, encoding):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("-- x\r\nselect 'é' as a;\r\n".encode(encoding))))

    assert query("-") == [{"a": "é"}]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("select nothing from events", "nothing"),
        ("selec 1", "syntax error"),
        (" ; ", "is empty"),
        ("select 1 /* where false", "unterminated"),
        ("select 1\0 where false", "not text"),
        ("select '\udcff'", "not text"),
        ("select if(range < 999999, 1, error('late')) from range(1000000); select 1", "late"),
        ("set memory_limit = '10MB'; select list(range) from range(100000000)", "set memory_limit"),
    ],
    ids=ascii,
)
def test_a_bad_query_gets_one_line_and_leaves_no_files(run, monkeypatch, tmp_path, text, cause):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    code, output, errors = run("sql", "--csv", text)

    assert (code, output, errors.count("\n"), list(tmp_path.iterdir())) == (1, "", 1, [])
    assert cause in errors


@pytest.mark.slow
@pytest.mark.parametrize("text", [COUNT, "select data from events"])
def test_a_scan_that_fails_late_fails_the_command(run, store, monkeypatch, text):
    store.append("a", NewEvent("T", b"1"))

    def failing(_):
        yield from list(store.read("a")) * 150_000
        raise rewind.DeadlineExceeded("no answer")

    monkeypatch.setattr(EventTable, "_events", failing)

    assert run("sql", "--json", text)[::2] == (1, "rewind: no answer\n")


def test_a_limit_ends_the_scan(query, store, monkeypatch):
    store.append("a", NewEvent("T", b"1"))
    events = iter(list(store.read("a")) * 1_000_000)
    monkeypatch.setattr(EventTable, "_events", lambda _: events)

    assert len(query("from events limit 5")) == 5
    assert len(list(events)) > 500_000


@pytest.mark.slow
@pytest.mark.usefixtures("appended")
@pytest.mark.parametrize("deletion", [("delete_stream",), ("truncate_stream", 2)], ids=str)
@pytest.mark.parametrize("options", ["", "--stream b", "--types Y", "--prefix b", "--stream a", "--prefix a"])
def test_a_deletion_after_the_cut_gets_a_warning_if_its_stream_is_selected(run, store, monkeypatch, deletion, options):
    after_the_cut(monkeypatch, lambda: getattr(store, deletion[0])("b", *deletion[1:]))

    code, _, errors = run("sql", COUNT, *options.split())

    assert (code, "repeat the query" in errors) == (0, not options.endswith("a"))


@pytest.mark.usefixtures("appended")
def test_earlier_deletions_and_later_erasures_get_no_warning(query, store, monkeypatch):
    store.delete_stream("a")
    after_the_cut(monkeypatch, lambda: store.erase("b", [1]))

    assert query(f"{COUNT} where erased") == [{"n": 1}]


@pytest.mark.slow
def test_tags_are_a_column_apart_from_metadata_and_select_events(query, store):
    events = [([], {"$tags": ["x"]}), (["x"], {}), (["y", "x"], {"by": 1})]
    store.append("a", [NewEvent("T", b"", metadata=metadata, tags=tags) for tags, metadata in events])

    def found(*options):
        return [(row["tags"], row["metadata"]) for row in query("from events order by version", *options)]

    assert [found(), found("--tag", "x"), found("--tag", "x", "--tag", "y")] == [events, events[1:], events[2:]]


def test_an_erasure_after_the_cut_gets_a_warning_if_tags_select_the_events(run, store, monkeypatch):
    store.append("a", NewEvent("T", b"", tags=["x"]))
    after_the_cut(monkeypatch, lambda: store.erase("a", [1]))

    _, output, errors = run("sql", "--json", COUNT, "--tag", "x")

    assert (output, "was erased" in errors) == ('{"n":0}\n', True)


def test_a_missing_extra_is_named(run, monkeypatch, tmp_path):
    monkeypatch.setattr(extras, "find_spec", lambda _: None)

    for words in (("sql", COUNT), ("export", "--parquet", tmp_path)):
        code, _, errors = run(*words)

        assert (code, errors.count("\n"), "'.[sql]'" in errors) == (1, 1, True)


@pytest.mark.parametrize("words", [[], ["--stream", "a"], ["--prefix", "a"], ["--after", "2020-01-01"]], ids=str)
def test_a_query_with_an_end_fails_where_an_export_does_and_before_its_first_row(run, store, words):
    store.append("a", [NewEvent("T", b"1")] * 3)
    until = next(store.read("a", reverse=True)).timestamp
    store.truncate_stream("a", 3)

    code, output, errors = run("sql", "from events", "--until", until, *words)
    allowed = run("sql", "--json", "select version from events", "--until", until, "--allow-incomplete", *words)

    assert (code, output, "--allow-incomplete" in errors) == (1, "", True)
    assert allowed[:2] == (0, '{"version":3}\n')


def test_a_query_with_an_end_passes_if_only_later_events_were_deleted(run, store):
    store.append("a", NewEvent("T", b"1"))
    reader = store.read_all()
    until = list(reader)[-1].timestamp
    store.append("b", NewEvent("T", b"1"))
    store.delete_stream("b")

    assert run("sql", "--json", "select stream from events", "--until", until)[:2] == (0, '{"stream":"a"}\n')
    assert run("sql", "--json", "from events", "--after", reader.checkpoint, "--until", until)[:2] == (0, "")


def test_a_machine_with_many_cores_gets_only_the_threads_that_the_memory_allows(query, monkeypatch):
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "32")  # DuckDB takes this for the number of cores.

    assert query("select current_setting('threads') as threads") == [{"threads": 4}]
