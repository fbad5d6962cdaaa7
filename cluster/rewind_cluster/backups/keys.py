"""Backup keys. Their file has the format of a cluster key, so `rewind-node key` makes and rotates it."""

from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path

from rewind_cluster.access.keys import (
    KEY_BYTES,
    ClusterKey,
    cluster_keys_in,
    fingerprint,
    read_secret_file,
    without_secrets,
)
from rewind_cluster.errors import InvalidArgumentError

VARIABLE = "REWIND_BACKUP_KEY"  # This environment variable can be set instead of --backup-key.


@dataclass(frozen=True, slots=True)
class BackupKey:
    """One secret. `id` is its fingerprint, which the key file shows beside it."""

    id: str
    secret: bytes = field(repr=False)

    @classmethod
    def of(cls, secret: str) -> BackupKey:
        """Return the key with this hexadecimal secret."""
        return cls(fingerprint(ClusterKey.of(secret).clients_port.public), bytes.fromhex(secret))

    def file_key(self, salt: bytes) -> bytes:
        """Derive the AES key of the one file that has this salt."""
        return blake2b(salt, key=self.secret, person=b"backup file", digest_size=KEY_BYTES).digest()


def read_backup_keys(path: Path) -> tuple[BackupKey, ...]:
    """Return the keys in a file, or raise `InvalidArgumentError`. New chains use the first."""
    try:
        keys = cluster_keys_in(read_secret_file(path), "it is not a complete key: copy the key file again")
        return tuple(BackupKey.of(key.secret) for key in keys)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"the backup key {without_secrets(str(path))}: {error}") from None
