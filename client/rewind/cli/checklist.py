"""`rewind checklist` and `rewind confirm`: the last command of a restore, a switch, a split and a recovery.

The checklist reads from the status whatever the cluster can show. The other steps count once they are confirmed.
"""

from collections.abc import Iterator
from datetime import datetime

import click

from rewind.cli.cluster_operator import ClusterOperator, Operation, Status
from rewind.cli.options import Options, pass_options, print_json
from rewind.cli.output import escape_text
from rewind.cli.status import EXIT_NOT_WELL, NOT_REPORTED, wait_until_well
from rewind.errors import DeadlineExceeded, Unavailable
from rewind_cluster.checklist import VERB
from rewind_cluster.control_records import Step
from rewind_cluster.names import shown
from rewind_cluster.util.formatting import parse_iso_time

_AFTER_A_LOSS = (Step.DELETIONS, Step.REACTORS, Step.READ_MODELS)
_IN_SERVICE = (Step.APPLICATIONS, Step.BACKUP, Step.STANDBYS)
PROCEDURES = {
    "restore": (Step.OLD_NODES, *_AFTER_A_LOSS, *_IN_SERVICE),
    "switch": (Step.OLD_NODES, *_IN_SERVICE),
    "split": (Step.OLD_NODES, *_IN_SERVICE),
    "recovery": (Step.OLD_BACKUP, *_AFTER_A_LOSS, *_IN_SERVICE),
}
TASKS = {
    Step.OLD_NODES: "check that the old nodes are stopped, and after a switch or a split that they have nothing newer",
    Step.OLD_BACKUP: "no seed was restored from a backup, so check that none has events which the recovery has lost",
    Step.DELETIONS: "repeat the erasures, deletions and revocations that were undone or lost",
    Step.REACTORS: "reset the groups of reactors, and never those of effects",
    Step.READ_MODELS: "rebuild the read models",
    Step.APPLICATIONS: "no group has a member, so start the applications, with credentials for this cluster",
    Step.BACKUP: "this cluster has no backup, so take one, unless you keep none",
    Step.STANDBYS: "start any standbys over, because they follow the old cluster and keep what this one erases",
}


@click.command(short_help="Check that no step of a restore or recovery is missing.")
@click.argument("procedure", type=click.Choice(list(PROCEDURES)))
@click.argument("cluster_id", metavar="ID")
@click.argument("time", required=False)
@pass_options
def checklist(options: Options, procedure: str, cluster_id: str, time: str | None) -> int:
    """Exit with 1 and name the missing steps, unless a restore, switch, split or recovery is complete.

    ID is that of the old cluster. TIME is the one to which the seeds were restored, and a recovery has none. Once no
    other step is missing, the command waits as `rewind status --wait` does.

    The cluster itself shows where it comes from, that it has a backup, and that a group has a member. Record any other
    step with `rewind confirm`.

    JSON keys: procedure, missing (step, text).
    """
    if (time is None) != (procedure == "recovery"):
        raise click.UsageError("give the TIME to which the seeds were restored, except after a recovery")
    try:
        until = None if time is None else parse_iso_time(time)
    except ValueError:
        raise click.UsageError(f"{shown(time)} is not an ISO time such as 2026-05-01T12:00:00Z") from None
    try:
        with ClusterOperator(options.target) as operator:
            status = operator.health()
            missing, is_well = list(_missing_steps(status, procedure, cluster_id, until)), not status["attention"]
            if not missing and not status["origin"]["is_unconfirmed"]:  # Waiting would not end that.
                status, is_well = wait_until_well(operator, options.timeout_s)
        missing += [] if is_well else [("status", line) for line in status["attention"] or [NOT_REPORTED]]
    except (DeadlineExceeded, Unavailable) as error:
        missing = [("nodes", f"start the nodes: {error}")]
    if options.as_json:
        print_json({"procedure": procedure, "missing": [{"step": step, "text": text} for step, text in missing]})
    else:
        lines = [f"missing: {step}: {text}" for step, text in missing] or [f"the {procedure} is complete"]
        click.echo("\n".join(map(escape_text, lines)))
    return EXIT_NOT_WELL if missing else 0


def _missing_steps(
    status: Status, procedure: str, cluster_id: str, until: datetime | None
) -> Iterator[tuple[str, str]]:
    """Yield the name and the task of each step that a status does not show as done."""
    origin, kind = status["origin"], "recovery" if procedure == "recovery" else "restore"
    if status["cluster_id"] is None:
        yield "nodes", "start all seeds, which have not bootstrapped a cluster yet"
        return
    if origin is None or (origin["kind"], origin["source_cluster"]) != (kind, cluster_id):
        actual = f"the {origin['kind']} of cluster {origin['source_cluster']}" if origin else "empty disks"
        yield kind, f"cluster {status['cluster_id']} began with {actual}, not with the {kind} of cluster {cluster_id}"
        return
    if until is not None and parse_iso_time(origin["time"]) != until:
        yield kind, f"the seeds were restored to {origin['time']}, not to this TIME"
    if procedure == "split" and origin["split"] == 1:
        yield kind, "the seeds were restored without --split"
    is_shown = {
        Step.OLD_BACKUP: origin["restored_until"] is not None,
        Step.REACTORS: not status["groups"] and not status["attention"],
        Step.APPLICATIONS: any(row["members"] for row in status["groups"]),
        Step.BACKUP: status["backup"] is not None,
    }
    for step in PROCEDURES[procedure]:
        if not is_shown.get(step) and step not in origin["confirmed"]:
            how = "If this does not apply" if step in (Step.APPLICATIONS, Step.BACKUP) else "Then"
            yield step.value, f"{TASKS[step]}. {how}, run: rewind confirm {step}"


@click.command(short_help="Record that steps of a restore or recovery are done.")
@click.argument("steps", nargs=-1, required=True, metavar="STEP…", type=click.Choice([step.value for step in Step]))
@pass_options
def confirm(options: Options, steps: tuple[str, ...]) -> None:
    """Record that you have done some steps after a restore or a recovery, or that they do not apply.

    STEP is old-nodes, old-backup, deletions, reactors, read-models, applications, backup or standbys.
    `rewind checklist` says what each asks for. This command does none of them.
    """
    with ClusterOperator(options.target) as operator:
        operator.operate(Operation(VERB, {"steps": ",".join(steps)}), dry_run=False)
    if options.as_json:
        print_json({"confirmed": list(steps)})
    else:
        click.echo(f"confirmed: {', '.join(steps)}")
