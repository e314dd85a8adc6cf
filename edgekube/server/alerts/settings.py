"""Defines the Secret that holds one destination of alerts, together with what it has received.

The CLI imports this module, so it must work on every operating system.
"""

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_json

NAME_PREFIX = "alert-"


class Notice(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """The part of a problem that a message needs after the problem has left the list."""

    reason: str
    namespace: str = ""
    name: str
    summary: str
    node: str = ""
    """One of the nodes on which the problem of a workload occurs."""


class Status(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """The state that the leader keeps in the key `status`, so that the next leader continues from it."""

    sent: dict[str, Notice] = {}
    """The problems that the destination has received as new but not yet as resolved, by ID."""
    unsent: dict[str, Notice] = {}
    """The problems that could not be delivered yet, by ID."""
    gone: frozenset[str] = frozenset()
    """The IDs of those problems that a leader has seen disappear, but has not reported as resolved yet."""
    error: str | None = None
    """The cause of the last attempt's failure, "" after a success, or None before the first attempt."""
    test: str = ""
    """The last value of `Destination.test` that the leader has acted on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """A service that receives either messages or heartbeats."""

    name: str
    url: str = field(repr=False)
    is_heartbeat: bool
    test: str
    """Each new value requests one test."""
    status: Status


def parse_destination(secret_name: str, data: Mapping[str, str]) -> Destination:
    """Parse the base64 values of a Secret. A damaged status is dropped, which repeats the open problems."""
    values = {key: base64.b64decode(value).decode(errors="replace").strip() for key, value in data.items()}
    try:
        status = decode_json(values.get("status", "{}").encode(), Status)
    except MalformedData:
        status = Status()
    return Destination(
        name=secret_name.removeprefix(NAME_PREFIX),
        url=values.get("heartbeat-url", values.get("url", "")),
        is_heartbeat="heartbeat-url" in values,
        test=values.get("test", ""),
        status=status,
    )
