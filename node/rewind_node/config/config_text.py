"""Lenient parsing of configuration text: TOML files, environment variables and paths.

Editors add byte order marks, `docker --env-file` keeps the quotes around a value, and a shell does not expand `~` after
`=`. Unambiguous input is accepted. Anything else raises `ValueError`, whose text reads well after the name of the file
or option, and says what to change.
"""

import os
import re
import tomllib
from pathlib import Path
from typing import Any

FILE_BYTES_MAX = 1 << 20  # a thousand times the size of a file with all options and their comments
LINE_SHOWN_CHARS = 60
# The byte order marks of UTF-16, which Windows calls "Unicode", and of UTF-32.
WIDE_ENCODINGS = (b"\xff\xfe", b"\xfe\xff")
TYPOGRAPHIC_QUOTES = "“”„‟‘’‚‛«»′″"  # noqa: RUF001 - what word processors and web pages make of quotes
ODD_SPACE = re.compile(r"[^\S \t\r\n]|[\u200b-\u200d\u2060\ufeff]")  # Unicode spaces and zero-width characters
BARE_VALUE = re.compile(r"\s*[\w.-]+\s*=\s*(?P<value>[A-Za-z/~][^\s#]*)")
ERROR_LOCATION = re.compile(r"(?P<why>.*) \(at line (?P<line>\d+), column \d+\)\Z", re.DOTALL)
KEY_TEXT = re.compile(r"secrets\s*=\s*\[|PRIVATE KEY-----")
COMMENT = re.compile(r"\s#(\s|\Z)")


def read_toml(path: Path) -> dict[str, Any]:
    """Parse a TOML file. Raises `ValueError` if it is invalid, and `OSError` if it cannot be read."""
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(
            f"it is larger than {FILE_BYTES_MAX >> 20} MiB, so it is not a configuration file; check the path"
        )
    try:
        return _parsed(data)
    except ValueError as error:
        raise ValueError(f"it is not TOML: {error}") from None


def _parsed(data: bytes) -> dict[str, Any]:
    if data.startswith(WIDE_ENCODINGS) or b"\0" in data:
        raise ValueError("it is saved as UTF-16, which Windows calls Unicode; save it as UTF-8")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8; save the file as UTF-8") from None
    lines = text.replace("\r\n", "\n").replace("\r", "\n").split("\n")
    try:
        return tomllib.loads("\n".join(lines))
    except RecursionError:
        raise ValueError("its arrays are too deep to read") from None
    except ValueError as error:
        raise ValueError(_explained(str(error), lines)) from None


def _explained(message: str, lines: list[str]) -> str:
    """Return the parser's error message with the offending line, and a hint at the likely mistake."""
    location = ERROR_LOCATION.match(message)
    if location is None:
        return message
    number = int(location["line"])
    line = lines[number - 1]
    shown = line if len(line) <= LINE_SHOWN_CHARS else line[:LINE_SHOWN_CHARS] + "…"
    hint = _hint(line)
    return f"line {number}, {shown!r}: {location['why']}" + (f"; {hint}" if hint else "")


def _hint(line: str) -> str:
    if any(quote in line for quote in TYPOGRAPHIC_QUOTES):
        return 'its quotes are typographic; type plain ones, "'
    if odd := ODD_SPACE.search(line):
        return f"it holds U+{ord(odd[0]):04X}, which only looks like a space or like nothing; retype it"
    if line.startswith("```"):
        return "that is not part of the file, but of the text that it was copied from"
    if (bare := BARE_VALUE.match(line)) and bare["value"].lower() in ("true", "false"):
        return f"write {bare['value'].lower()}"
    return 'a text needs quotes, "…"' if bare else ""


def bare(text: str) -> str:
    """Return a variable's value without the quotes and whitespace that environment files leave around it."""
    text = text.strip()
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def path_of(text: str) -> Path:
    """Return the path with `~` expanded, or raise `ValueError`. A path that exists as written is used unchanged."""
    if not text or "\0" in text:
        raise ValueError(f"{text!r} is not a path")
    if os.path.lexists(text):
        return Path(text)
    if KEY_TEXT.search(text):
        raise ValueError("that is the text of a key; put it into a file, and give the file's path")
    if text.startswith("$"):
        raise ValueError(f"{text!r} begins with a variable, which nothing replaces here; write the path out")
    if COMMENT.search(text):
        raise ValueError(f"{text!r} has a comment after it, which belongs on a line of its own")
    try:
        return Path(text).expanduser()
    except RuntimeError:
        raise ValueError(f"{text!r} is in the home of somebody who has none here; write the path out") from None
