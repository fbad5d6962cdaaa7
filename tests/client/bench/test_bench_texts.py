"""The opening messages of `rewind bench`, and the escaping of names in its output."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from rich.console import Console

from rewind import cli
from rewind.bench import commands, report, workloads
from rewind.bench.figures import Findings, Spread
from rewind.errors import RewindError


@pytest.mark.parametrize(("options", "context"), [([], "bench"), (["--context", "shop"], "shop")])
def test_a_benchmark_first_warns_that_its_events_are_permanent(
    options: list[str], context: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def break_off(_: object) -> None:
        raise RewindError("no more is wanted")

    monkeypatch.setattr(workloads, "opened", lambda *_: nullcontext(SimpleNamespace(nodes=[])))
    monkeypatch.setattr(commands, "sample_machine_load", break_off)

    code = cli.run([*options, "bench", "append"])

    lines = capsys.readouterr().err.splitlines()
    assert code == 1
    assert lines[0] == f"events go into the context '{context}' and stay there until you delete it"


def test_a_node_s_name_is_no_markup_among_figures() -> None:
    console = Console(width=200)
    found = Findings("append", {}, "", [], [], {"processor time of [n1]\x9b": Spread(1, 1, 1)}, {}, [], {})

    with console.capture() as capture:
        report.show(found, console)

    assert r"processor time of [n1]\x9b" in capture.get()
