"""A PostgreSQL server and a PgBouncer, which listen only on sockets in a directory of their own."""

import os
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from waiting import until

USER = "nobody" if os.geteuid() == 0 else None  # Both refuse to run as root.
POOL_PORT = 6432


class Server:
    def __init__(self, directory):
        self.directory = directory
        self.url = f"postgresql://test@/postgres?host={directory}"

    def control(self, *words):
        program = shutil.which("pg_ctl") or max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
        assert program, "these tests need PostgreSQL: apt-get install postgresql"
        subprocess.run([program, "-s", "-D", "data", "-l", "log", *words], user=USER, cwd=self.directory, check=True)

    def start(self):
        self.control("start", "-o", f"-F -h '' -k {self.directory}")

    @contextmanager
    def pgbouncer(self, sessions=1):
        """Yield the URL of a pool of sessions, which clients share from transaction to transaction."""
        program = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
        assert program, "this test needs PgBouncer: apt-get install pgbouncer"
        (settings := self.directory / "pgbouncer.ini").write_text(
            f"[databases]\npostgres = host={self.directory} user=test\n[pgbouncer]\nauth_type = any\n"
            f"unix_socket_dir = {self.directory}\nlisten_port = {POOL_PORT}\n"
            f"pool_mode = transaction\ndefault_pool_size = {sessions}\n"
        )
        with subprocess.Popen([program, "-q", settings], user=USER, cwd=self.directory) as process:
            try:
                until((self.directory / f".s.PGSQL.{POOL_PORT}").exists, "PgBouncer listens")
                yield f"{self.url}&port={POOL_PORT}"
            finally:
                process.kill()


@contextmanager
def postgresql_server():
    with TemporaryDirectory(prefix="rewind-postgresql-") as directory:  # Only its owner can enter `tmp_path`.
        if USER:
            shutil.chown(directory, USER)
        server = Server(Path(directory))
        server.control("init", "-o", "--no-sync --auth=trust --username=test --encoding=UTF8 --no-locale")
        server.start()
        try:
            yield server
        finally:
            server.control("stop", "-m", "immediate")
