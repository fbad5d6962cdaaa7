"""The file of a cluster's key: making it, the three steps of changing it, and reading it again while a node runs."""

import os
import stat
from collections.abc import Sequence
from pathlib import Path

import structlog

from rewind_cluster.access.keys import (
    SECRETS_MAX,
    ClusterKey,
    cluster_keys_in,
    is_exposed,
    new_secret,
    read_secret_file,
    without_secrets,
    write_secret_file,
)
from rewind_cluster.errors import InvalidArgumentError
from rewind_node.exits import UsageError

HEAD = """\
# The key of a Rewind cluster. Whoever has this file can do everything there.
# Nodes listen with the first secret, and know a second one while it is changed.
"""


def read_keys(path: Path) -> tuple[ClusterKey, ...]:
    """Return the keys in a file, or raise `UsageError`."""
    try:
        return cluster_keys_in(read_secret_file(path))
    except InvalidArgumentError as error:
        raise UsageError(f"{without_secrets(str(path))}: {error}") from None


def make(path: Path) -> str:
    """Write the key of a new cluster, and return what to do next."""
    if os.path.lexists(path):
        raise UsageError(f"{path} exists and is left as it is; choose another name, or begin to change it with --add")
    write_secret_file(path, _text([new_secret()]))
    return f"{path} is written, for its owner only.\nCopy it to each node, and give it there as --key."


def add(path: Path) -> str:
    """Put a new secret behind the one in use, and return what to do next."""
    keys = read_keys(path)
    if len(keys) == SECRETS_MAX:
        raise UsageError(f"{path} has two secrets already: go on with --swap, or take the second out with --drop")
    _replace(path, [keys[0].secret, new_secret()])
    return (
        f"{path} has a second secret. Copy it to each node.\nRenew the files that `rewind status` names, then: --swap"
    )


def swap(path: Path) -> str:
    """Let the two secrets change places, and return what to do next."""
    _replace(path, _both(path)[::-1])
    return f"{path} begins with the other secret. Copy it to each node.\nRestart one after the other, then: --drop"


def drop(path: Path) -> str:
    """Take the second secret out, and return what to do next."""
    _replace(path, _both(path)[:1])
    return f"{path} has lost its second secret.\nCopy it to each node, once `rewind status` asks for no restart."


def _both(path: Path) -> list[str]:
    secrets = [key.secret for key in read_keys(path)]
    if len(secrets) < SECRETS_MAX:
        raise UsageError(f"{path} has only one secret: begin with --add")
    return secrets


def _text(secrets: Sequence[str]) -> str:
    return HEAD + "secrets = [\n" + "".join(f'    "{secret}",\n' for secret in secrets) + "]\n"


def _replace(path: Path, secrets: Sequence[str]) -> None:
    """Change a file at one stroke, for a node may be reading it; who could read it still can."""
    path = path.resolve()
    before = path.stat()
    new = path.with_name(f".{path.name}.{os.getpid()}")
    write_secret_file(new, _text(secrets))
    try:
        os.chown(new, before.st_uid, before.st_gid)
        new.chmod(stat.S_IMODE(before.st_mode))
        new.replace(path)
    finally:
        new.unlink(missing_ok=True)


class KeyFile:
    """The file of a node that runs. One that cannot be read, or is half copied, changes nothing; `trouble` says why."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._version = self._stat()
        self.keys = read_keys(path)
        self._is_pipe = not path.is_file()  # to open it again would wait for a writer, and the node's loop with it
        self.trouble = ""
        if is_exposed(path):
            structlog.get_logger().warning("everybody on this machine may read the key: chmod o-r", file=str(path))

    def _stat(self) -> tuple[int, ...]:
        try:
            found = self._path.stat()
        except OSError:
            return ()
        return found.st_ino, found.st_size, found.st_ctime_ns

    def refresh(self) -> None:
        """Read the file again if it has changed, or could not be read."""
        version = self._stat()
        if self._is_pipe or (version == self._version and not self.trouble):
            return
        self._version = version
        try:
            self.keys, self.trouble = read_keys(self._path), ""
        except UsageError as error:
            if error.message != self.trouble:
                structlog.get_logger().warning("the key stays as it was", reason=error.message)
            self.trouble = error.message
