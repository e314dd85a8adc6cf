"""Keeps a deleted VolumeAttributesClass for as long as a claim or volume refers to it.

This is Kubernetes' vac-protection (KEP-3751).
"""

from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES
from edgekube.api.kinds.storage_v1 import VOLUME_ATTRIBUTES_CLASSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext

FINALIZER = "kubernetes.io/vac-protection"


def classes_of(user: core_v1.PersistentVolume | core_v1.PersistentVolumeClaim) -> list[Key]:
    """Return the keys of the VolumeAttributesClasses that a volume or claim refers to.

    For a claim, this includes its current class and the target of a modification in progress.
    """
    names = [user.spec.volume_attributes_class_name]
    if isinstance(status := user.status, core_v1.PersistentVolumeClaimStatus):
        names.append(status.current_volume_attributes_class_name)
        if status.modify_volume_status:
            names.append(status.modify_volume_status.target_volume_attributes_class_name)
    return [Key("", name) for name in names if name]


class AttributesClassReconciler:
    """Manages the protection finalizer of each VolumeAttributesClass."""

    def __init__(self, context: ControllerContext) -> None:
        self.classes = context.informers.of(VOLUME_ATTRIBUTES_CLASSES)
        self.claims = context.informers.of(PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(PERSISTENT_VOLUMES)
        self._users = (Index(self.claims, classes_of), Index(self.volumes, classes_of))
        self._writer = ObjectWriter(context.client, self.classes)

    async def reconcile(self, key: Key) -> float | None:
        """Add or remove the protection finalizer of one VolumeAttributesClass.

        The finalizer is added if it is missing, and removed once the class is being deleted and is unused.
        """
        if (attributes_class := self.classes.get(key)) is None:
            return None
        meta = attributes_class.metadata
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
    """Create the controller that protects VolumeAttributesClasses while they are in use."""
    reconciler = AttributesClassReconciler(context)
    controller = Controller("attributes-class-protection", reconciler)
    controller.watch(reconciler.classes, lambda each: [key_of(each)])
    controller.watch(reconciler.claims, classes_of)
    controller.watch(reconciler.volumes, classes_of)
    return controller
