"""The admission plugin that ties each PushedImage to the repository of its namespace."""

import re

import msgspec

from edgekube.api.edge.pushed_images import REGISTRY_SUBRESOURCE, REPOSITORY_ANNOTATION, namespace_repository
from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.lib.json_types import JsonObject

_UID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"


class ImageRepositories:
    """Sets the repository of a new PushedImage, and keeps that of existing PushedImages and namespaces."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({NAMESPACES.group_resource, PUSHED_IMAGES.group_resource})
    handles_subresources = True

    def __init__(self, objects: ObjectReader, authorization: AuthorizerChain) -> None:
        self._objects = objects
        self._authorization = authorization

    async def admit(self, attributes: Attributes) -> None:
        """Set the annotation. Raise Forbidden if a new namespace names a repository that it may not have."""
        if attributes.old is not None:
            _set_repository(attributes.obj, _repository_in(attributes.old))
        elif attributes.target.resource.plural == NAMESPACES.plural:
            await self._admit_new_namespace(attributes)
        elif tree := await self._objects.find(NAMESPACES, Key("", attributes.target.namespace)):
            _set_repository(attributes.obj, namespace_repository(msgspec.convert(tree, core_v1.Namespace)))
        else:
            raise attributes.forbid(f"the namespace {attributes.target.namespace} does not exist")

    async def readmit(self, attributes: Attributes) -> None:
        """Do the same after a webhook or a policy has changed the object."""
        await self.admit(attributes)

    async def _admit_new_namespace(self, attributes: Attributes) -> None:
        if attributes.replaces_quarantined and (
            images := await self._objects.list(PUSHED_IMAGES, attributes.name)
        ):
            # The replacement gets a new UID, but the namespace still has its images.
            _set_repository(attributes.obj, _repository_in(images[0]))
            return
        if (repository := _repository_in(attributes.obj)) is None:
            return
        field = f"metadata.annotations[{REPOSITORY_ANNOTATION}]"
        if not re.fullmatch(rf"{re.escape(attributes.name)}\.{_UID}", repository):
            raise attributes.forbid(f"{field} must be {attributes.name}.UID. Remove the annotation")
        access = AccessRequest(
            verb="get",
            group=PUSHED_IMAGES.group,
            plural=PUSHED_IMAGES.plural,
            subresource=REGISTRY_SUBRESOURCE,
        )
        if not self._authorization.allows(attributes.user, access):
            raise attributes.forbid(
                f"{field} gives access to the images of a deleted namespace, so it needs the permission to "
                "get pushedimages/registry in all namespaces. Remove the annotation"
            )


def _repository_in(obj: JsonObject) -> str | None:
    annotations: dict[str, str] = (obj.get("metadata") or {}).get("annotations") or {}
    return annotations.get(REPOSITORY_ANNOTATION)


def _set_repository(obj: JsonObject, repository: str | None) -> None:
    if repository == _repository_in(obj):
        return
    meta = obj.setdefault("metadata", {})
    annotations = dict(meta.pop("annotations", None) or {})
    if repository is None:
        del annotations[REPOSITORY_ANNOTATION]
    else:
        annotations[REPOSITORY_ANNOTATION] = repository
    if annotations:
        meta["annotations"] = annotations
