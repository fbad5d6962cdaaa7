"""The blocks of the manual's pages: running their commands, and finding their output."""

import os
import re
import sys
import textwrap
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"


def block(page: str, language: str, title: str) -> str:
    """Return the block with this title."""
    text = (DOCS / page).read_text(encoding="utf-8")
    (found,) = re.findall(rf'^ *```{language} title="{title}"\n(.*?)^ *```', text, re.MULTILINE | re.DOTALL)
    return textwrap.dedent(found)


def shell_environment() -> dict[str, str]:
    """Return an environment in which a shell finds the programs under test."""
    return {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


def holds(text: str, line: str) -> bool:
    """Return whether a line of a page appears in a text, however that is wrapped. `…` matches any text."""
    pattern = r".*?".join(re.escape(" ".join(piece.split())) for piece in line.split("…"))
    pattern = re.sub(r"(\\ )+", r"\\s+", pattern)
    joined = re.sub(r"[ \t]+", " ", text)
    return re.search(pattern, joined) is not None or re.search(pattern, " ".join(joined.split())) is not None
