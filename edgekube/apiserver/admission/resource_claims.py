"""Authorizes the privileged fields of ResourceClaims.

These are requests for admin access to devices (KEP-5018) and the individual parts of a claim's status
(KEP-4817).
"""

from collections.abc import Iterator, Sequence

from edgekube.api.errors import Cause
from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.resource import Key
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import NODE_NAME_EXTRA
from edgekube.apiserver.registry import errors
from edgekube.lib.json_types import JsonObject

ADMIN_LABEL = "resource.kubernetes.io/admin-access"


class ResourceClaimAccess:
    """Checks admin access requests and status updates of ResourceClaims and their templates."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"resourceclaims.resource.k8s.io", "resourceclaimtemplates.resource.k8s.io"})
    handles_subresources = True

    def __init__(self, objects: ObjectReader, authorization: AuthorizerChain) -> None:
        self._objects = objects
        self._authorization = authorization

    async def validate(self, attributes: Attributes) -> None:
        """Raise Invalid if the request sets admin access or a status field without permission."""
        if field := next(_admin_fields(attributes), ""):
            namespace = await self._objects.find(NAMESPACES, Key("", attributes.target.namespace))
            if not namespace or namespace["metadata"].get("labels", {}).get(ADMIN_LABEL) != "true":
                reason = (
                    f"admin access to devices requires the `{ADMIN_LABEL}: true` label on the "
                    "containing namespace"
                )
                raise _forbidden_field_error(attributes, field, reason=reason)
        if attributes.subresource != "status" or attributes.old is None:
            return
        status = attributes.obj.get("status", {})
        old_status = attributes.old.get("status", {})
        for name in ("allocation", "reservedFor"):
            if status.get(name) != old_status.get(name):
                self._require(attributes, name, prefixes=("",))
        if "allocation" in status:
            devices = status.get("devices", [])
            old_devices = old_status.get("devices", [])
            local = _node_of(status["allocation"]) in attributes.user.extra.get(NODE_NAME_EXTRA, ())
            prefixes = ("associated-node:", "arbitrary-node:") if local else ("arbitrary-node:",)
            for driver in {
                device["driver"]
                for device in (*devices, *old_devices)
                if (device in devices) != (device in old_devices)
            }:
                self._require(attributes, "devices", prefixes=prefixes, driver=driver)

    def _require(
        self, attributes: Attributes, field: str, *, prefixes: Sequence[str], driver: str = ""
    ) -> None:
        """Raise Invalid unless the user may update or patch a field of a ResourceClaim's status."""
        subresource = "driver" if driver else "binding"
        verbs = [prefix + verb for prefix in prefixes for verb in ("update", "patch")]
        for verb in verbs:
            # Devices are not namespaced, so allocating them requires a cluster-wide permission.
            access = AccessRequest(
                verb=verb,
                group="resource.k8s.io",
                plural="resourceclaims",
                subresource=subresource,
                name=driver,
                namespace=attributes.target.namespace if driver else "",
            )
            if self._authorization.allows(attributes.user, access):
                return
        reason = (
            f'changing status.{field} requires resource="resourceclaims/{subresource}", '
            f'verb="{verbs[0]}" permission'
        )
        raise _forbidden_field_error(attributes, f"status.{field}", reason=reason)


def _admin_fields(attributes: Attributes) -> Iterator[str]:
    """Yield the paths of the fields in which the request newly enables admin access."""
    if attributes.old is None:
        spec = attributes.obj["spec"]
        for index, request in enumerate(spec.get("spec", spec).get("devices", {}).get("requests", ())):
            if request.get("exactly", {}).get("adminAccess"):
                yield f"spec.devices.requests[{index}].adminAccess"
    elif "allocation" not in attributes.old.get("status", {}):
        allocation = attributes.obj.get("status", {}).get("allocation", {})
        for index, result in enumerate(allocation.get("devices", {}).get("results", ())):
            if result.get("adminAccess"):
                yield f"status.allocation.devices.results[{index}].adminAccess"


def _node_of(allocation: JsonObject) -> str | None:
    """Return the name of the node that a ResourceClaim's allocation is bound to.

    The result is None unless the allocation selects exactly one node by name.
    """
    match allocation.get("nodeSelector"):
        case {"nodeSelectorTerms": [{"matchFields": [{"operator": "In", "values": [str(name)]}]}]}:
            return name
    return None


def _forbidden_field_error(attributes: Attributes, field: str, *, reason: str) -> Exception:
    row = attributes.target.resource
    return errors.invalid(
        row.kind, row.group, attributes.name, [Cause("FieldValueForbidden", f"Forbidden: {reason}", field)]
    )
