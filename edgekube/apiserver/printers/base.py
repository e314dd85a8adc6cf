"""Printers of server-side tables, and the helpers they share (pkg/printers in Kubernetes)."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Any

from edgekube.apiserver.base.label_selector_text import selector_text
from edgekube.lib.clock import parse_datetime
from edgekube.lib.formats.duration import format_age
from edgekube.lib.json_types import JsonObject

NONE = "<none>"
UNSET = "<unset>"
UNKNOWN = "<unknown>"


@dataclass(frozen=True, slots=True)
class Column:
    """A TableColumnDefinition; `priority` 1 shows with `-o wide` only."""

    name: str
    type: str = "string"
    format: str = ""
    priority: int = 0

    def tree(self) -> JsonObject:
        """Return the JSON form."""
        return {
            "name": self.name,
            "type": self.type,
            "format": self.format,
            "description": "",
            "priority": self.priority,
        }


@dataclass(frozen=True, slots=True)
class Printer:
    """Columns, and the function that fills them from an object at a time."""

    columns: Sequence[Column]
    cells: Callable[[JsonObject, datetime], list[Any]]
    shape: Any = JsonObject
    """A TypedDict of all that `cells` and the rows' metadata need, for kinds with many large objects."""


NAME = Column("Name", format="name")
AGE = Column("Age")


def columns(*names: str | Column, wide: Iterable[str] = ()) -> tuple[Column, ...]:
    """Return Name, the named columns, and wide ones."""
    plain = [name if isinstance(name, Column) else Column(name) for name in names]
    return (NAME, *plain, *(Column(name, priority=1) for name in wide))


def integer(name: str) -> Column:
    """Return a column of numbers."""
    return Column(name, type="integer")


@lru_cache(256)
def since(time: str | None, now: datetime) -> str:
    """Return how long ago a Kubernetes Time was."""
    return format_age((now - parse_datetime(time)).total_seconds()) if time else UNKNOWN


def age(obj: JsonObject, now: datetime) -> str:
    """Return how old an object is."""
    return since(obj["metadata"].get("creationTimestamp"), now)


def name(obj: JsonObject) -> str:
    """Return the object's name."""
    text: str = obj["metadata"].get("name", "")
    return text


def spec(obj: JsonObject) -> JsonObject:
    """Return the spec, empty when absent."""
    return obj.get("spec") or {}


def status(obj: JsonObject) -> JsonObject:
    """Return the status, empty when absent."""
    return obj.get("status") or {}


def containers(pod_spec: Mapping[str, Any]) -> tuple[str, str]:
    """Return the names and images of a pod spec's containers."""
    every = pod_spec.get("containers") or ()
    return ",".join(c["name"] for c in every), ",".join(c.get("image", "") for c in every)


def label_selector(selector: Mapping[str, Any] | None) -> str:
    """Return a LabelSelector as text."""
    return (selector_text(selector) if selector else "") or NONE


def labels(selector: Mapping[str, str] | None) -> str:
    """Return a plain map selector as text."""
    return ",".join(f"{key}={value}" for key, value in sorted((selector or {}).items())) or NONE


def more(items: Sequence[str], limit: int = 3) -> str:
    """Join the first `limit` items, and count the rest: `a,b + 2 more...`."""
    if not items:
        return NONE
    shown = ",".join(items[:limit])
    return f"{shown} + {len(items) - limit} more..." if len(items) > limit else shown
