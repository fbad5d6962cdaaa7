"""Advice: the end of an error's message, which says what to do in the terms of the caller's interface."""

from typing import Literal, NamedTuple

NOTHING_SENT = "nothing was sent"
RUN_AGAIN = "run the command again"


class Advice(NamedTuple):
    """The same advice for the library, the `rewind` command and the gateway. The last two default to the first."""

    python: str
    cli: str = ""
    http: str = ""


A_TIME = Advice("a datetime", cli="a time like 2025-03-01T12:00 (UTC)", http="a time like 2025-03-01T12:00:00Z")


def advised[E: Exception](error: E, advice: Advice) -> E:
    """Return an error with advice after its message, in place of any earlier advice."""
    problem = vars(error).get("_problem", error.args[0])
    vars(error).update(_problem=problem, _advice=advice)
    error.args = (f"{problem} {advice.python}".lstrip(), *error.args[1:])
    return error


def message_for(interface: Literal["cli", "http"], error: Exception) -> str:
    """Return an error's message, with the advice for an interface."""
    advice = getattr(vars(error).get("_advice"), interface, "")
    return f"{problem_in(error)} {advice}".lstrip() if advice else str(error)


def problem_in(error: Exception) -> str | None:
    """Return the part of an error's message before its `Advice`, or None if it has none."""
    return vars(error).get("_problem")
