"""Keeps `dataSource` and `dataSourceRef` of a PersistentVolumeClaim in sync (KEP-1495)."""

from edgekube.api.helpers.data_sources import REFERENCE, SOURCE, is_source_dropped
from edgekube.lib.json_types import JsonObject


def match_data_sources(new: JsonObject, old: JsonObject | None = None) -> None:
    """Fill in a PersistentVolumeClaim's `dataSource` from `dataSourceRef`, or the reverse.

    If only `dataSource` is set and it refers to neither a claim nor a VolumeSnapshot, it is dropped.
    """
    spec = new["spec"]
    before = (old or {}).get("spec", {})
    if (SOURCE in before) != (REFERENCE in before):
        return  # The stored spec has only one of the fields and is immutable.
    if REFERENCE in spec:
        if "namespace" not in spec[REFERENCE]:
            spec.setdefault(SOURCE, dict(spec[REFERENCE]))
    elif is_source_dropped(spec) and SOURCE not in before:
        del spec[SOURCE]
    elif source := spec.pop(SOURCE, None):
        spec.update({SOURCE: source, REFERENCE: dict(source)})
