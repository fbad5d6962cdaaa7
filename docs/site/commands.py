"""Writes `docs/reference/all-commands.md` from the `--help` of all commands. Run it after changing one."""

from collections.abc import Iterator
from pathlib import Path

import click

from rewind.cli import cli
from rewind_node.cli import command_line

PAGE = Path(__file__).resolve().parents[1] / "reference" / "all-commands.md"
HEAD = """# All commands

<!-- Do not edit: `python docs/site/commands.py` writes this page. -->

This is the `--help` of each command. [The command line](command-line.md) explains what they have in common.
"""
HELP_COLUMNS = 88


def help_sections(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[str]:
    """Yield the `--help` of a command and of all commands below it, as Markdown."""
    context = click.Context(command, parent, name, **{**command.context_settings, "terminal_width": HELP_COLUMNS})
    yield f"## {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    if isinstance(command, click.Group):
        for child_name in command.list_commands(context):
            child = command.get_command(context, child_name)
            if child and not child.hidden:
                yield from help_sections(child, child_name, context)


def page_text() -> str:
    """Return what the page should hold."""
    return "\n".join([HEAD, *help_sections(cli, "rewind"), *help_sections(command_line, "rewind-node")])


if __name__ == "__main__":
    PAGE.write_text(page_text(), "utf-8")
