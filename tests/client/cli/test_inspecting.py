"""Looking into a cluster from the command line: the last events, a stuck group, and the help."""

import json
import signal
from uuid import uuid4

import click
import pytest
from waiting import until

import rewind
from rewind import NewEvent
from rewind.cli import program
from rewind_cluster.util.formatting import format_bytes
from rewind_node.cli import command_line

MEMORY_PARTITIONS = 3


@pytest.fixture
def store(memory):
    with rewind.connect(memory.url) as root:
        yield root.with_context(root.create_context(uuid4().hex).name)


@pytest.fixture
def run(memory, store, capsys):
    """Return a function that runs a command with `--context` after it, and returns its exit code, stdout and stderr."""
    context = ["--context", store.open_context().name]
    return lambda words: (program.run(["--servers", memory.url, *words.split(), *context]), *capsys.readouterr())


@pytest.mark.parametrize(
    ("words", "numbers"),
    [
        ("", range(2, 12)),
        ("--last 3", [9, 10, 11]),
        ("--last 99", range(12)),
        ("--last 0", []),
        ("--last 2 --tag t0", [8, 10]),
        ("--last 2 --types None", []),
        ("--after start --prefix s1", [1, 6, 11]),
    ],
)
def test_a_tail_that_does_not_follow_ends_with_the_newest_event(run, store, words, numbers):
    for number in range(12):
        store.append(f"s{number % 5}", NewEvent("T", b"%d" % number, tags=[f"t{number % 2}"]))

    code, output, _ = run(f"tail --json --no-follow {words}")

    assert (code, [json.loads(line)["data"] for line in output.splitlines()]) == (0, list(numbers))


def test_a_tail_misses_nothing_between_the_last_events_and_the_new_ones(run, store, monkeypatch):
    store.append("a", [NewEvent(name, b"") for name in "ABC"])
    printed = []

    def print_and_append(fields):
        printed.append(fields["type"])
        if len(printed) == 4:
            raise KeyboardInterrupt
        store.append("a", NewEvent(fields["type"] * 2, b""))

    monkeypatch.setattr("rewind.cli.events.print_json", print_and_append)

    assert (run("tail --json --last 2")[0], printed) == (130, ["B", "C", "BB", "CC"])


@pytest.mark.parametrize(("presses", "printed"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("words", ["--after start", "--after start --no-follow", "--last 3"])
def test_ctrl_c_before_a_line_is_printed_does_not_skip_its_event(run, store, monkeypatch, words, presses, printed):
    def interrupted(data):
        for _ in range(presses if data == b"1" else 0):
            signal.raise_signal(signal.SIGINT)
        return data.decode()

    store.append("a", [NewEvent("T", b"%d" % number) for number in range(3)])
    monkeypatch.setattr("rewind.cli.events.format_data", interrupted)

    code, output, errors = run(f"tail {words}")

    rest = store.read_all(after=errors.split("--after ")[1].split()[0])
    assert (code, output.count("\n")) == (130, printed)
    assert [event.version for event in rest] == [1, 2, 3][printed:]


@pytest.mark.parametrize(
    "words", ["tail -n 5", "tail --last 1 --after start", "tail --after now --no-follow", "--context other marks"]
)
def test_wrong_usage_is_refused_without_advice_on_streams(run, words):
    code, _, errors = run(words)

    assert (code, "stream's name" in errors) == (2, False)


def test_a_read_without_events_says_so_on_standard_error(run, store):
    store.append("order-1", NewEvent("T", b""))

    code, output, errors = run("read order1")

    assert (code, output, run("read order-1")[2]) == (0, "", "")
    assert "'order1' has no events" in errors


def test_a_group_shows_which_event_waits_and_for_how_long(run, store):
    store.append("order-1", [NewEvent(name, b"") for name in ("Placed", "Paid", "Sent")])
    with store.group("mailer") as group:
        next(group).ack()
        next(group).nack(retry_after=3000)
        until(lambda: "1 failed attempt, retry in " in run("group show mailer")[1], "the retry is shown")

    states = json.loads(run("group show mailer --json")[1])["states"]
    store.delete_stream("order-1", force=True)

    (oldest,) = filter(None, (each["oldest_unsettled"] for each in states))
    assert (oldest["stream"], oldest["version"], oldest["type"]) == ("order-1", 2, "Paid")
    assert "position 2, deleted or expired" in run("group show mailer")[1]


def test_a_group_shows_how_many_of_its_events_have_expired(run, store, monkeypatch):
    monkeypatch.setattr("rewind_node.core.retention.STEP_US", 50_000)
    store.append("order-1", NewEvent("Placed", b""))
    with store.group("mailer") as group:
        next(group).ack()
    for _ in range(5):
        store.append("order-1", NewEvent("Changed", b""))

    assert "expired" not in run("group show mailer")[1]
    store.set_retention(store.open_context().name, max_events=2)

    until(lambda: "3 of the 5 lagging events are beyond" in run("group show mailer")[1], "they are due")
    until(lambda: "and 3 of those have expired" in run("group show mailer")[1], "they have expired")
    states = json.loads(run("group show mailer --json")[1])["states"]
    assert max((each["beyond_retention"], each["expired"]) for each in states) == (3, 3)


@pytest.mark.slow  # The help of `bench` imports all benchmarks.
def test_no_summary_of_a_command_is_cut_off():
    groups = [
        command_line,
        program.cli,
        *(each for each in program.cli.commands.values() if isinstance(each, click.Group)),
    ]

    texts = [each.get_help(click.Context(each, terminal_width=78)).split("Options:")[1] for each in groups]

    assert [line for text in texts for line in text.splitlines() if line.endswith("...")] == []
    assert "Deleting events:\n  delete " in texts[1]


def test_small_sizes_are_not_rounded_up_to_a_megabyte():
    assert list(map(format_bytes, (193, 1000, 999_000, 999_001))) == ["193 B", "1 kB", "999 kB", "1 MB"]
