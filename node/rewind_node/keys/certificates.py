"""The HTTP certificate, reloaded when its files change, so that a renewal needs no restart and no signal.

If the files are unusable, the last good ones stay in use, because a renewal writes two files, which briefly mismatch.
"""

import base64
import re
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, NoReturn

from rewind_node.config.watched_files import check_regular, file_stamp
from rewind_node.exits import UsageError

EXPIRY_NOTICE_S = 14 * 86_400
# A short-lived certificate from an authority is renewed automatically, usually with a third of its lifetime left.
EXPIRY_NOTICE_SHARE = 5
PEM_CERTIFICATE = re.compile(rb"^-----BEGIN [A-Z0-9 ]*CERTIFICATE-----(.*?)-----END", re.DOTALL | re.MULTILINE)
DER_VERSION, DER_UTC_TIME = 0xA0, 0x17  # DER tags
DER_LONG_LENGTH = 0x80


class Validity(NamedTuple):
    """The period in which a certificate and all of its chain are valid, in seconds since the epoch."""

    not_before_s: int
    not_after_s: int
    warn_from_s: int


def read_certificate(certificate: str, key: str) -> ssl.SSLContext:
    """Return a TLS server context for these files, or raise `UsageError`."""

    def refuse_password() -> NoReturn:  # without this callback, OpenSSL would prompt at the terminal
        raise UsageError(f"--http-key: {key} needs a password; remove it: openssl pkey -in FILE -out NEW")

    for flag, path in (("--http-cert", certificate), ("--http-key", key)):
        try:
            check_regular(Path(path))
            Path(path).open("rb").close()
        except OSError as error:
            raise UsageError(f"{flag}: {path} cannot be read: {error.strerror}") from None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(certificate, key, refuse_password)
    except OSError as error:
        reason = (getattr(error, "reason", None) or "not in PEM, or swapped").replace("_", " ").lower()
        raise UsageError(
            f"--http-cert {certificate} and --http-key {key} are not a certificate and its key ({reason}): give the "
            "two PEM files that were made together"
        ) from None
    return context


class Certificate:
    """The last usable version of a certificate and its key. `log` writes a line to the node's log."""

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
            except UsageError as error:
                self._log("the certificate of HTTP is not renewed", is_warning=True, reason=str(error))
            else:
                self._log("read the certificate of HTTP", file=self._files[0])
        return self._context


def read_validity(certificate: str, key: str) -> Validity:
    """Return the validity of a certificate that a node could start with, or raise `UsageError`."""
    read_certificate(certificate, key)
    try:
        blocks = PEM_CERTIFICATE.findall(Path(certificate).read_bytes().removeprefix(b"\xef\xbb\xbf"))
        starts, ends, warnings = zip(*(_validity(base64.b64decode(block)) for block in blocks), strict=True)
    except (OSError, ValueError, IndexError):  # the file may have been replaced since it was validated above
        raise UsageError(f"--http-cert: the dates of {certificate} cannot be read") from None
    return Validity(max(starts), min(ends), min(warnings))


def expiry_warnings(file: str, validity: Validity, now_s: int) -> list[str]:
    """Return a warning if a certificate is not valid now, or expires soon."""
    if now_s > validity.not_after_s:
        return [f"its certificate {file} expired on {_shown(validity.not_after_s)}: replace the file"]
    if now_s < validity.not_before_s:
        return [f"its certificate {file} is not valid before {_shown(validity.not_before_s)}: check the clock"]
    if now_s >= validity.warn_from_s:
        return [f"its certificate {file} expires on {_shown(validity.not_after_s)}: replace the file"]
    return []


def _shown(time_s: int) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M} UTC"


def _validity(der: bytes) -> Validity:
    """Read the dates of an X.509 certificate (RFC 5280, 4.1): `ssl` shows only those of a verified peer."""
    certificate = _elements(der)[0][1]
    fields = [contents for tag, contents in _elements(_elements(certificate)[0][1]) if tag != DER_VERSION]
    _serial, _algorithm, issuer, dates, subject = fields[:5]
    start_s, end_s = (_time_s(tag, contents.decode()) for tag, contents in _elements(dates))
    notice_s = EXPIRY_NOTICE_S if issuer == subject else min(EXPIRY_NOTICE_S, (end_s - start_s) // EXPIRY_NOTICE_SHARE)
    return Validity(start_s, end_s, end_s - notice_s)


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return tag and contents of consecutive DER elements."""
    elements, offset = [], 0
    while offset < len(der):
        tag, length, start = der[offset], der[offset + 1], offset + 2
        if length & DER_LONG_LENGTH:
            start += length - DER_LONG_LENGTH
            length = int.from_bytes(der[offset + 2 : start])
        offset = start + length
        elements.append((tag, der[start:offset]))
    return elements


def _time_s(tag: int, text: str) -> int:
    century = "" if tag != DER_UTC_TIME else "19" if text >= "50" else "20"
    return int(datetime.fromisoformat(f"{(century + text)[:8]}T{(century + text)[8:]}").timestamp())
