"""The NodeQuota admission plugin, which limits how many objects a node can create.

It covers the resources for which a node chooses the object names.
"""

import time
from collections.abc import Callable, Mapping
from functools import partial

import msgspec

from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.selectors import FieldMatcher, FieldTerm
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.node.identity import PREFIX, node_of
from edgekube.apiserver.node.report_limits import is_mirror

MAX_MIRROR_PODS = 32
MAX_CERTIFICATE_REQUESTS = 8
WRITE_TIMEOUT_SECONDS = 60.0
"""The time after which a write with no reported outcome stops counting, for example after a store outage."""


def _is_mirror_pod_of(entry: CacheEntry, node: str) -> bool:
    return entry.fields.get("spec.nodeName") == node and is_mirror(msgspec.json.decode(entry.raw))


def is_request_of(entry: CacheEntry, node: str) -> bool:
    """Return whether a CertificateSigningRequest was created by the given node."""
    user = PREFIX + node
    return user.encode() in entry.raw and msgspec.json.decode(entry.raw)["spec"].get("username") == user


LIMITS: Mapping[str, tuple[int, str, Callable[[CacheEntry, str], bool]]] = {
    "pods": (MAX_MIRROR_PODS, "mirror pods", _is_mirror_pod_of),
    "certificatesigningrequests.certificates.k8s.io": (
        MAX_CERTIFICATE_REQUESTS,
        "certificate requests",
        is_request_of,
    ),
}
"""Maps a resource to its limit, its name in messages, and a function that checks whether an object belongs to
a node. Events are limited by their retention instead.
"""


class NodeQuota:
    """Limits the number of objects that each node can create.

    Both stored objects and create requests in progress count toward the limit. Users that are not nodes are
    not limited.
    """

    verbs = frozenset({"create"})
    resources = frozenset(LIMITS)

    def __init__(self, caches: WatchCaches) -> None:
        self._caches = caches
        self._pending_writes: dict[object, tuple[tuple[str, str], float]] = {}
        """The resource, node and start time of each write in progress."""

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if a node would exceed its limit on the number of objects of this kind."""
        node = node_of(attributes.user)
        resource = attributes.target.resource
        if not node or attributes.subresource:
            return
        (limit, description, belongs_to) = LIMITS[resource.group_resource]
        key = (resource.group_resource, node)
        # Count the writes before awaiting, because one that finishes meanwhile may be missing from the cache.
        write = object()
        now = time.monotonic()
        self._pending_writes = {
            pending: record
            for pending, record in self._pending_writes.items()
            if now - record[1] < WRITE_TIMEOUT_SECONDS
        }
        self._pending_writes[write] = (key, now)
        writing = sum(write_key == key for write_key, _ in self._pending_writes.values())
        for callbacks in (attributes.on_success, attributes.on_failure):
            callbacks.append(partial(self._release, write))
        cache = await self._caches.fresh(resource)
        fields = FieldMatcher((FieldTerm("spec.nodeName", node),) if resource is PODS else ())
        if writing + sum(belongs_to(entry, node) for entry in cache.page(fields=fields).entries) > limit:
            raise attributes.forbid(f'node "{node}" may have at most {limit} {description}')

    def _release(self, write: object) -> None:
        self._pending_writes.pop(write, None)
