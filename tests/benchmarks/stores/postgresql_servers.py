"""PostgreSQL: a primary, two standbys, and commits that wait for the primary and any one of them."""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from rewind.bench.fleet import BenchError
from stores.server_processes import HOST, POLL_S, START_TIMEOUT_S, free_ports, output_of, program, run, succeeds
from stores.system import Facts, Servers

BINARIES = "/usr/lib/postgresql/15/bin"  # Debian keeps the servers of all its versions apart
OWNER = "postgres"  # PostgreSQL refuses to run as root
USER = "bench"
CONNECTIONS = 32  # Each client process has this many, and each carries one append at a time.
STANDBYS = ("s1", "s2")
SERVERS = ("primary", *STANDBYS)
SYNCHRONOUS = "ANY 1 (s1, s2)"
FOLLOWERS = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
ONLY_TLS = f"hostssl all all {HOST}/32 trust\nhostssl replication all {HOST}/32 trust\n"
SCHEMA = """
CREATE TABLE events (
    position bigserial PRIMARY KEY, stream text NOT NULL, version integer NOT NULL, type text NOT NULL,
    id uuid NOT NULL, data bytea NOT NULL, UNIQUE (stream, version));
CREATE TABLE tagged_events (
    position bigserial PRIMARY KEY, tags text[] NOT NULL, type text NOT NULL, id uuid NOT NULL, data bytea NOT NULL);
CREATE TABLE event_tags (tag text, position bigint, PRIMARY KEY (tag, position));
-- Locks by tag let commits share a sync, unlike the table lock that arbitrary conditions would need.
CREATE FUNCTION append_tagged(text[], bigint, text, uuid, bytea, OUT appended bigint) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended(tag, 0)) FROM unnest($1) AS tag;
    IF EXISTS (SELECT FROM event_tags WHERE tag = ANY($1) AND position > $2) THEN
        RAISE 'the condition has failed';
    END IF;
    INSERT INTO tagged_events (tags, type, id, data) VALUES ($1, $3, $4, $5) RETURNING position INTO appended;
    INSERT INTO event_tags SELECT unnest($1), appended;
END $$
"""


class PostgresqlServers(Servers):
    """A primary and two standbys."""

    name = client = "postgresql"
    has_tags = True
    facts = Facts(
        title="PostgreSQL, ANY 1 (s1, s2)",
        settings=f"a primary and two standbys, `synchronous_standby_names = '{SYNCHRONOUS}'`, "
        "more connections allowed, else default options; "
        f"asyncpg, up to {CONNECTIONS} connections a client process, prepared inserts, (stream, version) unique; "
        "for DCB a table of tags, and a function with an advisory lock for each tag",
        promises="fsynced by the primary and one of two standbys; the stream's version checked; batches atomic",
        not_promised="a takeover by itself when the primary is lost; writes on more than one machine",
    )

    def __init__(self, ports: Sequence[int] = (), settings: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._ports = list(ports)
        self._settings = dict(settings or {})

    @staticmethod
    def missing() -> str | None:
        """Return what must be installed."""
        if program("postgres", BINARIES) is None:
            return "apt-get install postgresql-15"
        return None if find_spec("asyncpg") else "pip install asyncpg"

    def versions(self) -> str:
        """Return the versions."""
        server = output_of(_program("postgres"), "--version").split()[2]
        return f"PostgreSQL {server}, asyncpg {version('asyncpg')}"

    def start_primary(self, directory: Path) -> None:
        """Initialize and start one server, without tables."""
        if os.geteuid() == 0:
            shutil.chown(directory, OWNER, OWNER)
        log = directory / "setup.log"
        self._ports = self._ports or free_ports(len(SERVERS))
        primary = directory / "primary"
        run([_program("initdb"), "-D", str(primary), "-U", USER, "--auth", "trust", "-E", "UTF8"], log, OWNER)
        if self.is_encrypted:
            _require_tls(primary, log)
        self.start_server(directory, "primary")

    def start(self, directory: Path) -> None:
        """Initialize the primary, copy the standbys from it, and make commits wait for them."""
        self.start_primary(directory)
        for name in STANDBYS:
            self.copy_primary(directory, name)
            self.start_server(directory, name)
        asyncio.run(self._prepare())

    def copy_primary(self, directory: Path, name: str) -> None:
        """Create a standby's data with `pg_basebackup`."""
        source = f"host={HOST} port={self._ports[0]} user={USER} application_name={name}"
        if self.is_encrypted:  # libpq would look for a client certificate in root's home, and be refused.
            source += f" sslcert='{directory / 'none'}'"
        command = [_program("pg_basebackup"), "-R", "--checkpoint=fast", "-D", str(directory / name), "-d", source]
        run(command, directory / "setup.log", OWNER)

    def start_server(self, directory: Path, name: str) -> None:
        """Start one of `SERVERS`, whose data exists."""
        port = self._ports[SERVERS.index(name)]
        settings = {"port": str(port), "listen_addresses": HOST, "unix_socket_directories": str(directory / name)}
        settings["max_connections"] = str(8 * CONNECTIONS)  # the clients of all workloads stay connected
        flags = [word for key, value in (settings | self._settings).items() for word in ("-c", f"{key}={value}")]
        command = [_program("postgres"), "-D", str(directory / name), *flags]
        # SIGINT is its fast shutdown; with SIGTERM it would wait for clients to leave.
        self.processes.start(command, directory / f"{name}.log", user=OWNER, stop=signal.SIGINT)
        self.processes.wait(lambda: _accepts(port), f"PostgreSQL's {name}")

    async def _prepare(self) -> None:
        import asyncpg

        give_up = time.monotonic() + START_TIMEOUT_S
        connection = await asyncpg.connect(**self.address())
        await connection.execute(SCHEMA)
        await connection.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{SYNCHRONOUS}'")
        await connection.execute("SELECT pg_reload_conf()")
        while await connection.fetchval(FOLLOWERS) < len(STANDBYS):
            if time.monotonic() > give_up:
                raise BenchError("PostgreSQL's standbys do not follow; see their logs with a smaller --rounds")
            await asyncio.sleep(POLL_S)
        await connection.close()

    def address(self) -> Mapping[str, Any]:
        """Return where the primary is."""
        ssl = "require" if self.is_encrypted else False
        return {"host": HOST, "port": self._ports[0], "user": USER, "database": "postgres", "ssl": ssl}


class EncryptedPostgresqlServers(PostgresqlServers):
    """The same with TLS for clients and standbys."""

    name = "postgresql-encrypted"
    is_encrypted = True
    facts = replace(
        PostgresqlServers.facts,
        title="PostgreSQL, encrypted",
        settings="as the other PostgreSQL, with TLS for clients and standbys",
    )

    @staticmethod
    def missing() -> str | None:
        """Return what must be installed."""
        return PostgresqlServers.missing() or (None if program("openssl") else "apt-get install openssl")


def _require_tls(data: Path, log: Path) -> None:
    """Give a server a certificate, and let it refuse connections without TLS. The standbys copy these files."""
    files = ["-keyout", str(data / "server.key"), "-out", str(data / "server.crt")]
    run(
        [_program("openssl"), "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=bench", *files], log, OWNER
    )
    (data / "pg_hba.conf").write_text(ONLY_TLS)
    with (data / "postgresql.conf").open("a") as settings:
        settings.write("ssl = on\n")


def _program(name: str) -> str:
    return str(program(name, BINARIES))


def _accepts(port: int) -> bool:
    return succeeds(_program("pg_isready"), "-q", "-h", HOST, "-p", str(port))
