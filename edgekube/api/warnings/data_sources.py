"""Generates the warning for a data source that is dropped from a claim. Kubernetes drops it silently."""

from collections.abc import Iterator

from edgekube.api.helpers.data_sources import is_source_dropped
from edgekube.lib.json_types import JsonObject


def dropped_source(spec: JsonObject, path: str) -> Iterator[str]:
    """Yield a warning if the spec of a claim or a claim template has a `dataSource` that will be dropped."""
    if is_source_dropped(spec):
        yield (
            f"{path}.dataSource: ignored, so the volume will not be filled from this source. The field "
            "supports only a PersistentVolumeClaim, or a VolumeSnapshot with apiGroup "
            "snapshot.storage.k8s.io. For another kind, create the claim with dataSourceRef and an apiGroup"
        )
