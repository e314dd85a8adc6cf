"""The types and helper functions that all server-side table printers share.

They follow pkg/printers in Kubernetes.
"""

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
MAX_TIME_LENGTH = 64
"""The limit for a timestamp in the cache. The fraction of a second can have any number of digits."""


@dataclass(frozen=True, slots=True)
class Column:
    """A table column (TableColumnDefinition). Columns with `priority` 1 appear only with `-o wide`."""

    name: str
    type: str = "string"
    format: str = ""
    priority: int = 0
    description: str = ""

    def tree(self) -> JsonObject:
        """Return the column definition as a JSON object."""
        return {
            "name": self.name,
            "type": self.type,
            "format": self.format,
            "description": self.description,
            "priority": self.priority,
        }


@dataclass(frozen=True, slots=True)
class Printer:
    """The columns of a table, and a function that computes a row from an object and the current time."""

    columns: Sequence[Column]
    cells: Callable[[JsonObject, datetime], list[Any]]
    shape: Any = JsonObject
    """The type that objects are decoded as.

    Kinds with many large objects use a TypedDict with only the fields that the row needs.
    """


NAME = Column("Name", format="name")
AGE = Column("Age")


def columns(*names: str | Column, wide: Iterable[str] = ()) -> tuple[Column, ...]:
    """Return the Name column, followed by the given columns and the `-o wide` columns."""
    plain = [name if isinstance(name, Column) else Column(name) for name in names]
    return (NAME, *plain, *(Column(name, priority=1) for name in wide))


def integer(name: str) -> Column:
    """Return the definition of a `kubectl get` table column that holds integers."""
    return Column(name, type="integer")


def since(time: str | None, now: datetime) -> str:
    """Format the time elapsed since a Kubernetes timestamp, or return `<unknown>` if it is missing."""
    if not time:
        return UNKNOWN
    return (_recent_since if len(time) <= MAX_TIME_LENGTH else _since)(time, now)


def _since(time: str, now: datetime) -> str:
    return format_age((now - parse_datetime(time)).total_seconds())


_recent_since = lru_cache(256)(_since)


def age(obj: JsonObject, now: datetime) -> str:
    """Format the object's age for the Age column."""
    return since(obj["metadata"].get("creationTimestamp"), now)


def name(obj: JsonObject) -> str:
    """Return the object's name."""
    text: str = obj["metadata"].get("name", "")
    return text


def spec(obj: JsonObject) -> JsonObject:
    """Return the object's spec, or an empty dict if it has none."""
    return obj.get("spec") or {}


def status(obj: JsonObject) -> JsonObject:
    """Return the object's status, or an empty dict if it has none."""
    return obj.get("status") or {}


def containers(pod_spec: Mapping[str, Any]) -> tuple[str, str]:
    """Return the container names and the images of a pod spec as two comma-separated strings."""
    entries = pod_spec.get("containers") or ()
    return ",".join(c["name"] for c in entries), ",".join(c.get("image", "") for c in entries)


def label_selector(selector: Mapping[str, Any] | None) -> str:
    """Format a LabelSelector, or return `<none>` if it is empty."""
    return (selector_text(selector) if selector else "") or NONE


def labels(selector: Mapping[str, str] | None) -> str:
    """Format a map of labels as `key=value` pairs, or return `<none>` if it is empty."""
    return ",".join(f"{key}={value}" for key, value in sorted((selector or {}).items())) or NONE


def join_truncated(items: Sequence[str], limit: int = 3) -> str:
    """Join the first `limit` items and count the rest, as in `a,b + 2 more...`."""
    if not items:
        return NONE
    shown = ",".join(items[:limit])
    return f"{shown} + {len(items) - limit} more..." if len(items) > limit else shown
