"""The manual's examples of SQL give the answers that it shows."""

import json
import re
import shlex
import subprocess
import sys
from datetime import timedelta

import polars as pl
from app_examples.domain import CODEC, Added, add, commands_on, ring
from manual import block, block_names

from rewind import NewEvent
from rewind.app import Reactor, Timer, Timers, metadata, settle
from rewind.arrow import EventTable
from rewind.cli.sql.command import sql

FURTHER_QUESTIONS = [
    """\
$ rewind sql --stream order-0007 --json "select version, type, data from events order by version desc limit 2"
{"version":7,"type":"OrderDelivered","data":{"signed_by":"Frances"}}
{"version":6,"type":"OrderShipped","data":{"parcel":"RW426389489"}}
""",
    """\
$ rewind sql --types OrderCancelled "select left(metadata->>'time', 7) as month, data->>'reason' as reason,
  count(*) as orders from events group by all order by month"
month    reason           orders
2026-01  changed my mind      93
2026-02  changed my mind       3
""",
    """\
$ rewind sql --prefix order- "with steps as (select stream, type, (metadata->>'time')::timestamptz as time
  from events) select round(median(epoch(shipped.time - paid.time)) / 3600)::int as median_hours
  from steps paid join steps shipped using (stream) where paid.type = 'OrderPaid' and shipped.type = 'OrderShipped'"
median_hours
          68
""",
    """\
$ rewind sql --prefix account- --csv "select stream, arg_max((data->>'balance')::int, version) as cents
  from events group by stream order by cents desc limit 2"
"stream","cents"
"account-0593","846753"
"account-0298","823749"
""",
]


def test_the_examples_give_the_answers_that_the_page_shows(fresh_memory, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def output_of(command):
        program, *words = shlex.split(command)
        if program == "rewind-node":
            return subprocess.check_output([sys.executable, "-m", "rewind_node", *words], text=True)
        code, output, errors = run(*words)
        assert code == 0, errors
        return output

    for command in block("sql-load", "sql-export").splitlines():
        output_of(command)

    for text in [*map(block, ["sql-books", "sql-copy"]), *FURTHER_QUESTIONS]:
        command, answer = re.fullmatch(r'\$ (.*?".*?")\n(.*)', text, re.DOTALL).groups()
        assert [line.rstrip() for line in output_of(command).splitlines()] == answer.splitlines()
    exec(block("sql-frames").replace("127.0.0.1:7070", fresh_memory.url), {})  # noqa: S102 - the manual's example
    assert len(block_names("sql-")) == 6


def test_the_query_for_a_request_shows_what_its_timer_and_a_reactor_have_written(store, run):
    commands = commands_on(store)
    with metadata(correlation_id="request-5"):
        commands.start("order", [Added(1), Timer.after("t", timedelta(0))])
    commands.start("other", [Added(2)])
    reactor = Reactor(commands, "r", CODEC, lambda *_: {"bill": add(3)}, prefix="order", after=None)
    settle(reactor, Timers(commands, {"t": ring}, prefix="order"))

    _, output, _ = run(*shlex.split(block("sql-caused"))[1:], "--json")

    found = [tuple(json.loads(line).values()) for line in output.splitlines() if "$timers" not in line]
    assert found == [
        ("order", 2, "Added", None),
        ("bill", 1, "Added", "order:2"),
        ("order", 4, "Rang", "order:1"),
        ("bill", 2, "Added", "order:4"),
    ]


def test_the_expressions_in_the_text_work(store, run, query, tmp_path):
    store.append("a", [NewEvent("T", b'{"owner":"Ada","amount":12345678901234567.89}'), NewEvent("T", b"NaN")])
    run("export", "--parquet", tmp_path)
    text = sql.help + EventTable.__doc__
    copy = f"{tmp_path}/*/*.parquet"
    exact, where, owners = (re.search(f"`({start}.*?)`", text)[1] for start in ("json_transform", "where ", r"frame\["))

    assert query(f"from '{copy}' select {exact}::varchar as a order by version")[0]["a"][:20] == "12345678901234567.89"
    assert query(f"from '{copy}' select version {where}") == [{"version": 2}]
    assert eval(owners, {"polars": pl, "frame": pl.read_parquet(copy)})[0] == "Ada"  # noqa: S307
