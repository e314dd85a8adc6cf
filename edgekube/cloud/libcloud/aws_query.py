"""Calls of AWS's Query API on a libcloud connection, where the drivers' methods lack parameters (subnets, client tokens)."""

from collections.abc import Iterator
from typing import Any


def query(driver: Any, action: str, **parameters: Any) -> Any:
    """Return the answer's XML element. Blocks. Lists and dicts become `Name.1.Field`."""
    flat = dict(_flattened("", parameters))
    return driver.connection.request("/", params={"Action": action, **flat}).object


def texts(element: Any, path: str) -> list[str]:
    """Return the texts at `a/b/c` anywhere below an element."""
    return [found.text or "" for found in element.iterfind(".//{*}" + path.replace("/", "/{*}"))]


def _flattened(name: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value, 1):
            yield from _flattened(f"{name}.{key}".lstrip("."), inner)
    else:
        yield name, str(value)
