"""Builds table printers for custom resources from their `additionalPrinterColumns`.

It follows the tableconvertor package of Kubernetes' apiextensions.
"""

from collections.abc import Mapping
from datetime import datetime
from functools import lru_cache
from typing import Any

import msgspec

from edgekube.api import jsonpath
from edgekube.api.custom_resources import CustomKind
from edgekube.api.custom_resources import PrinterColumn as Definition
from edgekube.apiserver.printers.base import MAX_TIME_LENGTH, NAME, Column, Printer, name, since
from edgekube.lib.json_types import JsonObject

AGE = Definition("Age", "date", ".metadata.creationTimestamp")
"""The column that is shown if a definition specifies no columns."""


def printer(kind: CustomKind) -> Printer:
    """Return the table printer for one version of a custom resource."""
    return _printer(tuple(kind.columns) or (AGE,))


@lru_cache(maxsize=256)
def _printer(definitions: tuple[Definition, ...]) -> Printer:
    columns = [Column(d.name, d.type, d.format, d.priority, d.description) for d in definitions]
    try:
        paths = [jsonpath.parse(d.path) for d in definitions]
    except jsonpath.JsonPathError:
        # Kubernetes also accepts such a definition, and then prints the default columns.
        return _printer((AGE,))

    def cells(obj: JsonObject, now: datetime) -> list[Any]:
        found = zip(definitions, paths, strict=True)
        return [name(obj), *(_cell(d.type, path.find(obj), now) for d, path in found)]

    return Printer((NAME, *columns), cells)


def _cell(kind: str, values: list[Any], now: datetime) -> Any:
    if not values or values[0] is None:
        return None
    if kind == "date":
        return _format_date(values[0], now)
    if kind == "integer" and isinstance(values[0], float):
        return int(values[0])
    if kind in _KINDS:
        return values[0] if isinstance(values[0], _KINDS[kind]) else None
    return _text(values[0])


_KINDS: Mapping[str, type | tuple[type, ...]] = {"integer": int, "number": (int, float), "boolean": bool}


def _format_date(value: Any, now: datetime) -> str:
    try:
        return since(value, now) if len(value or "") <= MAX_TIME_LENGTH else "<invalid>"
    except (ValueError, TypeError):
        return "<invalid>"


def _text(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value, order="sorted").decode()
