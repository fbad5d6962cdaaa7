"""Fixtures for the tests that install Rewind as operators do. They need root, and the mirrors of Debian and PyPI."""

import shutil
from collections.abc import Iterator

import pytest
from installing.containers import Buildah


@pytest.fixture(scope="module")
def buildah(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Buildah]:
    """Return buildah with a store of its own, which is deleted afterwards."""
    directory = tmp_path_factory.mktemp("buildah")
    buildah = Buildah(directory)
    yield buildah
    buildah("rm", "--all")
    shutil.rmtree(directory)
