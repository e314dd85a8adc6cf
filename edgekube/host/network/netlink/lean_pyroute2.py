"""Imports pyroute2 without the modules that edgekube does not use, which saves 3 MiB.

A normal import also loads support for Wi-Fi and IPVS through the package's `__init__`, and loads `unittest`
for one placeholder object.
"""

import importlib.util
import sys
from types import ModuleType, SimpleNamespace
from typing import Any


def load_lean_pyroute2() -> None:
    """Import only the routing modules of pyroute2.

    Call this function before anything else imports pyroute2. The rest of the package is loaded when a class
    is first accessed as an attribute of the top-level package.
    """
    spec = None if {"pyroute2", "unittest"} & sys.modules.keys() else importlib.util.find_spec("pyroute2")
    if spec is None or (loader := spec.loader) is None:
        return
    package = sys.modules["pyroute2"] = importlib.util.module_from_spec(spec)

    def load_rest(name: str) -> Any:
        if not name[:1].isupper():
            raise AttributeError(name)  # `import` then loads it as a submodule.
        del vars(package)["__getattr__"]
        loader.exec_module(package)
        return getattr(package, name)

    vars(package)["__getattr__"] = load_rest
    # pyroute2 imports unittest only for a Mock() in IPBatchSocket, which edgekube does not use.
    stand_in = sys.modules["unittest"] = ModuleType("unittest")
    vars(stand_in)["mock"] = SimpleNamespace(Mock=object)
    try:
        importlib.import_module("pyroute2.iproute")
    finally:
        del sys.modules["unittest"]
