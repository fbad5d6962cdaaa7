"""The manual's blocks, for the tests that run them.

A page names a block in the line above it: `<!-- block: standby-switch -->`. Names are unique in the whole project, so
a block can move to another page without a change to its test. A block's `title="…"` is the name of its file.
"""

import re
import textwrap
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
TOP_FOLDERS = ("client", "cluster", "deploy", "docs", "node", "tests")  # the root also holds environments and builds
NAMED_BLOCK = re.compile(
    r'^ *<!-- block: (\S+) -->\n *```\w*(?: title="([^"\n]+)")?\n(.*?)^ *```', re.MULTILINE | re.DOTALL
)


class Block(NamedTuple):
    """A block's file name, which may be empty, and its text."""

    title: str
    text: str


@cache
def pages() -> list[Path]:
    """Return all Markdown files of the project."""
    found = [*ROOT.glob("*.md"), *(page for top in TOP_FOLDERS for page in (ROOT / top).rglob("*.md"))]
    return sorted(page for page in found if "node_modules" not in page.parts)


@cache
def _index() -> dict[str, Block]:
    index = {}
    for page in pages():
        for name, title, text in NAMED_BLOCK.findall(page.read_text("utf-8")):
            assert name not in index, f"two blocks have the name {name}"
            index[name] = Block(title, textwrap.dedent(text))
    return index


def block_names(prefix: str) -> list[str]:
    """Return the names that begin with a prefix, in the order of their pages."""
    found = [name for name in _index() if name.startswith(prefix)]
    assert found, f"no block's name begins with {prefix}"
    return found


def block(*names: str) -> str:
    """Return the text of a block, or of several in a row."""
    return "".join(_index()[name].text for name in names)


def block_files(*names: str) -> dict[str, str]:
    """Return the text of each file that these blocks have as their title."""
    files = {}
    for name in names:
        if title := _index()[name].title:
            files[title] = files.get(title, "") + block(name)
    return files


def console_steps(*names: str) -> list[tuple[str, str]]:
    """Return each command that follows a `$` in these blocks, with the output that is shown for it."""
    return [step for name in names for step in re.findall(r"^\$ (.+)\n((?:(?!\$ ).*\n)*)", block(name), re.MULTILINE)]


def is_shown(printed: str, shown: str) -> bool:
    """Return whether a whole output is as shown. `…` matches within a line, or any lines if it stands alone."""
    pattern = "".join(
        r"(?:.*\n)*" if line.strip() == "…" else ".*".join(map(re.escape, line.split("…")))
        for line in shown.splitlines(keepends=True)
    )
    return re.fullmatch(pattern, printed) is not None


def holds(text: str, line: str) -> bool:
    """Return whether a line of a page appears in a text, however that is wrapped. `…` matches any text."""
    pattern = r".*?".join(re.escape(" ".join(piece.split())) for piece in line.split("…"))
    pattern = re.sub(r"(\\ )+", r"\\s+", pattern)
    joined = re.sub(r"[ \t]+", " ", text)
    return re.search(pattern, joined) is not None or re.search(pattern, " ".join(joined.split())) is not None


def manual_text(pattern: str = "*.md") -> str:
    """Return the text of the manual's pages, for a test that compares a sentence or a table with the product."""
    return "\n".join(page.read_text("utf-8") for page in sorted((ROOT / "docs").rglob(pattern)))


def headings(pattern: str = "*.md") -> set[str]:
    """Return the headings of the manual's pages, each up to its first comma."""
    return set(re.findall(r"^#+ ([^,\n]+)", manual_text(pattern), re.MULTILINE))
