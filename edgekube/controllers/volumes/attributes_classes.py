"""Keeps a deleted VolumeAttributesClass for as long as a claim or a volume names it (vac-protection, KEP-3751)."""

from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES
from edgekube.api.kinds.storage_v1 import VOLUME_ATTRIBUTES_CLASSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.control.index import Index
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext

FINALIZER = "kubernetes.io/vac-protection"


def classes_of(user: core_v1.PersistentVolume | core_v1.PersistentVolumeClaim) -> list[Key]:
    """Return the class that is asked for; of a claim also the one it has, and the one it is being given."""
    names = [user.spec.volume_attributes_class_name]
    if isinstance(status := user.status, core_v1.PersistentVolumeClaimStatus):
        names.append(status.current_volume_attributes_class_name)
        if status.modify_volume_status:
            names.append(status.modify_volume_status.target_volume_attributes_class_name)
    return [Key("", name) for name in names if name]


class AttributesClassReconciler:
    """Keys are classes."""

    def __init__(self, context: ControllerContext) -> None:
        self.classes = context.informers.of(VOLUME_ATTRIBUTES_CLASSES)
        self.claims = context.informers.of(PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(PERSISTENT_VOLUMES)
        self._users = (Index(self.claims, classes_of), Index(self.volumes, classes_of))
        self._writer = ObjectWriter(context.client, self.classes)

    async def reconcile(self, key: Key) -> float | None:
        """Remove the finalizer of a deleted class that nothing uses; give it to one that was stored without."""
        if (found := self.classes.get(key)) is None:
            return None
        meta = found.metadata
        finalizers = [name for name in meta.finalizers if name != FINALIZER]
        if not meta.deletion_timestamp:
            finalizers.append(FINALIZER)
        elif any(index.count(key) for index in self._users):
            return None
        if set(finalizers) != set(meta.finalizers):
            await self._writer.patch(
                key, {"metadata": {"resourceVersion": meta.resource_version, "finalizers": finalizers}}
            )
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = AttributesClassReconciler(context)
    controller = Controller("attributes-class-protection", logic)
    controller.watch(logic.classes, lambda each: [key_of(each)])
    controller.watch(logic.claims, classes_of)
    controller.watch(logic.volumes, classes_of)
    return controller
