"""The site's build: it gathers the manual and all that it links to in `build/docs`, and runs Zensical there.

The pages link to source files by relative paths, so that they work in the repository. A site can only
link to its own files, so those are copied below `source/`. A broken link or anchor fails the build.
The `--help` of all commands is added to their page here.
"""

import posixpath
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from rewind.cli import cli
from rewind_node.cli import command_line

HERE = Path(__file__).resolve().parent
MANUAL = HERE.parent
ROOT = MANUAL.parent
BUILD = ROOT / "build" / "docs"
HELP_COLUMNS = 88
IMAGES = {".png", ".svg"}
# Code is matched too, so that a call such as `handlers[name](event)` is not taken for a link.
CODE_OR_LINK = re.compile(r"(`+).+?\1|(?<=\]\()(?P<path>[^):#\s]+)(?=[#)])", re.DOTALL)
BLOCK_NAME = re.compile(r"^ *<!-- block: \S+ -->\n", re.MULTILINE)  # These lines are for the tests.
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


def site_path(file: Path) -> str:
    """Return where a file of the repository lies among the site's pages."""
    if file.is_relative_to(MANUAL):
        return file.relative_to(MANUAL).as_posix()
    path = f"source/{file.relative_to(ROOT).as_posix()}"
    return path if file.suffix in {".md", *IMAGES} else f"{path}.md"


def as_page(file: Path) -> tuple[str, set[Path]]:
    """Return a file as a page of the site, and the files that it links to."""
    if file.suffix != ".md":
        text = "\n".join(sorted(each.name for each in file.iterdir())) if file.is_dir() else file.read_text("utf-8")
        return f"# `{file.relative_to(ROOT)}`\n\n````{file.suffix[1:]}\n{text.rstrip()}\n````\n", set()
    targets = set()

    def relink(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if not target.exists():
            sys.exit(f"{file.relative_to(ROOT)} links to {match['path']}, which does not exist")
        targets.add(target)
        return posixpath.relpath(site_path(target), posixpath.dirname(site_path(file)) or ".")

    return CODE_OR_LINK.sub(relink, BLOCK_NAME.sub("", file.read_text("utf-8"))), targets


def gather(pages: Path) -> None:
    """Write the manual, and every file that its links reach, into a folder."""
    found, written = set(MANUAL.rglob("*.md")), set[Path]()
    while left := found - written:
        file = min(left)
        written.add(file)
        copy = pages / site_path(file)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix in IMAGES:
            shutil.copy(file, copy)
            continue
        text, targets = as_page(file)
        found |= targets
        # Design pages and source files would crowd the guides out of the search results.
        header = "" if file.is_relative_to(MANUAL) and file.parent.name != "design" else NOT_SEARCHED
        copy.write_text(header + text, "utf-8")


def help_sections(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[str]:
    """Yield the `--help` of a command and of all commands below it, as Markdown."""
    context = click.Context(command, parent, name, **{**command.context_settings, "terminal_width": HELP_COLUMNS})
    yield f"\n## {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    if isinstance(command, click.Group):
        for child_name in command.list_commands(context):
            child = command.get_command(context, child_name)
            if child and not child.hidden:
                yield from help_sections(child, child_name, context)


def main() -> int:
    """Build the site from scratch, and return the exit code."""
    shutil.rmtree(BUILD, ignore_errors=True)
    shutil.copytree(HERE, BUILD)
    gather(BUILD / "pages")
    with (BUILD / "pages/reference/all-commands.md").open("a", encoding="utf-8") as page:
        page.writelines([*help_sections(cli, "rewind"), *help_sections(command_line, "rewind-node")])
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=BUILD)


if __name__ == "__main__":
    sys.exit(main())
