"""The admission plugin that warns about the local volumes of a Node that is deleted."""

import msgspec

from edgekube.api.helpers.persistent_volumes import is_stored_on_node
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUMES
from edgekube.api.types import core_v1
from edgekube.apiserver.base.admission import Attributes, ObjectReader


class StrandedVolumesWarning:
    """Adds a warning to `kubectl delete node`. It never rejects the deletion."""

    verbs = frozenset({"delete"})
    resources = frozenset({"nodes"})

    def __init__(self, objects: ObjectReader) -> None:
        self._objects = objects

    async def validate(self, attributes: Attributes) -> None:
        """Count the volumes on the node. The user may lack the permission to read their names."""
        labels = (attributes.old or attributes.obj)["metadata"].get("labels") or {}
        count = 0
        async for tree in self._objects.iterate(PERSISTENT_VOLUMES, ""):
            volume = msgspec.convert(tree, core_v1.PersistentVolume)
            count += is_stored_on_node(volume, attributes.name, labels=labels)
        if count:
            attributes.warnings.append(
                f"node {attributes.name} holds the data of {count} local volume{'s' if count > 1 else ''}. "
                "Switch its board off, and keep its disk until `edgekube volume list` shows no problem"
            )
