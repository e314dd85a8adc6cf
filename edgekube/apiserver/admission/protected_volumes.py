"""The admission plugin that warns about deleted files when a write gives a volume its protection.

It predicts `is_protected` of the local volume controller. Copies come from a claim's annotation, from its
StorageClass, or from another claim of the same pod. Backups cover all claims except ephemeral ones.
"""

from contextlib import suppress

import msgspec

from edgekube.api.edge.backups import configuration_in
from edgekube.api.edge.volume_settings import ANNOTATIONS, DELETION_WARNING, PROVISIONERS, parse_setting
from edgekube.api.helpers.annotations import STORAGE_CLASS_ANNOTATION
from edgekube.api.helpers.default_classes import DEFAULT_STORAGE_CLASS
from edgekube.api.helpers.pod_references import BACKUP_SECRET
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, SECRETS
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.apiserver.admission.podsecurity.plugin import TEMPLATE_PATHS, get_path
from edgekube.apiserver.admission.storage import default_classes
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

CLAIMS = PERSISTENT_VOLUME_CLAIMS.group_resource
CLASSES = STORAGE_CLASSES.group_resource
MAX_CLAIMS = 16
"""Limits the objects that are read for each kind of volume in one pod."""


class ProtectedVolumeWarning:
    """Adds a warning if an object protects more volumes than before. It never rejects the write."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({CLAIMS, CLASSES, "secrets", "pods", *TEMPLATE_PATHS})

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage

    async def validate(self, attributes: Attributes) -> None:
        """Compare the object with its previous version."""
        resource = attributes.target.resource.group_resource
        count = await self._count(resource, attributes.obj)
        if count and (attributes.old is None or count > await self._count(resource, attributes.old)):
            attributes.warnings.append(DELETION_WARNING)

    async def _count(self, resource: str, tree: JsonObject) -> int:
        meta = tree["metadata"]
        if resource == CLAIMS:
            return await self._is_protected(tree)
        if resource == CLASSES:
            return tree.get("provisioner") in PROVISIONERS and _has_copies(_parameter(tree))
        if resource == "secrets":
            return Key(meta.get("namespace", ""), meta.get("name", "")) == BACKUP_SECRET and _has_destination(
                tree
            )
        volumes = get_path(tree, (*TEMPLATE_PATHS.get(resource, ()), "spec")).get("volumes") or []
        templates = get_path(tree, ("spec",)).get("volumeClaimTemplates") or []
        return await self._count_in_pod(volumes, templates[:MAX_CLAIMS], namespace=meta.get("namespace", ""))

    async def _count_in_pod(
        self, volumes: list[JsonObject], templates: list[JsonObject], *, namespace: str
    ) -> int:
        """Count the protected claim templates, and the claims that only their siblings protect."""
        ephemeral = [
            claim for each in volumes if (claim := get_path(each, ("ephemeral", "volumeClaimTemplate")))
        ]
        count = sum([await self._is_protected(each, is_ephemeral=True) for each in ephemeral[:MAX_CLAIMS]])
        count += sum([await self._is_protected(each) for each in templates])
        names = [
            name for each in volumes if (name := get_path(each, ("persistentVolumeClaim",)).get("claimName"))
        ]
        if len(names) + len(templates) < 2:
            return count
        found = [
            await self._storage.find(PERSISTENT_VOLUME_CLAIMS, Key(namespace, name))
            for name in names[:MAX_CLAIMS]
        ]
        claims = [*templates, *filter(None, found)]
        if any(_has_copies(_annotation(each)) for each in claims):
            for claim in claims:
                if not _annotation(claim) and await self._local_class(claim):
                    count += not await self._is_protected(claim)
        return count

    async def _is_protected(self, claim: JsonObject, *, is_ephemeral: bool = False) -> bool:
        storage_class = await self._local_class(claim)
        if storage_class is None:
            return False
        return _has_copies(_annotation(claim) or _parameter(storage_class)) or (
            not is_ephemeral and _has_destination(await self._storage.find(SECRETS, BACKUP_SECRET))
        )

    async def _local_class(self, claim: JsonObject) -> JsonObject | None:
        """Return the claim's class, {} if it may be created later, or None if the volume is not local."""
        spec = get_path(claim, ("spec",))
        name = _annotation(claim, STORAGE_CLASS_ANNOTATION) or spec.get("storageClassName")
        if name is None:
            found = next(
                iter(await default_classes(self._storage, STORAGE_CLASSES, DEFAULT_STORAGE_CLASS)), None
            )
        elif name:
            found = await self._storage.find(STORAGE_CLASSES, Key("", name))
        else:
            return None
        if found is None:
            return {}
        return found if found.get("provisioner") in PROVISIONERS else None


def _annotation(claim: JsonObject, key: str = ANNOTATIONS["copies"]) -> str:
    return str(get_path(claim, ("metadata", "annotations")).get(key, ""))


def _parameter(storage_class: JsonObject) -> str:
    return str(get_path(storage_class, ("parameters",)).get("copies", ""))


def _has_copies(text: str) -> bool:
    with suppress(ValueError):
        return parse_setting("copies", text) > 1
    return False


def _has_destination(secret: JsonObject | None) -> bool:
    with suppress(ValueError, msgspec.ValidationError):
        return bool(secret and configuration_in(msgspec.convert(secret, core_v1.Secret)).destination.url)
    return False
