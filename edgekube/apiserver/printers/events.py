"""Table printers for Events and Leases."""

from datetime import datetime
from typing import Any

from edgekube.api.conversion import convert
from edgekube.apiserver.printers.base import AGE, Column, Printer, age, columns, name, since, spec
from edgekube.lib.json_types import JsonObject


def _source(event: JsonObject) -> str:
    source = event.get("source") or {}
    component = source.get("component") or event.get("reportingComponent", "")
    host = source.get("host") or event.get("reportingInstance", "")
    return f"{component}, {host}" if host else component


def event_cells(event: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an Event."""
    series = event.get("series") or {}
    first = event.get("firstTimestamp") or event.get("eventTime")
    last = series.get("lastObservedTime") or event.get("lastTimestamp") or first
    regarding = event.get("involvedObject") or {}
    object_name = f"{regarding.get('kind', '').lower()}/{regarding.get('name', '')}"
    count = series.get("count") or event.get("count") or 1
    return [
        since(last, now),
        event.get("type", ""),
        event.get("reason", ""),
        object_name,
        regarding.get("fieldPath", ""),
        _source(event),
        (event.get("message") or "").strip(),
        since(first, now),
        count,
        name(event),
    ]


def lease_cells(lease: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Lease."""
    return [name(lease), spec(lease).get("holderIdentity", ""), age(lease, now)]


EVENTS = "events.k8s.io/v1"
EVENT_COLUMNS = (
    Column("Last Seen"),
    Column("Type"),
    Column("Reason"),
    Column("Object"),
    Column("Subobject", priority=1),
    Column("Source", priority=1),
    Column("Message"),
    Column("First Seen", priority=1),
    Column("Count", priority=1),
    Column("Name", format="name", priority=1),
)

PRINTERS = {
    "events": Printer(EVENT_COLUMNS, event_cells),
    "events.events.k8s.io": Printer(
        EVENT_COLUMNS,
        lambda event, now: event_cells(convert({"kind": "Event", "apiVersion": EVENTS, **event}, "v1"), now),
    ),
    "leases.coordination.k8s.io": Printer(columns("Holder", AGE), lease_cells),
}
