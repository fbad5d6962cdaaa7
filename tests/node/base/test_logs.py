import json

import pytest
import structlog

from rewind_node.base import logs


def test_json_is_one_object_per_line_with_what_was_bound(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("info", "json", node="n1")

    structlog.get_logger().info("took over", partition=3)

    out, err = capsys.readouterr()
    line = json.loads(err)
    assert out == ""
    assert line.pop("timestamp").endswith("Z")
    assert line == {"event": "took over", "level": "info", "node": "n1", "partition": 3}


def test_text_is_one_line_without_colours_for_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("info", "text", node="n1")

    structlog.get_logger().warning("took over", partition=3)

    reported = capsys.readouterr().err
    assert reported.count("\n") == 1
    assert "\x1b" not in reported
    assert all(word in reported for word in ("warning", "took over", "node=n1", "partition=3"))


COMMANDING = "x\x1b]0;t\x07\x9b2J\u202e"


def test_untrusted_text_cannot_control_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("info", "text")

    structlog.get_logger().warning(COMMANDING, peer=COMMANDING, reason="plain")

    reported = capsys.readouterr().err
    assert reported.count(repr(COMMANDING)) == 2
    assert reported.removesuffix("\n").isprintable()
    assert "reason=plain" in reported


def test_a_traceback_is_escaped_and_ordinary_text_is_not(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("info", "text")

    structlog.get_logger().error("failed", stream="👩‍🔬", exc_info=ValueError(COMMANDING))

    line, traceback = capsys.readouterr().err.splitlines()
    assert line.endswith("stream=👩‍🔬")
    assert traceback == f"ValueError: {repr(COMMANDING)[1:-1]}"


def test_json_says_what_was_said_in_characters_that_any_terminal_shows(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("info", "json")

    structlog.get_logger().warning("met", peer=COMMANDING)

    reported = capsys.readouterr().err
    assert json.loads(reported)["peer"] == COMMANDING
    assert reported.removesuffix("\n").isprintable()


def test_what_is_below_the_level_is_not_logged(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("warning", "text")

    structlog.get_logger().info("chatter")

    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("log_format", ["json", "text"])
def test_a_traceback_does_not_show_what_applications_store(log_format: str, capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("info", log_format)
    what_an_application_stores = str(6 * 7) * 3

    try:
        assert int(what_an_application_stores) // 0
    except ZeroDivisionError:
        structlog.get_logger().error("failed", exc_info=True)

    reported = capsys.readouterr().err
    assert "ZeroDivisionError" in reported
    assert "424242" not in reported
