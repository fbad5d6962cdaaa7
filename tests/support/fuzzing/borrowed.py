"""Helpers imported from other test folders: clusters, storage machines, and a client without sockets.

They are loaded by path, because test folders are not packages.
"""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

TESTS = Path(__file__).parents[2]


def _load(path: str) -> ModuleType:
    name = f"fuzzing_{path.replace('/', '_')}"
    if name in sys.modules:
        return sys.modules[name]
    spec = spec_from_file_location(name, TESTS / f"{path}.py")
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


core = _load("node/conftest")
store = _load("node/storage/conftest")
fake_cluster = _load("client/fake_cluster")
lab = _load("client/lab")
