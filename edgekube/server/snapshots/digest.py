"""Compute a digest of a cluster's lasting data, to decide whether a new snapshot is needed.

The store's revision cannot be used, because every restart rewrites the status of nodes, pods and workloads,
and encrypts Secrets again. The digest leaves out everything that nodes and controllers derive again after a
restore.
"""

import hashlib
from collections.abc import Iterable, Mapping

import msgspec

from edgekube.api.kinds.core_v1 import ENDPOINTS, NODES
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.resource import Durability
from edgekube.api.scheme import Scheme
from edgekube.apiserver.cache.store_keys import ROOT, prefix_of
from edgekube.apiserver.store.base import Record

DERIVED_METADATA = ("managedFields", "resourceVersion")
CONDITION_TAINT_PREFIX = "node.kubernetes.io/"
CONTROLLER_LABELS = {
    "endpointslice.kubernetes.io/managed-by": "-controller.k8s.io",
    "endpoints.kubernetes.io/managed-by": "endpoint-controller",
}
"""The labels that mark the endpoints that a controller derives, with the end of their values."""


def volatile_prefixes() -> tuple[str, ...]:
    """Return the key prefixes of the objects that are kept only in memory, such as Events."""
    return tuple(prefix_of(each) for each in Scheme() if each.durability is Durability.VOLATILE)


class DataDigest:
    """A digest of the identity files `files` and of the records that are added in key order."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        self._hash = hashlib.sha256(msgspec.msgpack.encode(sorted(files.items())))
        self._built_in = tuple(map(prefix_of, Scheme()))
        self._volatile = volatile_prefixes()

    def add(self, records: Iterable[Record]) -> None:
        """Add records whose values are decrypted."""
        for record in records:
            if record.key.startswith(ROOT) and not record.key.startswith(self._volatile):
                data = _lasting_part(record) if record.key.startswith(self._built_in) else record.value
                if data is not None:
                    self._hash.update(msgspec.msgpack.encode((record.key, data), order="sorted"))

    def result(self) -> bytes:
        """Return the digest of everything that was added."""
        return self._hash.digest()


def _lasting_part(record: Record) -> object:
    """Return the fields of a built-in object that cannot be derived, or None if the whole object can be."""
    try:
        tree = msgspec.json.decode(record.value)
        meta = tree["metadata"]
    except (msgspec.DecodeError, LookupError, TypeError):
        return record.value
    if record.key.startswith((prefix_of(ENDPOINTS), prefix_of(ENDPOINT_SLICES))):
        labels = meta.get("labels") or {}
        if any(labels.get(name, "").endswith(end) for name, end in CONTROLLER_LABELS.items()):
            return None
    tree.pop("status", None)
    for name in DERIVED_METADATA:
        meta.pop(name, None)
    if record.key.startswith(prefix_of(NODES)):
        spec = tree.setdefault("spec", {})
        taints = spec.get("taints") or ()
        spec["taints"] = [each for each in taints if not each["key"].startswith(CONDITION_TAINT_PREFIX)]
    return msgspec.json.encode(tree, order="sorted")
