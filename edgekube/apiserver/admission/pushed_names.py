"""Keeps users from pushing their own code under an image name that an admission policy trusts.

Policies check the image names in a pod's spec, and a push changes what such a name stands for.
"""

import msgspec

from edgekube.api.edge.pushed_images import short_image_name
from edgekube.api.kinds.admissionregistration_v1 import VALIDATING_POLICIES, VALIDATING_WEBHOOKS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.lib.json_types import JsonObject
from edgekube.lib.oci.reference import canonical_host, parse_reference

_POD_RESOURCES = frozenset({"*", "*/*", "pods", "pods/*"})


def plan_claimed_registry(image: str, *, has_image_policy: bool) -> str:
    """Return the registry that a push of this name would stand in for, or "" if any user may push it.

    A name without a slash can be the user's own app or an official image on Docker Hub. The server cannot
    distinguish them, so such a name is free only in a cluster that does not check image names.
    """
    host = parse_reference(image).host
    if host == "localhost" or not (has_image_policy or "/" in short_image_name(image)):
        return ""
    return canonical_host(host)


class PushedImageNames:
    """Requires the permission `push` on `registries` to give content to a name in a registry."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({PUSHED_IMAGES.group_resource})
    handles_subresources = True

    def __init__(self, objects: ObjectReader, authorization: AuthorizerChain) -> None:
        self._objects = objects
        self._authorization = authorization

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the write changes the content of a name that its user may not push."""
        new = attributes.obj
        old = attributes.old
        if attributes.deleted or (old and old["spec"] == new["spec"] and _digests(new) <= _digests(old)):
            return
        image = new["spec"]["image"]
        registry = plan_claimed_registry(image, has_image_policy=await self._has_image_policy())
        # The permission must be cluster-wide, because a tenant may have all permissions in its namespace.
        access = AccessRequest(verb="push", group=PUSHED_IMAGES.group, plural="registries", name=registry)
        if registry and not self._authorization.allows(attributes.user, access):
            raise attributes.forbid(
                f"the name {image} belongs to the registry {registry}, which an admission policy may trust. "
                f"Name the image localhost/{image.rpartition('/')[2]}, or have an administrator grant you "
                f'the verb "push" on registries.{PUSHED_IMAGES.group}/{registry} in a ClusterRole'
            )

    async def _has_image_policy(self) -> bool:
        """Return whether a validating policy or webhook may check the images of pods in any namespace."""
        for policy in await self._objects.list(VALIDATING_POLICIES, ""):
            spec = policy["spec"]
            if _matches_pods(spec.get("matchConstraints", {}).get("resourceRules")) and (
                b"image" in msgspec.json.encode(spec)
            ):
                return True
        return any(
            _matches_pods(webhook.get("rules"))
            for configuration in await self._objects.list(VALIDATING_WEBHOOKS, "")
            for webhook in configuration.get("webhooks") or ()
        )


def _matches_pods(rules: list[JsonObject] | None) -> bool:
    return any(
        {"", "*"}.intersection(rule["apiGroups"]) and _POD_RESOURCES.intersection(rule["resources"])
        for rule in rules or ()
    )


def _digests(pushed: JsonObject) -> set[str]:
    spec = pushed["spec"]
    retained = pushed.get("status", {}).get("retainedDigests", ())
    return {spec["digest"], *spec.get("previousDigests", ()), *retained}
