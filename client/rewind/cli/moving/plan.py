"""The options that only an import from a table has."""

from collections.abc import Sequence
from dataclasses import dataclass

import click

PRESETS = ("eventsourcing", "emmett", "message-db", "marten", "axon", "rails")
FIELDS = ("stream", "type", "data", "data_base64", "id", "time", "metadata", "tags", "version", "position")


@dataclass(frozen=True, slots=True)
class Plan:
    """The options as they were given."""

    preset: str | None = None
    query: str | None = None
    column: Sequence[str] = ()
    first_version: int | None = None
    fill_gaps: bool = False
    omit_absent: bool = False
    follow: bool = False
    check: bool = False

    def columns(self) -> dict[str, str]:
        """Return the column that `--column` names for each field, or "" for none."""
        found: dict[str, str] = {}
        for given in self.column:
            field, equals, name = given.partition("=")
            if not equals or field not in FIELDS or field in found:
                raise click.UsageError(f"--column takes FIELD=NAME, once for each FIELD of: {', '.join(FIELDS)}")
            found[field] = name
        return found

    def field_columns(self) -> dict[str, str]:
        """Return the name, in lower case, of the column that each field is taken from if it exists."""
        return {field: name.lower() for field in FIELDS if (name := self.columns().get(field, field))}
