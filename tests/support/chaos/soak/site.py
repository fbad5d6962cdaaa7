"""The site: the directory and the addresses that all processes of a soak share, and their journals."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

import rewind

CALL_S = 60.0
POLL_S = 0.02


class Journal(StrEnum):
    """A file to which several processes append lines of words."""

    COMMANDS = "commands"  # when each command ended, and how long it took
    CALLS = "calls"  # when some work ended, its name, and its number of Python calls
    ACKNOWLEDGED = "acknowledged"  # the kind and the reference of each event that a command has returned
    FORGOTTEN = "forgotten"  # the customers for whom `forget` has returned
    MAILS = "mails"  # the reference and the key of each effect
    ATTEMPTS = "attempts"  # the stream of each effect that has begun while the mail service was down
    REMOVED = "removed"  # each event that the bookkeeper is about to truncate or delete; see `history`
    CLOSINGS = "closings"  # the account and the draft of each round that the bookkeeper has finished
    EXPORTS = "exports"  # the kind of each export that has succeeded, and the partitions' positions before it
    FAILURES = "failures"  # when each failed job began and ended, its name, and the words of its error
    FOLLOWED = "followed"  # the stream and the version of each event that came through the gateway
    STOPPED = "stopped"  # the programs that have ended their load


class Flag(StrEnum):
    """A file with which the harness tells something to the programs."""

    MAIL_OUTAGE = "mail-outage"
    LAST_EXPORTS = "last-exports"  # The exporter should stop after one more round.
    END = "end"  # The load should stop.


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

    def connect_postgresql(self, **options: bool) -> Any:
        """Connect to the bank's database."""
        import psycopg  # noqa: PLC0415 - the quick tier imports this module, and lacks psycopg

        return psycopg.connect(self.postgresql, **options)

    @property
    def backup_arguments(self) -> list[str]:
        """The repository and its key, as commands take them."""
        return [str(self.directory / "backups"), "--backup-key", str(self.directory / "backup.key")]

    @property
    def is_ending(self) -> bool:
        """Whether the load should stop."""
        return self.flag(Flag.END).exists()

    def flag(self, flag: Flag) -> Path:
        """Return the file that exists while a flag is set."""
        return self.directory / f"{flag}.flag"

    def write(self, journal: Journal, *words: object) -> None:
        """Append a line in one system call, so that a kill leaves no half."""
        with (self.directory / f"{journal}.journal").open("a") as file:
            file.write(" ".join(map(str, words)) + "\n")

    def read(self, journal: Journal) -> Iterator[tuple[str, ...]]:
        """Yield the words of each complete line."""
        with (self.directory / f"{journal}.journal").open("a+") as file:
            file.seek(0)
            yield from (tuple(line.split()) for line in file if line.endswith("\n"))

    def follow(self, journal: Journal) -> Iterator[tuple[str, ...]]:
        """Yield the words of each line, and wait for further lines for ever."""
        with (self.directory / f"{journal}.journal").open("a+") as file:
            file.seek(0)
            line = ""
            while True:
                line += file.readline()
                if line.endswith("\n"):
                    yield tuple(line.split())
                    line = ""
                else:
                    time.sleep(POLL_S)
