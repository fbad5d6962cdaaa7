"""All output of the command is escaped in one place, and JSON keeps its values."""

import json
import logging
import sys
from pathlib import Path

import click
import pytest
from rich.console import Group
from rich.text import Text

import rewind
from rewind.cli import program
from rewind.cli.output import result_console, result_table
from rewind_node.testing import MemoryCluster

ORDINARY = "Zoë שלום\u200f 👩‍🔬 [bold]x[/] [/y] :smile:"
HOSTILE = "a\x1b]0;t\x9b2J\u202eb"
ESCAPED = r"a\x1b]0;t\x9b2J\u202eb"
NAME = "invoice-\u202e7-diap"


@pytest.fixture
def run(capsys):
    """Return a function that runs the command against a cluster with one hostile event, and returns all output."""
    with MemoryCluster(partitions=1) as cluster:
        with rewind.connect(cluster.url) as store:
            data = json.dumps(HOSTILE, ensure_ascii=False).encode()
            event = rewind.NewEvent(NAME, data, metadata={HOSTILE: ORDINARY})
            store.append_many([(NAME, event, rewind.ANY)], marks={NAME: 1})
            with store.group("g", types=[NAME]) as group:
                next(group).park(HOSTILE)

        def run(*words, terminal):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(sys.stdout, "isatty", lambda: terminal)
                program.run(["--servers", cluster.url, *words])
            return "".join(capsys.readouterr())

        yield run


def test_commands_escape_names_and_reasons_and_json_keeps_them(run):
    commands = [("streams",), ("marks",), ("read", NAME), ("group", "parked", "g"), ("export",)]
    commands += [("append", NAME, "--type", "T", "--data", "1"), ("import", NAME), ("read", NAME, NAME)]

    for words in [*commands, *(("--json", *words) for words in commands[:4])]:
        output = run(*words, terminal=True)
        assert r"\u202e" in output, words
        assert not set(output) & set("\x1b\x9b\u202e"), words

    at_terminal, in_pipe = (run("export", terminal=terminal).splitlines() for terminal in (True, False))
    assert list(map(json.loads, at_terminal)) == list(map(json.loads, in_pipe))
    assert NAME in in_pipe[0]
    assert run("streams", terminal=False) == f"{NAME}\n"
    assert ORDINARY in run("read", NAME, terminal=True)


def table_of(text):
    table = result_table(plain=True)
    table.add_row(text, Text(text))
    return table


@pytest.mark.parametrize(
    "show",
    [
        click.echo,
        print,
        lambda text: click.echo(text, err=True),
        lambda text: logging.lastResort.handle(logging.makeLogRecord({"msg": text})),
        lambda text: result_console().print(text),
        lambda text: result_console().print(Group(Text(text, style="red"))),
        lambda text: result_console().print(table_of(text)),
    ],
)
def test_a_new_command_needs_to_do_nothing_for_its_escaping(show, monkeypatch, capsys):
    monkeypatch.setitem(program.cli.commands, "new", click.Command("new", callback=lambda: show(ORDINARY + HOSTILE)))

    program.run(["new"])

    output = "".join(capsys.readouterr())
    assert ORDINARY + ESCAPED in output
    assert not set(output) & set("\x1b\x9b\u202e")


def test_no_command_makes_a_console_whose_styles_would_be_escaped():
    sources = Path(rewind.__file__).parent.rglob("*.py")

    assert [path.name for path in sources if " Console(" in path.read_text("utf-8")] == []


@pytest.mark.parametrize(
    "words",
    [
        ["@"],
        ["--@"],
        ["--timeout", "@", "streams"],
        ["--context", "@", "streams"],
        ["--servers", "@", "streams"],
        ["import", "@"],
        ["streams", "@"],
        ["read", "s", "--@"],
        ["tail", "--after", "@"],
        ["append", "s", "--type", "T", "--metadata", "@"],
        ["append", "s", "--type", "T", "--id", "@"],
    ],
)
def test_an_error_about_a_long_argument_stays_short(words, capsys):
    code = program.run([word.replace("@", "x\ny" * 10_000) for word in words])

    error = capsys.readouterr().err
    assert code in (1, 2)
    assert len(error) < 2000
    assert error.count("\n") <= 5
