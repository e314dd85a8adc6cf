"""Admission of storage and Ingresses: protection finalizers, default classes, volume expansion."""

from collections.abc import Sequence

from edgekube.api import quantity
from edgekube.api.helpers.annotations import INGRESS_CLASS_ANNOTATION, STORAGE_CLASS_ANNOTATION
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
DEFAULT_CLASS_ANNOTATIONS = (
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
)
DEFAULT_INGRESS_CLASS_ANNOTATIONS = ("ingressclass.kubernetes.io/is-default-class",)


class StorageProtection:
    """Adds the finalizer that protects claims, volumes and their attribute classes in use (StorageObjectInUseProtection)."""

    verbs = CREATE
    resources = frozenset(FINALIZERS)

    async def admit(self, attributes: Attributes) -> None:
        """Add the finalizer."""
        name = FINALIZERS[attributes.target.row.group_resource]
        finalizers = attributes.obj["metadata"].setdefault("finalizers", [])
        if name not in finalizers:
            finalizers.append(name)


class ClaimResize:
    """Allows a claim to grow only if its class has allowVolumeExpansion (PersistentVolumeClaimResize)."""

    verbs = frozenset({"update"})
    resources = CLAIMS

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden when the volume cannot grow."""
        if attributes.old is None or attributes.subresource:
            return
        wanted = _asked(attributes.obj)
        had = _asked(attributes.old)
        if not wanted or not had or quantity.parse(wanted) <= quantity.parse(had):
            return
        name = attributes.obj["spec"].get("storageClassName") or (
            attributes.obj["metadata"].get("annotations") or {}
        ).get(STORAGE_CLASS_ANNOTATION)
        found = await self._storage.find(STORAGE_CLASSES, Key("", name)) if name else None
        if not (found or {}).get("allowVolumeExpansion"):
            raise attributes.forbid(
                "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must "
                "support resize"
            )


def _asked(claim: JsonObject) -> str:
    requests = ((claim.get("spec") or {}).get("resources") or {}).get("requests") or {}
    return str(requests.get("storage", ""))


class DefaultStorageClass:
    """Sets the default StorageClass of claims that name none; of several the newest."""

    verbs = CREATE
    resources = CLAIMS

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage

    async def admit(self, attributes: Attributes) -> None:
        """Set spec.storageClassName when absent; "" means no class."""
        obj = attributes.obj
        if "storageClassName" in obj.get("spec", {}) or STORAGE_CLASS_ANNOTATION in (
            obj["metadata"].get("annotations") or {}
        ):
            return
        found = await _defaults(self._storage, STORAGE_CLASSES, DEFAULT_CLASS_ANNOTATIONS)
        if found:
            obj.setdefault("spec", {})["storageClassName"] = found[0]["metadata"]["name"]


class DefaultIngressClass:
    """Sets the default IngressClass of Ingresses that name none."""

    verbs = CREATE
    resources = frozenset({"ingresses.networking.k8s.io"})

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage

    async def admit(self, attributes: Attributes) -> None:
        """Fill in spec.ingressClassName; raises Forbidden when several are the default."""
        obj = attributes.obj
        if obj.get("spec", {}).get("ingressClassName") or INGRESS_CLASS_ANNOTATION in (
            obj["metadata"].get("annotations") or {}
        ):
            return
        found = await _defaults(self._storage, INGRESS_CLASSES, DEFAULT_INGRESS_CLASS_ANNOTATIONS)
        if len(found) > 1:
            raise attributes.forbid(f"{len(found)} default IngressClasses were found, only 1 allowed")
        if found:
            obj.setdefault("spec", {})["ingressClassName"] = found[0]["metadata"]["name"]


async def _defaults(storage: ObjectStorage, row: AnyResource, marks: Sequence[str]) -> list[JsonObject]:
    """Return the classes marked as default, the newest first."""
    found = [
        tree
        for tree in await storage.all(row)
        if any((tree["metadata"].get("annotations") or {}).get(mark) == "true" for mark in marks)
    ]
    found.sort(key=lambda tree: str(tree["metadata"]["name"]))
    found.sort(key=lambda tree: str(tree["metadata"].get("creationTimestamp", "")), reverse=True)
    return found
