"""Limits the total footprint of a namespace's objects, because all share the server's memory and store.

The watch caches count the bytes, so the usage needs no scan and no stored state. This is not an admission
plugin, because the size of an object is known only after its managed fields are set.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import NamedTuple

import msgspec

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import EVENTS, NAMESPACES, NODES
from edgekube.api.quantity import parse_size
from edgekube.api.resource import AnyResource
from edgekube.api.validation.cluster.namespace import MAX_STORED_BYTES
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.lib.json_types import JsonObject
from edgekube.lib.problems import Problem, Subject

BASE_BYTES = 128 << 20
BYTES_PER_NODE = 512 << 10
MEMORY_DIVISOR = 8
"""At its highest ceiling, a namespace with the default limit occupies a quarter of the memory."""
LARGE_GROWTH_BYTES = 128 << 10
UNLIMITED = "kube-system"
"""The server keeps its own state in kube-system, including the objects of deleted namespaces."""


def plan_limit(annotations: Mapping[str, str], node_count: int, *, memory_bytes: int) -> int:
    """Return the limit of a namespace in bytes."""
    with suppress(KeyError, ValueError):
        return parse_size(annotations[MAX_STORED_BYTES])
    return min(BASE_BYTES + node_count * BYTES_PER_NODE, memory_bytes // MEMORY_DIVISOR)


def plan_ceiling(request: WriteRequest, meta: JsonObject, *, growth: int, is_new: bool) -> int | None:
    """Return the percentage of the limit from which a write is refused, or None if it never is.

    The writes that existing apps need may exceed the limit. A user can imitate or provoke most of them, so
    they have ceilings too. These differ, so that a flood of one kind leaves room for the more urgent kinds.
    """
    if growth <= 0 or (request.is_trusted and request.target.subresource == "status"):
        return None
    # Operators set an owner on their objects, and `helm rollback` creates a Secret.
    is_managed = meta.get("ownerReferences") or (meta.get("labels") or {}).get("owner") == "helm"
    if is_new and not (request.is_trusted or is_managed):
        return 100
    if growth > LARGE_GROWTH_BYTES:
        return 125
    return 150 if is_new else 200


class _Write(NamedTuple):
    resource: AnyResource
    revision: int
    namespace: str
    growth: int


class NamespaceSizes:
    """Refuses the writes for which a namespace has no room, and reports the full namespaces."""

    def __init__(self, caches: WatchCaches, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._caches = caches
        self._pending = Counter[str]()
        self._uncached: list[_Write] = []
        """The finished writes that their watch cache may not have counted yet."""

    @contextmanager
    def reserve(self, request: WriteRequest, obj: JsonObject, *, growth: int, is_new: bool) -> Iterator[None]:
        """Count `growth` bytes while the block writes an object. Raise Forbidden if there is no room."""
        namespace = request.target.namespace
        percent = plan_ceiling(request, obj["metadata"], growth=growth, is_new=is_new)
        if percent is None or request.target.resource is EVENTS or not request.target.resource.namespaced:
            yield
            return
        if problem := self._problem(namespace, percent):
            raise Forbidden(
                f"the namespace {namespace} is full. {problem.message} Delete objects, or have an "
                f"administrator run: kubectl annotate --overwrite namespace {namespace} "
                f"{MAX_STORED_BYTES}={problem.values['size']}"
            )
        self._pending[namespace] += growth
        try:
            yield
        finally:
            self._pending -= Counter({namespace: growth})
        if not request.dry_run:
            resource = request.target.resource
            self._uncached.append(_Write(resource, self._caches.last_written(resource), namespace, growth))

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each namespace that has reached its limit."""
        for entry in self._caches.of(NAMESPACES).page().entries:
            if problem := self._problem(entry.name, 100):
                yield problem

    def _problem(self, namespace: str, percent: int) -> Problem | None:
        caches = self._caches
        entry = caches.of(NAMESPACES).get("", namespace)
        has_setting = entry and MAX_STORED_BYTES.encode() in entry.members
        meta = msgspec.json.decode(entry.raw)["metadata"] if entry and has_setting else {}
        limit = plan_limit(
            meta.get("annotations") or {}, len(caches.of(NODES)), memory_bytes=self._memory_bytes
        )
        # Events are not in snapshots, and have their own retention.
        events = caches.of(EVENTS).namespace_bytes.get(namespace, 0)
        self._uncached = [each for each in self._uncached if caches.is_behind(each.resource, each.revision)]
        uncached = sum(each.growth for each in self._uncached if each.namespace == namespace)
        used = caches.bytes_in(namespace) - events + self._pending[namespace] + uncached
        if used * 100 < limit * percent or namespace == UNLIMITED:
            return None
        return Problem(
            reason="NamespaceFull",
            subject=Subject(kind="Namespace", namespace=namespace),
            message=f"Its objects use {used / 2**20:.1f} MiB, and the limit is {limit / 2**20:.1f} MiB.",
            values={"size": f"{2 * ((used >> 20) + 1)}Mi"},
        )
