"""The log writer never blocks, and counts every dropped line."""

import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from rewind_cluster.util.log_writer import WAITING_BYTES_MAX, LogWriter, stream_to
from rewind_node.base import logs

WAIT_MAX_S = 30.0
LINE = b"x" * 99 + b"\n"


class Pipe:
    """A pipe; `writing` may be made to lead elsewhere."""

    def __init__(self) -> None:
        self.reading, self.writing = os.pipe()

    def lead_to(self, path: str) -> None:
        """Let what is written go to a file from now on."""
        other = os.open(path, os.O_WRONLY)
        os.dup2(other, self.writing)
        os.close(other)

    def fill(self) -> None:
        """Leave no room for another byte."""
        os.set_blocking(self.writing, False)
        for size in (len(LINE), 1):
            with suppress(BlockingIOError):
                while True:
                    os.write(self.writing, LINE[:size])
        os.set_blocking(self.writing, True)

    def read_lines(self, count: int) -> list[bytes]:
        """Return so many lines, which may be yet to come."""
        with os.fdopen(os.dup(self.reading), "rb") as file:
            return [file.readline() for _ in range(count)]


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    made = Pipe()
    yield made
    for descriptor in (made.reading, made.writing):
        with suppress(OSError):
            os.close(descriptor)


def test_what_a_full_disk_does_not_take_is_counted_before_the_next_line(pipe: Pipe) -> None:
    writer = LogWriter(pipe.writing)
    kept = os.dup(pipe.writing)
    pipe.lead_to("/dev/full")

    for _ in range(3):
        writer.write(LINE)
    assert writer.finish(WAIT_MAX_S)
    os.dup2(kept, pipe.writing)
    os.close(kept)
    writer.write(b"space again\n")

    assert pipe.read_lines(2) == [
        b"3 log lines dropped: standard error was blocked or not writable\n",
        b"space again\n",
    ]
    assert writer.lost == 3


@pytest.mark.slow
def test_a_reader_that_stops_costs_lines_and_no_time_and_learns_how_many(pipe: Pipe) -> None:
    writer = LogWriter(pipe.writing)
    count = 3 * WAITING_BYTES_MAX // len(LINE)

    for _ in range(count):
        writer.write(LINE)
    assert not writer.finish(0), "nobody has read yet, and nobody has waited"
    threading.Thread(target=lambda: writer.finish(WAIT_MAX_S) and writer.write(b"read again\n")).start()
    with os.fdopen(os.dup(pipe.reading), "rb") as reader:
        heard = [reader.readline()]
        while heard[-1] != b"read again\n":
            heard.append(reader.readline())

    missing = [int(number) for line in heard for number in re.findall(rb"(\d+) log lines dropped", line)]
    assert 0 < sum(missing) == writer.lost
    assert heard.count(LINE) + sum(missing) == count


@pytest.mark.parametrize("end", ["reading", "writing"])
def test_a_closed_pipe_is_no_error_to_the_writer(pipe: Pipe, end: str) -> None:
    writer = LogWriter(pipe.writing)
    os.close(getattr(pipe, end))

    writer.write(LINE)

    assert writer.finish(WAIT_MAX_S)
    assert writer.lost == 1


def test_a_pipe_that_its_reader_has_made_non_blocking_loses_nothing(pipe: Pipe) -> None:
    os.set_blocking(pipe.writing, False)
    writer = LogWriter(pipe.writing)
    count = WAITING_BYTES_MAX // len(LINE)

    for _ in range(count):
        writer.write(LINE)

    assert pipe.read_lines(count) == [LINE] * count
    assert writer.lost == 0


def test_missing_lines_are_reported_in_the_format_of_the_log(pipe: Pipe, monkeypatch: pytest.MonkeyPatch) -> None:
    with stream_to(None, pipe.writing) as stream:
        monkeypatch.setattr(sys, "stderr", stream)
        logs.configure("info", "json", node="n1")
        assert isinstance(stream.buffer, LogWriter)
        reported = json.loads(stream.buffer.notice(7))

    assert (reported["level"], reported["node"], reported["lines"]) == ("warning", "n1", 7)
    assert "dropped" in reported["event"]


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["ended", "stopped"])
def test_a_program_ends_with_its_code_though_nobody_reads_why(pipe: Pipe, reader: str) -> None:
    if reader == "ended":
        os.close(pipe.reading)
    else:
        pipe.fill()

    ended = subprocess.run(
        [sys.executable, "-m", "rewind_node", "run", "--colour"], check=False, stderr=pipe.writing, timeout=WAIT_MAX_S
    )

    assert ended.returncode == 2


def test_a_program_without_standard_files_gives_their_numbers_to_no_other_file(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        "import sys\nfrom rewind_node.base.log_writer import standard_error_taken_over\n"
        f"with standard_error_taken_over(), open({str(tmp_path / 'data')!r}, 'w') as data:\n"
        "    print('to nobody')\n    print('to nobody', file=sys.stderr)\n    data.write(str(data.fileno()))\n"
    )

    subprocess.run(["/bin/sh", "-c", f"exec {sys.executable} {program} <&- >&- 2>&-"], check=True, timeout=WAIT_MAX_S)

    assert re.fullmatch(r"[3-9]|\d\d", (tmp_path / "data").read_text())
