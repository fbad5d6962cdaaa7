"""Sealing: the encryption or checksumming of a backup file's *parts*, which are its table and each of its blocks.

With a key, a part is encrypted with AES-256-GCM. Without a key, it gets a checksum.

Either way a part gets 16 more bytes, and is bound to its offset and to the header, which contains the file's path. So
no part can be moved within a file or between files unnoticed.
"""

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from xxhash import xxh3_128

from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import TAG_BYTES

NONCE_BYTES = 12


class Seal:
    """The seal of one file. A part's offset is its nonce, which is safe because each file has its own key."""

    def __init__(self, packed_header: bytes, salt: bytes, key: BackupKey | None) -> None:
        self._header = packed_header
        self._cipher = AESGCM(key.file_key(salt)) if key else None

    def close(self, offset: int, part: bytes) -> bytes:
        """Return a part as it is stored at this offset of the file."""
        nonce = offset.to_bytes(NONCE_BYTES)
        if self._cipher:
            return self._cipher.encrypt(nonce, part, self._header + nonce)
        return part + self._checksum(nonce, part)

    def open(self, offset: int, stored: bytes) -> bytes | None:
        """Return the part that is stored at this offset, or None if it was changed."""
        nonce = offset.to_bytes(NONCE_BYTES)
        if not self._cipher:
            part = stored[:-TAG_BYTES]
            return part if self._checksum(nonce, part) == stored[-TAG_BYTES:] else None
        try:
            return self._cipher.decrypt(nonce, stored, self._header + nonce)
        except InvalidTag:
            return None

    def _checksum(self, nonce: bytes, part: bytes) -> bytes:
        checksum = xxh3_128(self._header + nonce)
        checksum.update(part)
        return checksum.digest()
