"""Decides which data sources the API server drops from a PersistentVolumeClaim (KEP-1495)."""

from edgekube.lib.json_types import JsonObject

SOURCE = "dataSource"
REFERENCE = "dataSourceRef"
_KNOWN_KINDS = frozenset({("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")})


def is_source_dropped(spec: JsonObject) -> bool:
    """Return whether a claim's spec has only `dataSource`, with neither a claim nor a VolumeSnapshot."""
    source = spec.get(SOURCE)
    if source is None or REFERENCE in spec:
        return False
    return (source.get("apiGroup", ""), source.get("kind")) not in _KNOWN_KINDS
