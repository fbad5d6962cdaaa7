"""Text output of the command: users' texts are shown literally, whatever they hold."""

import msgpack
import pytest

from rewind.cli import run
from rewind.cli.output import escape_text, format_data, format_metadata
from rewind.events import Event


@pytest.mark.parametrize(
    ("text", "seen"),
    [
        ("Zoë 👩‍🔬 \u3000 [bold]x[/]", "Zoë 👩‍🔬 \u3000 [bold]x[/]"),
        ("550 unknown\r\n\x1b[2J", r"550 unknown\r\n\x1b[2J"),
        ("a\x9b31mb\x7f", r"a\x9b31mb\x7f"),
        ("a\u2028b\u202etxt.exe", r"a\u2028b\u202etxt.exe"),
    ],
)
def test_a_text_is_shown_on_one_line_with_control_characters_escaped(text: str, seen: str) -> None:
    assert escape_text(text) == seen


def test_control_characters_in_metadata_are_escaped() -> None:
    event = Event("s", 1, "T", b"", 1, 1, 1, bytes(16), msgpack.packb({"agent": "\x9b2Jcurl\x1b[0m"}))

    assert format_metadata(event) == r'  {"agent": "\x9b2Jcurl\u001b[0m"}'


@pytest.mark.parametrize(
    ("data", "seen"),
    [
        (b'{"a": 1}', '{"a": 1}'),
        (b'{\n  "a": [\n    1\n  ]\n}\n', '{"a":[1]}'),
        (b'"\x7f\xc2\x9b"', r'"\x7f\x9b"'),
        (b"two\nlines", r"'two\nlines'"),
        ("می\u200cروم 👩‍🔬\u3000".encode(), "می\u200cروم 👩‍🔬\u3000"),
        (b"\xff\x00", "<2 bytes>"),
    ],
)
def test_data_is_shown_on_one_line(data: bytes, seen: str) -> None:
    assert format_data(data) == seen


@pytest.mark.parametrize("name", ["-1001234567890", "-V1StGXR8", "--2024"])
def test_a_stream_name_that_begins_with_a_dash_gets_a_hint(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    code = run(["read", name])

    assert code == 2
    assert f"put -- before it, behind all options: … -- {name}" in capsys.readouterr().err


def test_credentials_after_the_command_get_a_hint(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["status", "--credentials", "cluster.key"]) == 2
    assert "before the command: rewind --credentials" in capsys.readouterr().err


def test_a_mistyped_option_is_no_stream(capsys: pytest.CaptureFixture[str]) -> None:
    run(["read", "s", "--limt", "5"])

    assert "-- --limt" not in capsys.readouterr().err
