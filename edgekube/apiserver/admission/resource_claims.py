"""Who may ask for admin access to devices (KEP-5018), and who may write which part of a claim's status (KEP-4817)."""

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
    """Checks ResourceClaims and their templates."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"resourceclaims.resource.k8s.io", "resourceclaimtemplates.resource.k8s.io"})
    everywhere = True

    def __init__(self, objects: ObjectReader, authorization: AuthorizerChain) -> None:
        self._objects = objects
        self._authorization = authorization

    async def validate(self, attributes: Attributes) -> None:
        """Raise Invalid."""
        if field := next(_admin_fields(attributes), ""):
            space = await self._objects.find(NAMESPACES, Key("", attributes.target.namespace))
            if not space or space["metadata"].get("labels", {}).get(ADMIN_LABEL) != "true":
                why = f"admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing namespace"
                raise _refusal(attributes, field, why=why)
        if attributes.subresource != "status" or attributes.old is None:
            return
        status = attributes.obj.get("status", {})
        before = attributes.old.get("status", {})
        for name in ("allocation", "reservedFor"):
            if status.get(name) != before.get(name):
                self._require(attributes, name, prefixes=("",))
        if "allocation" in status:
            now = status.get("devices", [])
            had = before.get("devices", [])
            local = _node_of(status["allocation"]) in attributes.user.extra.get(NODE_NAME_EXTRA, ())
            prefixes = ("associated-node:", "arbitrary-node:") if local else ("arbitrary-node:",)
            for driver in {one["driver"] for one in (*now, *had) if (one in now) != (one in had)}:
                self._require(attributes, "devices", prefixes=prefixes, driver=driver)

    def _require(
        self, attributes: Attributes, field: str, *, prefixes: Sequence[str], driver: str = ""
    ) -> None:
        part = "driver" if driver else "binding"
        verbs = [prefix + verb for prefix in prefixes for verb in ("update", "patch")]
        for verb in verbs:
            # Devices belong to no namespace: to give them out takes a right in the whole cluster.
            access = AccessRequest(
                verb=verb,
                group="resource.k8s.io",
                plural="resourceclaims",
                subresource=part,
                name=driver,
                namespace=attributes.target.namespace if driver else "",
            )
            if self._authorization.allows(attributes.user, access):
                return
        why = (
            f'changing status.{field} requires resource="resourceclaims/{part}", verb="{verbs[0]}" permission'
        )
        raise _refusal(attributes, f"status.{field}", why=why)


def _admin_fields(attributes: Attributes) -> Iterator[str]:
    """Yield the fields by which a write newly asks for admin access."""
    if attributes.old is None:
        spec = attributes.obj["spec"]
        for at, request in enumerate(spec.get("spec", spec).get("devices", {}).get("requests", ())):
            if request.get("exactly", {}).get("adminAccess"):
                yield f"spec.devices.requests[{at}].adminAccess"
    elif "allocation" not in attributes.old.get("status", {}):
        allocation = attributes.obj.get("status", {}).get("allocation", {})
        for at, result in enumerate(allocation.get("devices", {}).get("results", ())):
            if result.get("adminAccess"):
                yield f"status.allocation.devices.results[{at}].adminAccess"


def _node_of(allocation: JsonObject) -> str | None:
    match allocation.get("nodeSelector"):
        case {"nodeSelectorTerms": [{"matchFields": [{"operator": "In", "values": [str(name)]}]}]}:
            return name
    return None


def _refusal(attributes: Attributes, field: str, *, why: str) -> Exception:
    row = attributes.target.row
    return errors.invalid(
        row.kind, row.group, attributes.name, [Cause("FieldValueForbidden", f"Forbidden: {why}", field)]
    )
