"""The examples in the manual's pages on HTTP, and the environment to run them in."""

import os
import re
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs/develop/http.md"


def examples(language: str, page: Path = GUIDE) -> list[str]:
    """Return the blocks of code in a language."""
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text("utf-8"), re.MULTILINE | re.DOTALL)


def environment(url: str) -> dict[str, str]:
    """Return the variables for a program that calls the gateway at `url`. No proxy may come between."""
    return {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")} | {"GATEWAY": url}
