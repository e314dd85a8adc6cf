"""Loads pyroute2 without what its `__init__` and one placeholder bring along (Wi-Fi, IPVS, unittest …): 3 MiB."""

import importlib.util
import sys
from types import ModuleType, SimpleNamespace
from typing import Any


def load_lean_pyroute2() -> None:
    """Call it before anything imports pyroute2; a class asked of the package itself loads the rest."""
    spec = None if {"pyroute2", "unittest"} & sys.modules.keys() else importlib.util.find_spec("pyroute2")
    if spec is None or (loader := spec.loader) is None:
        return
    package = sys.modules["pyroute2"] = importlib.util.module_from_spec(spec)

    def load_rest(name: str) -> Any:
        if not name[:1].isupper():
            raise AttributeError(name)  # A submodule, which `import` then finds.
        del vars(package)["__getattr__"]
        loader.exec_module(package)
        return getattr(package, name)

    vars(package)["__getattr__"] = load_rest
    # IPBatchSocket, which nothing here uses, has a Mock() as its queue.
    stand_in = sys.modules["unittest"] = ModuleType("unittest")
    vars(stand_in)["mock"] = SimpleNamespace(Mock=object)
    try:
        importlib.import_module("pyroute2.iproute")
    finally:
        del sys.modules["unittest"]
