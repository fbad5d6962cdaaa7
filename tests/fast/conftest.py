"""The native module, for tests that compare it with the Python references."""

import runpy
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

import pytest

from rewind_cluster.fast import NATIVE

BUILD = Path(__file__).parents[2] / "cluster" / "build_fast.py"


@pytest.fixture(scope="session")
def native(tmp_path_factory: pytest.TempPathFactory) -> ModuleType:
    """Return the installed native module, or build one."""
    if NATIVE is not None:
        return NATIVE
    library = runpy.run_path(str(BUILD))["build"](tmp_path_factory.mktemp("fast"), "-O0")
    spec = spec_from_file_location("_fast", library)
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
