"""Fixtures for the tests that install Rewind as operators do. They need root, and the mirrors of Debian and PyPI."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from installing.containers import run
from installing.deploy_files import UNIT, commands
from installing.images import Buildah, install_debian, run_in
from manual import block
from real_kubernetes.commands import VERSION

INSTALL_PACKAGES = """
apt-get install -q -y --no-install-recommends adduser openssl strace systemd
# Prometheus goes without its other dependencies, which are 200 MB of JavaScript for its web pages.
(cd /tmp && apt-get download prometheus && dpkg --install --force-depends prometheus_*.deb && rm prometheus_*.deb)
systemctl disable prometheus
apt-get clean
rm -r /var/lib/apt/lists
"""


@pytest.fixture(scope="session")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Return the root of a fresh Debian, for tests to copy."""
    root = tmp_path_factory.mktemp("debian")
    install_debian(root)
    yield root
    shutil.rmtree(root)


@pytest.fixture(scope="module")
def buildah(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Buildah]:
    """Return buildah with a store of its own, which is deleted afterwards."""
    directory = tmp_path_factory.mktemp("buildah")
    buildah = Buildah(directory)
    yield buildah
    buildah("rm", "--all")
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def installed(debian: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Return the root of a machine on which Rewind is installed as the manual says, with systemd and Prometheus."""
    root = tmp_path_factory.mktemp("installed")
    run("cp", "--archive", "--no-target-directory", debian, root)
    shutil.copy(shutil.which("micromamba") or "micromamba", root / "usr/local/bin")
    shutil.copy(os.environ.get("PIP_CERT", "/etc/ssl/certs/ca-certificates.crt"), root / "etc/conda.crt")
    run_in(
        root,
        f"export VERSION={VERSION} DEBIAN_FRONTEND=noninteractive MAMBA_SSL_VERIFY=/etc/conda.crt",
        "export CFLAGS=-O0",  # Optimizing the native module would take most of a minute.
        *(f"(umask 077; {block(f'install-{step}')})" for step in ("python", "build", "version", "link")),
        INSTALL_PACKAGES,
        *commands(UNIT)[0],
    )
    yield root
    shutil.rmtree(root)
