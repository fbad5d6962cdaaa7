"""Fixtures for the tests that install Rewind as operators do. They need root, and the mirrors of Debian and PyPI."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from installing.images import Buildah, install_debian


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
