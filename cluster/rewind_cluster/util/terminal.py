"""Escaping for terminals: the characters that a terminal would obey instead of showing them.

Names, reasons and labels come from users and from other nodes. `rewind` and `rewind-node` print them through these
functions. All other text stays as it is, in any writing system, with its joiners, direction marks and emoji.
"""

import re

ERROR_CHARACTERS_MAX = 800  # The longest message, with a path and two names in it, has about 600.

# Beside the C0 controls: DEL and C1, line and paragraph separators, bidirectional overrides and isolates, surrogates.
_BEYOND_C0 = r"\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff"
_UNSAFE_IN_LINE = re.compile(rf"[\x00-\x1f{_BEYOND_C0}]")
_UNSAFE_IN_LINES = re.compile(rf"[\x00-\x09\x0b-\x1f{_BEYOND_C0}]")
_UNSAFE_IN_JSON = re.compile(f"[{_BEYOND_C0}]")


def escape_text(text: str) -> str:
    """Return a text on one line, with Python's escapes for the characters that a terminal would obey."""
    return _UNSAFE_IN_LINE.sub(_python_escape, text)


def escape_lines(text: str) -> str:
    """Return a text escaped as by `escape_text`, but with its line feeds."""
    return _UNSAFE_IN_LINES.sub(_python_escape, text)


def escape_json(text: str) -> str:
    """Return JSON text that has the same value and is safe for a terminal. JSON has escaped the C0 controls already."""
    return _UNSAFE_IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def escape_error(message: str) -> str:
    """Return an error message as one line of bounded length. The middle is cut, because the advice is at the end."""
    half = ERROR_CHARACTERS_MAX // 2
    line = escape_text(message.replace("\n", " "))
    return line if len(line) <= ERROR_CHARACTERS_MAX else f"{line[:half]} ... {line[-half:]}"


def _python_escape(found: re.Match[str]) -> str:
    return found[0].encode("unicode_escape").decode()
