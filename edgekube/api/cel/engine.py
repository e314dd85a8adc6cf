"""Loads the third-party Rust library that compiles and runs CEL expressions."""

from functools import cache
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import Any


@cache
def engine() -> Any:
    """Return the native extension module of the `cel` package, loading it on first use.

    Importing the whole `cel` package would also load its command line interface (typer, rich and
    prompt_toolkit), which takes 20 MB.
    """
    package = find_spec("cel")
    assert package is not None
    spec = PathFinder.find_spec("cel.cel", package.submodule_search_locations)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
