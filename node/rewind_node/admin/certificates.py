"""The certificate of a node's HTTP, read again when its files change: a renewal needs no restart and no signal.

Files that cannot be used leave the last good ones in force. A renewal writes two files, and between them they do not
match.
"""

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from rewind_node.exits import UsageError


def read_certificate(certificate: str, key: str) -> ssl.SSLContext:
    """Return what serves TLS with these files, or raise `UsageError`."""

    def refuse_password() -> NoReturn:  # else OpenSSL asks at the terminal, and waits
        raise UsageError(f"--http-key: {key} wants a password; take it off: openssl pkey -in FILE -out NEW")

    for flag, path in (("--http-cert", certificate), ("--http-key", key)):
        try:
            Path(path).open("rb").close()
        except OSError as error:
            raise UsageError(f"{flag}: {path} cannot be read: {error.strerror}") from None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(certificate, key, refuse_password)
    except OSError as error:
        why = (getattr(error, "reason", None) or "not in PEM, or swapped").replace("_", " ").lower()
        raise UsageError(
            f"--http-cert {certificate} and --http-key {key} are not a certificate and its key ({why}): give the two "
            "PEM files that were made together"
        ) from None
    return context


class Certificate:
    """The newest usable state of two files. `log` takes a line for the node's log."""

    def __init__(self, certificate: str, key: str, log: Callable[..., None]) -> None:
        self._files = (certificate, key)
        self._log = log
        self._stamps: list[tuple[int, ...]] | None = None
        self._context: ssl.SSLContext | None = None
        self.current()

    def current(self) -> ssl.SSLContext | None:
        """Return what serves the next connection, None if the files have never been usable."""
        stamps = [_stamp(Path(path)) for path in self._files]
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._context = read_certificate(*self._files)
            except UsageError as error:
                self._log("the certificate of HTTP is not renewed", is_warning=True, reason=str(error))
            else:
                self._log("read the certificate of HTTP", file=self._files[0])
        return self._context


def _stamp(path: Path) -> tuple[int, ...]:
    """Return what changes when a file is written, replaced, made readable, or when a link leads elsewhere."""
    try:
        found = path.stat()
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_ctime_ns
