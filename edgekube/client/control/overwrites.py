"""Keep a controller from fighting with another controller that writes the same field.

Two controllers that disagree about a field overwrite each other as fast as they can, which wears out the
server's flash storage and makes the field useless.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.resource import AnyResource, Key
from edgekube.client.base import ApiRequest
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock

CONFLICT_REASON = "StatusConflict"
FIRST_DELAY_SECONDS = 30.0
MAX_DELAY_SECONDS = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _Write:
    value: object
    time: float
    pause_seconds: float
    """The time after this write during which the same value must not be written again."""


class OverwriteBackoff:
    """Delays a write when a controller has to write the same value to an object again and again.

    A new value is never delayed, and neither is the first repair of a value. Further repairs wait for 30
    seconds, and the delay doubles up to one hour.
    """

    def __init__(self, tick: Clock) -> None:
        self._tick = tick
        self._writes: dict[Key, _Write] = {}

    def delay(self, key: Key, value: object) -> float:
        """Return the seconds to wait before `value` may be written, or 0 if it may be written now."""
        last = self._writes.get(key)
        if last is None or last.value != value:
            return 0.0
        return max(0.0, last.time + last.pause_seconds - self._tick())

    def record(self, key: Key, value: object) -> None:
        """Record a successful write of `value`."""
        last = self._writes.get(key)
        now = self._tick()
        pause = 0.0
        if last is not None and last.value == value and now - last.time < 2 * MAX_DELAY_SECONDS:
            pause = min(max(2 * last.pause_seconds, FIRST_DELAY_SECONDS), MAX_DELAY_SECONDS)
        self._writes[key] = _Write(value=value, time=now, pause_seconds=pause)

    def forget(self, key: Key) -> None:
        """Discard the record of an object that was deleted or that the controller no longer manages."""
        self._writes.pop(key, None)


class _Entry(msgspec.Struct, frozen=True, rename="camel"):
    manager: str = ""
    fields_v1: dict[str, Any] = {}


class FieldOwners(msgspec.Struct, frozen=True, rename="camel"):
    """The `metadata.managedFields` of one version of an object, which the typed objects omit."""

    resource_version: str = ""
    managed_fields: tuple[_Entry, ...] = ()

    def of(self, path: Sequence[str]) -> frozenset[str]:
        """Return the managers of a field. `path` is in the FieldsV1 format, such as `("f:status",)`."""
        return frozenset(entry.manager for entry in self.managed_fields if _contains(entry.fields_v1, path))


class _Object(msgspec.Struct):
    metadata: FieldOwners


async def read_field_owners(client: Client, resource: AnyResource, key: Key) -> FieldOwners:
    """Read from the API server which field managers wrote the fields of an object.

    Raises:
        NotFound: The object does not exist.
    """
    request = ApiRequest(verb="get", resource=resource, namespace=key.namespace, name=key.name)
    return msgspec.json.decode(await client.transport.do(request), type=_Object).metadata


def _contains(fields: Mapping[str, Any], path: Sequence[str]) -> bool:
    return not path or (path[0] in fields and _contains(fields[path[0]], path[1:]))
