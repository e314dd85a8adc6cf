"""Create and update strategies of PersistentVolumeClaims: `dataSource` and `dataSourceRef` say the same (KEP-1495)."""

from edgekube.lib.json_types import JsonObject

SOURCE = "dataSource"
REFERENCE = "dataSourceRef"
_OLD_KINDS = frozenset({("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")})


def match_data_sources(new: JsonObject, old: JsonObject | None = None) -> None:
    """Fill in each field from the other; a `dataSource` alone of another kind than it ever had is ignored."""
    spec = new["spec"]
    before = (old or {}).get("spec", {})
    if (SOURCE in before) != (REFERENCE in before):
        return  # Stored with one of them, and a spec may not change.
    if REFERENCE in spec:
        if "namespace" not in spec[REFERENCE]:
            spec.setdefault(SOURCE, dict(spec[REFERENCE]))
    elif source := spec.pop(SOURCE, None):
        is_known = (source.get("apiGroup", ""), source["kind"]) in _OLD_KINDS
        if is_known or SOURCE in before:
            spec.update({SOURCE: source, REFERENCE: dict(source)})
