"""The model on which the logic of backups is tested."""

from functools import cache

import pytest
from client_lab.backup_model import Model

from rewind_cluster.backups import writer
from rewind_cluster.backups.names import FileName


@pytest.fixture
def make_model(monkeypatch):
    monkeypatch.setattr(writer, "FULL_BLOCKS", 2)
    monkeypatch.setattr(
        FileName, "parse", cache(FileName.parse)
    )  # Most of the time would go into the checks' listings.
    return Model


@pytest.fixture
def model(make_model):
    return make_model()
