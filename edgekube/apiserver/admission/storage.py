"""Admission plugins for storage objects and Ingresses.

They add protection finalizers, set default classes and restrict volume expansion.
"""

from collections.abc import Sequence

from edgekube.api import quantity
from edgekube.api.helpers.annotations import INGRESS_CLASS_ANNOTATION, STORAGE_CLASS_ANNOTATION
from edgekube.api.helpers.default_classes import DEFAULT_INGRESS_CLASS, DEFAULT_STORAGE_CLASS, is_default
from edgekube.api.kinds.networking_v1 import INGRESS_CLASSES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import AnyResource, Key
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

CREATE = frozenset({"create"})
CLAIMS = frozenset({"persistentvolumeclaims"})
FINALIZERS = {
    "persistentvolumeclaims": "kubernetes.io/pvc-protection",
    "persistentvolumes": "kubernetes.io/pv-protection",
    "volumeattributesclasses.storage.k8s.io": "kubernetes.io/vac-protection",
}


class StorageProtection:
    """Adds the finalizer that protects storage objects from deletion while they are in use.

    It covers PersistentVolumeClaims, PersistentVolumes and VolumeAttributesClasses. Kubernetes calls this
    plugin StorageObjectInUseProtection.
    """

    verbs = CREATE
    resources = frozenset(FINALIZERS)

    async def admit(self, attributes: Attributes) -> None:
        """Add the protection finalizer if the object does not have it."""
        name = FINALIZERS[attributes.target.resource.group_resource]
        finalizers = attributes.obj["metadata"].setdefault("finalizers", [])
        if name not in finalizers:
            finalizers.append(name)

    readmit = admit


class ClaimResize:
    """Allows a claim to grow only if its StorageClass sets allowVolumeExpansion.

    Kubernetes calls this plugin PersistentVolumeClaimResize.
    """

    verbs = frozenset({"update"})
    resources = CLAIMS

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the claim requests more storage and its class does not allow expansion."""
        if attributes.old is None or attributes.subresource:
            return
        requested = _requested_storage(attributes.obj)
        previous = _requested_storage(attributes.old)
        if not requested or not previous or quantity.parse(requested) <= quantity.parse(previous):
            return
        name = attributes.obj["spec"].get("storageClassName") or (
            attributes.obj["metadata"].get("annotations") or {}
        ).get(STORAGE_CLASS_ANNOTATION)
        found = await self._storage.find(STORAGE_CLASSES, Key("", name)) if name else None
        if not (found or {}).get("allowVolumeExpansion"):
            raise attributes.forbid(
                "only dynamically provisioned pvc can be resized and the storageclass that "
                "provisions the pvc must support resize"
            )


def _requested_storage(claim: JsonObject) -> str:
    requests = ((claim.get("spec") or {}).get("resources") or {}).get("requests") or {}
    return str(requests.get("storage", ""))


class DefaultStorageClass:
    """Sets the default StorageClass on claims that do not specify a class.

    If several classes are marked as default, the newest one is used.
    """

    verbs = CREATE
    resources = CLAIMS

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage

    async def admit(self, attributes: Attributes) -> None:
        """Set `spec.storageClassName` if it is absent. An empty string means no class and is kept."""
        obj = attributes.obj
        if "storageClassName" in obj.get("spec", {}) or STORAGE_CLASS_ANNOTATION in (
            obj["metadata"].get("annotations") or {}
        ):
            return
        found = await default_classes(self._storage, STORAGE_CLASSES, DEFAULT_STORAGE_CLASS)
        if found:
            obj.setdefault("spec", {})["storageClassName"] = found[0]["metadata"]["name"]

    readmit = admit


class DefaultIngressClass:
    """Sets the default IngressClass on Ingresses that do not specify a class."""

    verbs = CREATE
    resources = frozenset({"ingresses.networking.k8s.io"})

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage

    async def admit(self, attributes: Attributes) -> None:
        """Set `spec.ingressClassName`. If several classes are marked as default, use the newest one."""
        obj = attributes.obj
        if obj.get("spec", {}).get("ingressClassName") or INGRESS_CLASS_ANNOTATION in (
            obj["metadata"].get("annotations") or {}
        ):
            return
        found = await default_classes(self._storage, INGRESS_CLASSES, DEFAULT_INGRESS_CLASS)
        if found:
            obj.setdefault("spec", {})["ingressClassName"] = found[0]["metadata"]["name"]

    readmit = admit


async def default_classes(
    storage: ObjectStorage, resource: AnyResource, annotation_keys: Sequence[str]
) -> list[JsonObject]:
    """Return the StorageClasses or IngressClasses that are marked as default, newest first."""
    found = [
        tree
        for tree in await storage.all(resource)
        if is_default(tree["metadata"].get("annotations") or {}, annotation_keys)
    ]
    found.sort(key=lambda tree: str(tree["metadata"]["name"]))
    found.sort(key=lambda tree: str(tree["metadata"].get("creationTimestamp", "")), reverse=True)
    return found
