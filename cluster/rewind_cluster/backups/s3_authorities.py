"""The certificate authorities that are trusted for an S3 server."""

import ctypes
import os
import re
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO

from botocore.httpsession import get_cert_path

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[\w+/=\s]+-----END CERTIFICATE-----", re.ASCII)
_MFD_CLOEXEC = 1  # of <sys/mman.h>
_open_bundles: list[IO[bytes]] = []  # Each of these files is deleted when it is closed.


def authorities_file(configured: str | None, warn: Callable[[str], None]) -> str | None:
    """Return a file with the configured authorities, or else with the system's, which `botocore` would ignore."""
    if configured:
        try:
            ssl.create_default_context(cafile=configured)
        except OSError as error:
            cause = "it has no certificate in PEM format" if isinstance(error, ssl.SSLError) else error.strerror
            warn(f"cannot use {configured} as AWS_CA_BUNDLE: {cause}; the system's authorities are trusted instead")
        else:
            return configured
    system = ssl.get_default_verify_paths().cafile
    if not (added := sorted(set(_certificates_in(os.environ.get("SSL_CERT_DIR", ""))))):
        return system
    return _bundle("\n".join([Path(system or get_cert_path(verify=True)).read_text("latin-1"), *added, ""]))


def _certificates_in(directories: str) -> Iterator[str]:
    """Yield the certificates in a list of directories, but not an invalid one, which would spoil a whole bundle."""
    for directory in filter(None, directories.split(os.pathsep)):
        for path in Path(directory).glob("*"):
            with suppress(OSError):
                yield from filter(_is_valid, _CERTIFICATE.findall(path.read_text("latin-1") if path.is_file() else ""))


@cache  # Parsing is slow, and a system's directory has each certificate three times.
def _is_valid(certificate: str) -> bool:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate)
    except OSError:
        return False
    return True


@cache
def _bundle(certificates: str) -> str:
    """Return the path of a file that lasts as long as this process, because `botocore` takes no directory."""
    if sys.platform == "linux":  # A container may have no directory that can be written.
        # A Python that was built for an old glibc, as conda-forge's is, has no `os.memfd_create`.
        path = f"/proc/self/fd/{ctypes.CDLL(None).memfd_create(b'authorities', _MFD_CLOEXEC)}"
    else:
        _open_bundles.append(NamedTemporaryFile(delete=os.name != "nt"))  # noqa: SIM115
        path = _open_bundles[-1].name
    Path(path).write_text(certificates, "latin-1")
    return path
