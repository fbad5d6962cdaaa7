"""Checks of the HTTP certificate: whether a node can start with it, and when it expires."""

import base64
import re
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from rewind_cluster.access import tls
from rewind_cluster.errors import InvalidArgumentError
from rewind_node.exits import UsageError

EXPIRY_NOTICE_S = 14 * 86_400
# A short-lived certificate from an authority is renewed automatically, usually with a third of its lifetime left.
# So its warning begins only in the last fifth of its lifetime.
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
    try:
        return tls.read_certificate(certificate, key)
    except InvalidArgumentError as error:
        raise UsageError(str(error)) from None


def read_validity(certificate: str, key: str) -> Validity:
    """Return the validity of a certificate that a node could start with, or raise `UsageError`."""
    read_certificate(certificate, key)
    try:
        blocks = PEM_CERTIFICATE.findall(Path(certificate).read_bytes().removeprefix(b"\xef\xbb\xbf"))
        starts, ends, warnings = zip(*(_validity(base64.b64decode(block)) for block in blocks), strict=True)
    except OSError, ValueError, IndexError:  # the file may have been replaced since it was validated above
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
    # Nothing renews a self-signed certificate automatically, so it always gets the full notice.
    notice_s = EXPIRY_NOTICE_S if issuer == subject else min(EXPIRY_NOTICE_S, (end_s - start_s) // EXPIRY_NOTICE_SHARE)
    return Validity(start_s, end_s, end_s - notice_s)


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return tag and contents of consecutive DER elements."""
    elements, offset = [], 0
    while offset < len(der):
        tag, length, start = der[offset], der[offset + 1], offset + 2
        # In the long form, the low seven bits count the following bytes that hold the length.
        if length & DER_LONG_LENGTH:
            start += length - DER_LONG_LENGTH
            length = int.from_bytes(der[offset + 2 : start])
        offset = start + length
        elements.append((tag, der[start:offset]))
    return elements


def _time_s(tag: int, text: str) -> int:
    # A UTCTime has a two-digit year, which stands for 1950 to 2049. A GeneralizedTime has all four digits.
    century = "" if tag != DER_UTC_TIME else "19" if text >= "50" else "20"
    return int(datetime.fromisoformat(f"{(century + text)[:8]}T{(century + text)[8:]}").timestamp())
