"""The dashboard as one page, put together from the files in `dashboard/`.

Its policy names its style and its script by their digests. So even a text that got into the page as markup would run
nothing, and load nothing from anywhere.
"""

import base64
import hashlib
from pathlib import Path
from string import Template
from typing import NamedTuple

FOLDER = Path(__file__).with_name("dashboard")
SCRIPTS = ("elements.js", "chart.js", "cluster.js", "data.js", "events.js", "start.js")
NOTHING_ALLOWED = "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"


class Page(NamedTuple):
    """A page and its `Content-Security-Policy`."""

    html: str
    policy: str


def dashboard(scheme: str) -> Page:
    """Return the dashboard. `scheme`: by which it links to those of the other nodes."""
    style, script = _read("style.css"), "\n".join(map(_read, SCRIPTS))
    return Page(
        Template(_read("page.html")).substitute(style=style, script=script, scheme=scheme),
        f"{NOTHING_ALLOWED}; connect-src 'self'; img-src data:; "
        f"style-src {_digest(style)}; script-src {_digest(script)}",
    )


def _read(name: str) -> str:
    return (FOLDER / name).read_text("utf-8")


def _digest(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
