"""NodeQuota: limits the number of objects that a node creates under names of its own choice."""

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
WRITE_SECONDS = 60.0
"""After which a write counts no more whose outcome was never told, as when the store went away."""


def _is_mirror_pod_of(entry: CacheEntry, node: str) -> bool:
    return entry.fields.get("spec.nodeName") == node and is_mirror(msgspec.json.decode(entry.raw))


def is_request_of(entry: CacheEntry, node: str) -> bool:
    """Tell whether a node made a CertificateSigningRequest."""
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
"""By resource: how many, of what, and whether an object counts for a node. Events have a retention instead."""


class NodeQuota:
    """Counts stored objects and writes under way; other users pass."""

    verbs = frozenset({"create"})
    resources = frozenset(LIMITS)

    def __init__(self, caches: WatchCaches) -> None:
        self._caches = caches
        self._writing: dict[object, tuple[tuple[str, str], float]] = {}
        """Of each write under way: resource and node, and when it began."""

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden for one too many."""
        node = node_of(attributes.user)
        row = attributes.target.row
        if not node or attributes.subresource:
            return
        (limit, what, counts) = LIMITS[row.group_resource]
        key = (row.group_resource, node)
        # Before the wait: a write that ends meanwhile may be missing from the cache.
        write = object()
        now = time.monotonic()
        self._writing = {each: at for each, at in self._writing.items() if now - at[1] < WRITE_SECONDS}
        self._writing[write] = (key, now)
        writing = sum(whose == key for whose, _ in self._writing.values())
        for callbacks in (attributes.on_success, attributes.on_failure):
            callbacks.append(partial(self._release, write))
        cache = await self._caches.fresh(row)
        fields = FieldMatcher((FieldTerm("spec.nodeName", node),) if row is PODS else ())
        if writing + sum(counts(entry, node) for entry in cache.page(fields=fields).entries) > limit:
            raise attributes.forbid(f'node "{node}" may have at most {limit} {what}')

    def _release(self, write: object) -> None:
        self._writing.pop(write, None)
