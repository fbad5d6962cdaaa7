"""The guard against formulas in CSV: an apostrophe before each text that a spreadsheet would run.

A spreadsheet may split the file at semicolons or tabs, as is usual where the decimal sign is a comma. Quotes then
protect nothing, so a cell can also begin after such a character within a value, or after a line end.
"""

import re

_EQUALS, _SIGNS = "=\uff1d", "+\\-@\uff0b\uff0d\uff20"  # Each comes with its full-width form.
_FORMULA = re.compile(rf"[\t\r\n]|\s*[{_EQUALS}{_SIGNS}]")
_NUMBER = re.compile(r" *[+-]?[.,]?\d[\d.,]*+([eE][+-]?\d+)? *", re.ASCII)
# A possible cell within a value, if it begins like a formula. The reader of the file may drop quotes at its start.
_INNER_CELLS = [
    re.compile(rf'(?<=[{separator}\r\n])(?:[^\S{separator}\r\n]|")*+([{_EQUALS}{_SIGNS}])([^{separator}\r\n]*)')
    for separator in ";\t"
]
_CALL_OR_LINK = re.compile(r"[\w\"]\s*+[(\uff08]|[|\[#]|!\s*+\S")
_WORD = re.compile(r"\b[^\W\d]{2,}+\b")


def without_formulas(value: str) -> str:
    """Return a value with which no cell is a formula. Numbers stay, and so do lines such as "- milk" within a text."""
    for pattern in _INNER_CELLS:
        value = pattern.sub(_guarded, value)
    return f"'{value}" if _FORMULA.match(value) and not _NUMBER.fullmatch(value) else value


def _guarded(found: re.Match[str]) -> str:
    cell, sign, rest = found[0], found[1], found[2]
    is_arithmetic = any(map(str.isdigit, rest)) and not _WORD.search(rest) and not _NUMBER.fullmatch(cell)
    return f"'{cell}" if sign in _EQUALS or is_arithmetic or _CALL_OR_LINK.search(rest) else cell
