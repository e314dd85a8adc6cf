"""Keeps the display and the input devices of nodes from namespaces that Pod Security confines.

These devices form a node's console. A pod could read its screen and the passwords that are typed on it. It
could also send keystrokes to a shell that is logged in there, so only an administrator can allow them.
"""

from collections.abc import Iterator

from edgekube.api.edge.devices import (
    CONSOLE_ANNOTATION,
    CONSOLE_KINDS,
    DRIVER,
    class_name,
    resource_name,
)
from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.resource import Key
from edgekube.apiserver.admission.podsecurity.plugin import CONTAINERS, PodSecurity
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.lib.json_types import JsonObject


class ConsoleDevices:
    """Rejects a pod or a ResourceClaim that uses a console device which its Namespace does not list."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"pods", "resourceclaims.resource.k8s.io"})
    handles_subresources = True

    def __init__(self, objects: ObjectReader, pod_security: PodSecurity) -> None:
        self._objects = objects
        self._pod_security = pod_security

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the write gives a confined namespace a device without permission."""
        if not (kinds := _new_kinds(attributes)):
            return
        name = attributes.target.namespace
        if namespace := await self._objects.find(NAMESPACES, Key("", name)):
            if not self._pod_security.is_confined(namespace):
                return
            if kinds <= allowed_kinds(namespace):
                return
        raise attributes.forbid(
            f"{' and '.join(map(resource_name, sorted(kinds)))} would give access to the node's console. "
            f"An administrator can allow that with: kubectl annotate namespace {name} --overwrite "
            f"{CONSOLE_ANNOTATION}={','.join(sorted(kinds))}",
            cause="PodSecurityViolated",
        )


def allowed_kinds(namespace: JsonObject) -> set[str]:
    """Return the kinds of console devices that a Namespace's annotation allows."""
    listed = (namespace["metadata"].get("annotations") or {}).get(CONSOLE_ANNOTATION, "")
    return {each.strip() for each in listed.split(",")}.intersection(CONSOLE_KINDS)


def _new_kinds(attributes: Attributes) -> set[str]:
    """Return the kinds of console devices that a write requests, allocates or passes to another pod."""
    obj = attributes.obj
    if attributes.target.resource.group_resource == "pods":
        is_new = attributes.old is None and not attributes.subresource
        limits = set(_limits(obj["spec"])) if is_new else set()
        return {kind for kind in CONSOLE_KINDS if resource_name(kind) in limits}
    if attributes.old is None:
        classes = set(_classes(obj["spec"]))
        return {kind for kind in CONSOLE_KINDS if class_name(kind) in classes}
    # Another DeviceClass can select the same devices, and a claim can be older than its namespace's level.
    return {kind for kind, _ in _holders(obj) - _holders(attributes.old)}


def _limits(pod_spec: JsonObject) -> Iterator[str]:
    for field in CONTAINERS:
        for container in pod_spec.get(field) or ():
            yield from (container.get("resources") or {}).get("limits") or ()


def _classes(claim_spec: JsonObject) -> Iterator[str]:
    for request in (claim_spec.get("devices") or {}).get("requests") or ():
        for choice in (request.get("exactly") or {}, *(request.get("firstAvailable") or ())):
            yield choice.get("deviceClassName", "")


def _holders(claim: JsonObject) -> set[tuple[str, str]]:
    """Return the pairs of a console device and the UID of a pod for which the claim is reserved."""
    status = claim.get("status") or {}
    results = ((status.get("allocation") or {}).get("devices") or {}).get("results") or ()
    return {
        (result["device"], pod["uid"])
        for result in results
        if result["driver"] == DRIVER and result["device"] in CONSOLE_KINDS
        for pod in status.get("reservedFor") or ()
    }
