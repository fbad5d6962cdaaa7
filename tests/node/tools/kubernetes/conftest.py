"""Fixtures for the jobs of the Helm chart."""

import pytest
from fakes.helm_jobs import FakeNamespace


@pytest.fixture
def namespace():
    """Return an empty namespace."""
    return FakeNamespace()
