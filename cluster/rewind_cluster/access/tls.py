"""TLS for HTTP: the check of other servers, and the certificate of a node or a gateway.

That certificate is reloaded when its files change, so a renewal needs no restart. If the files are unusable, the last
good ones stay in use, because a renewal writes two files, which briefly mismatch.
"""

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.util.files import file_stamp, irregularity


def client_context(authorities: Path | None = None) -> ssl.SSLContext:
    """Return a context that verifies a server's chain and name, by these authorities or else the system's.

    Python also demands extensions that curl and kubectl do not, and that private authorities often lack.
    """
    context = ssl.create_default_context(cafile=authorities)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def read_certificate(certificate: str, key: str) -> ssl.SSLContext:
    """Return a TLS server context for these files, or raise `InvalidArgumentError`."""

    def refuse_password() -> NoReturn:  # Without this callback, OpenSSL would prompt at the terminal.
        raise InvalidArgumentError(f"--http-key: {key} needs a password; remove it: openssl pkey -in FILE -out NEW")

    for flag, path in (("--http-cert", certificate), ("--http-key", key)):
        if problem := irregularity(Path(path)):
            raise InvalidArgumentError(problem)
        try:
            Path(path).open("rb").close()
        except OSError as error:
            raise InvalidArgumentError(f"{flag}: {path} cannot be read: {error.strerror}") from None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(certificate, key, refuse_password)
    except OSError as error:
        reason = (getattr(error, "reason", None) or "not in PEM, or swapped").replace("_", " ").lower()
        raise InvalidArgumentError(
            f"--http-cert {certificate} and --http-key {key} are not a certificate and its key ({reason}): give the "
            "two PEM files that were made together"
        ) from None
    return context


class Certificate:
    """The last usable version of a certificate and its key. `log` writes a line to the program's log."""

    def __init__(self, certificate: str, key: str, log: Callable[..., None]) -> None:
        self._files = (certificate, key)
        self._log = log
        self._stamps: list[tuple[int, ...]] | None = None
        self._context: ssl.SSLContext | None = None
        self.current()

    def current(self) -> ssl.SSLContext | None:
        """Return the TLS context for the next connection, None if the files have never been usable."""
        stamps = [file_stamp(Path(path)) for path in self._files]
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._context = read_certificate(*self._files)
            except InvalidArgumentError as error:
                self._log("the certificate of HTTP is not renewed", is_warning=True, reason=str(error))
            else:
                self._log("read the certificate of HTTP", file=self._files[0])
        return self._context
