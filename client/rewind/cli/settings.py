"""`rewind settings`: show the cluster-wide settings, and change them at run time."""

import click

from rewind.cli.cluster_operator import ClusterOperator, Operation
from rewind.cli.operations import listed_status, operate
from rewind.cli.options import Options, pass_options, print_json
from rewind.cli.output import result_console, text_table
from rewind_cluster.settings import SETTINGS

_NAME_WIDTH = 1 + max(map(len, SETTINGS))
HELP = "Show the cluster's settings or one value, or change one.\n\n\b\n" + "\n".join(
    name.ljust(_NAME_WIDTH) + setting.help.replace("\n", "\n" + " " * _NAME_WIDTH) for name, setting in SETTINGS.items()
)


@click.command(help=HELP)
@click.argument("name", required=False)
@click.argument("value", required=False)
@click.option("--dry-run", is_flag=True, help="Print the plan and change nothing.")
@pass_options
def settings(options: Options, name: str | None, value: str | None, *, dry_run: bool) -> int:
    """Show the settings or one value, or change one."""
    if name is None or value is None:
        _show(options, name)
        return 0
    request = Operation("set", {"name": name, "value": value})
    return operate(options, request, lambda _: True, dry_run=dry_run, wait_s=None)


def _show(options: Options, name: str | None) -> None:
    with ClusterOperator(options.target) as operator:
        values = listed_status(operator)["settings"]
    if name is not None and name not in values:
        raise click.UsageError(f"there is no setting {name!r}; the settings are {', '.join(values)}")
    if options.as_json:
        print_json(values if name is None else {name: values[name]})
    elif name is None:
        result_console().print(text_table(("SETTING", "VALUE"), values.items()))
    else:
        click.echo(values[name])
