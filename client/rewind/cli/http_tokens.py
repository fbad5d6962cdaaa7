"""`rewind token`: what lets browsers and Prometheus in. A token is drawn here; the cluster gets its digest only."""

import secrets

import click

from rewind.cli.administering import ask, change, rows_of, show, tell
from rewind.cli.options import Options, pass_options
from rewind_cluster.access.users import token_digest

PREFIX = "rewind_"  # by which scanners of secrets find one that has got astray
TOKEN_BYTES = 32


@click.group()
def token() -> None:
    """Say who may see the dashboard and the metrics."""


@token.command()
@click.argument("name")
@click.option("--read", "contexts", multiple=True, metavar="CONTEXT", help="Show its events, too; may end in *.")
@pass_options
def add(options: Options, name: str, contexts: tuple[str, ...]) -> None:
    """Print a new token. It cannot be shown again."""
    text = PREFIX + secrets.token_urlsafe(TOKEN_BYTES)
    plan = ask(options, "token add", name=name, digest=token_digest(text).hex(), contexts=",".join(contexts))
    tell(options, plan, text, operation="token add", name=name, token=text)


@token.command()
@click.argument("name")
@pass_options
def remove(options: Options, name: str) -> None:
    """End a token."""
    change(options, "token remove", f"the token {name} is removed", name=name)


@token.command("list")
@pass_options
def list_tokens(options: Options) -> None:
    """Show the tokens' names, and whose events each may read."""
    rows = rows_of(options, "token list")
    show(options, rows, ("TOKEN", "READS"), lambda row: [(row["token"], ", ".join(row["read"]) or "no events")])
