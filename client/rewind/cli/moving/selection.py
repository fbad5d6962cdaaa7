"""The query of an import, with its columns mapped to the fields of an event. No column is left out."""

from dataclasses import dataclass, replace

from rewind.cli.moving.plan import FIELDS, Plan
from rewind.cli.moving.presets.presets import Preset, choose_preset
from rewind.cli.moving.sources.source import Source, quoted
from rewind.errors import InvalidArgument
from rewind_cluster.names import shown

STREAM, TYPE, VERSION, POSITION = map(FIELDS.index, ("stream", "type", "version", "position"))


@dataclass(frozen=True, slots=True)
class Selection:
    """A query whose columns are all `FIELDS` in their order, then the `others`, and last `row_hash`.

    `fields` has the source's name for each field that has a column. The remaining fields are null.
    """

    query: str
    fields: dict[str, str]
    others: list[str]
    preset: Preset
    omits_absent: bool


def select(source: Source, plan: Plan, context: str) -> Selection:
    """Return the selection that the options describe, or raise `InvalidArgument`."""
    with source.snapshot():
        preset = choose_preset(source, plan, context)
        query = (plan.query or "select * from source").rstrip("; \t\r\n") + "\n"  # It may end with a comment.
        if preset.query:  # PostgreSQL uses no index through a `with` that reads large objects.
            query = f"with source as ({preset.query}) select * from ({query}) q" if plan.query else preset.query
        columns = source.columns(query)
    fields = _map_fields([name for name, _ in columns], plan)
    _check_fields(fields, source, plan, preset)
    if preset.binary_rows and "data_base64" not in fields:
        error = "position {}: its data is binary, and would be lost: select the column data_base64 too"
        preset = replace(preset, refusals=(*preset.refusals, (preset.binary_rows, error)))
    kinds, others = dict(columns), [name for name, _ in columns if name not in fields.values()]
    selected = {field: quoted(fields[field]) if field in fields else "cast(null as bigint)" for field in FIELDS}
    for field, name in fields.items():
        if field in ("stream", "type"):
            selected[field] = source.as_text(quoted(name), kinds[name])
        elif field in ("version", "position"):
            selected[field] = source.as_integer(quoted(name), kinds[name])
    if plan.first_version == 0:
        selected["version"] += " + 1"
    selected |= {f"other_{number}": quoted(name) for number, name in enumerate(others)}
    selected["row_hash"] = source.row_hash([quoted(name) for name in kinds])
    listed = ", ".join(f"{expression} as {quoted(name)}" for name, expression in selected.items())
    return Selection(f"select {listed} from ({query}) given", fields, others, preset, plan.omit_absent)


def _map_fields(names: list[str], plan: Plan) -> dict[str, str]:
    """Return each field's column: the one that `--column` gives, or else that of its name, in any letter case."""
    spellings = {name.lower(): name for name in names}
    available = f"the columns are {', '.join(map(shown, names))}"
    if len(spellings) < len(names):
        raise InvalidArgument(f"two columns have one name: rename one in --query; {available}")
    given, fields = plan.columns(), {}
    for field, name in given.items():
        if name.lower() in spellings:
            fields[field] = spellings[name.lower()]
        elif name:
            raise InvalidArgument(f"--column {field}={name}: there is no such column; {available}")
    unused = {key: name for key, name in spellings.items() if name not in fields.values()}
    fields |= {field: unused[field] for field in FIELDS if field in unused and field not in given}
    if missing := [f"--column {field}=NAME" for field in ("stream", "type") if field not in fields]:
        raise InvalidArgument(f"an event needs a stream and a type: give {' and '.join(missing)}; {available}")
    return fields


def _check_fields(fields: dict[str, str], source: Source, plan: Plan, preset: Preset) -> None:
    missing = [f"--column {field}=NAME" for field in ("version", "position") if field not in fields]
    if len(missing) > 1 and not source.has_row_order:
        raise InvalidArgument(f"the rows of a database or a directory have no order: give {' or '.join(missing)}")
    if missing and (plan.follow or preset.keeps_positions):
        option = "--follow" if plan.follow else f"--from {plan.preset}"
        raise InvalidArgument(f"{option} needs a version and a position: give {' and '.join(missing)}")
    if "version" not in fields and (plan.fill_gaps or plan.first_version is not None):
        raise InvalidArgument("--first-version and --fill-gaps need versions: give --column version=NAME")
