"""The site: the directory and the addresses that all processes of a soak share, and their journals."""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

import rewind

CALL_S = 60.0


class Journal(StrEnum):
    """A file to which several processes append lines of words."""

    COMMANDS = "commands"  # when each command ended, and how long it took
    CALLS = "calls"  # when some work ended, its name, and its number of Python calls
    ACKNOWLEDGED = "acknowledged"  # the kind and the reference of each event that a command has returned
    FORGOTTEN = "forgotten"  # the customers for whom `forget` has returned
    MAILS = "mails"  # the reference and the key of each effect
    FOLLOWED = "followed"  # the stream and the version of each event that came through the gateway
    STOPPED = "stopped"  # the writers that have ended their load


@dataclass(frozen=True)
class Site:
    """A soak's directory, the URL of its PostgreSQL server, and the address of its gateway."""

    directory: Path
    postgresql: str
    gateway: str

    def credentials(self, user: str) -> Path:
        """Return the path of a user's file."""
        return self.directory / f"{user}.rewind"

    def connect(self, **options: float) -> rewind.Store:
        """Connect as the bank."""
        return rewind.connect(credentials=self.credentials("bank"), **options)

    def connect_postgresql(self) -> Any:
        """Connect to the database of the read models."""
        import psycopg  # noqa: PLC0415 - the quick tier imports this module, and lacks psycopg

        return psycopg.connect(self.postgresql)

    @property
    def backup_arguments(self) -> list[str]:
        """The repository and its key, as commands take them."""
        return [str(self.directory / "backups"), "--backup-key", str(self.directory / "backup.key")]

    @property
    def is_ending(self) -> bool:
        """Whether the load should stop."""
        return (self.directory / "end").exists()

    def end(self) -> None:
        """Ask the writers and the recurring timer to stop."""
        (self.directory / "end").touch()

    def write(self, journal: Journal, *words: object) -> None:
        """Append a line in one system call, so that a kill leaves no half."""
        with (self.directory / f"{journal}.journal").open("a") as file:
            file.write(" ".join(map(str, words)) + "\n")

    def read(self, journal: Journal) -> Iterator[tuple[str, ...]]:
        """Yield the words of each complete line."""
        with (self.directory / f"{journal}.journal").open("a+") as file:
            file.seek(0)
            yield from (tuple(line.split()) for line in file if line.endswith("\n"))
