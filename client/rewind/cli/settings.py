"""`rewind settings`: show the cluster-wide settings, and change them at run time."""

import click

from rewind.cli.cluster_operator import Operation
from rewind.cli.operations import operate
from rewind.cli.options import Options, pass_options, print_json
from rewind.cli.output import result_console, text_table

HELP = """Show the cluster's settings or one value, or change one.

\b
replicas       of each partition: 1, 3, 5 or 7
replace-after  how long a node can be unresponsive before others take
               over its replicas: 30m, 2h, never
spread         failure domains: labels in which replicas should differ,
               outermost first: zone,rack,host
copy-share     share of a node's time for copying and deleting replicas
               while it has work for clients: 1% to 100%
hold-level     yes: keep the feature level after an upgrade,
               so that a rollback stays possible
key-age        users' keys that are older need attention: 90d, never
clock-lead     event timestamps that are further ahead of a node's
               clock need attention: 65s, 100d, never
backup-max-age an older backup, or none, needs attention: 1h, never
defrag-every   a node rewrites its database to remove deleted data
               at most this often: 7d, never
balance        no: cancel the rebalancing in progress
"""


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
    with options.cluster() as store:
        values = store.status().get("settings", {})
    if name is not None and name not in values:
        raise click.UsageError(f"there is no setting {name!r}; the settings are {', '.join(values)}")
    if options.as_json:
        print_json(values if name is None else {name: values[name]})
    elif name is None:
        result_console().print(text_table(("SETTING", "VALUE"), values.items()))
    else:
        click.echo(values[name])
