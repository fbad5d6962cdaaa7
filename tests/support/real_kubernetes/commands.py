"""The commands that the manual and the manifests give an operator."""

import re
import textwrap
import tomllib
from pathlib import Path

from real_nodes.releases import RELEASES

ROOT = Path(__file__).parents[3]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
OLD_VERSION, OLD_RELEASE = list(RELEASES.items())[-1]


def command_lines(text: str) -> list[str]:
    """Return a script's commands, each joined into one line."""
    return re.sub(r"&&\n *", "&& ", re.sub(r"\\\n *", "", textwrap.dedent(text))).splitlines()


def header(manifest: Path) -> list[list[str]]:
    """Return the commands at the top of a manifest, paragraph by paragraph."""
    paragraphs = re.findall(r"(?:^# {5}.*\n)+", manifest.read_text("utf-8"), re.MULTILINE)
    return [command_lines(re.sub("^#", "", text, flags=re.MULTILINE)) for text in paragraphs]
