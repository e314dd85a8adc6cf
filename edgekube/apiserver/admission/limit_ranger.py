"""The LimitRanger admission plugin, which applies the defaults and bounds of LimitRanges."""

from edgekube.api.helpers import limit_range
from edgekube.api.kinds.core_v1 import LIMIT_RANGES
from edgekube.api.quota.pods import is_download_pod
from edgekube.apiserver.base.admission import Attributes, ObjectReader

CHECKS = {"pods": limit_range.pod_errors, "persistentvolumeclaims": limit_range.claim_errors}


class LimitRanger:
    """Sets default resource requests and limits, then rejects values outside a LimitRange."""

    verbs = frozenset({"create", "update"})
    resources = frozenset(CHECKS)

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def admit(self, attributes: Attributes) -> None:
        """Apply LimitRange defaults to a new pod."""
        is_new_pod = attributes.target.resource.plural == "pods" and attributes.verb == "create"
        if _is_exempt(attributes):
            return
        if is_new_pod and (ranges := await self._storage.list(LIMIT_RANGES, attributes.target.namespace)):
            limit_range.apply_defaults(attributes.obj, ranges)

    readmit = admit

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the object violates a LimitRange after webhooks had the chance to correct it."""
        target = attributes.target
        plural = target.resource.plural
        # The resources of an existing pod can change only through the resize subresource.
        if plural == "pods" and attributes.verb == "update" and target.subresource != "resize":
            return
        if "deletionTimestamp" in attributes.obj["metadata"] or _is_exempt(attributes):
            return
        ranges = await self._storage.list(LIMIT_RANGES, target.namespace)
        if ranges and (problems := CHECKS[plural](attributes.obj, ranges)):
            raise attributes.forbid(limit_range.join_errors(problems), cause="LimitRangeViolated")


def _is_exempt(attributes: Attributes) -> bool:
    """Return whether the object is a download pod. A default request would only make a node reject it."""
    return attributes.target.resource.plural == "pods" and is_download_pod(attributes.obj)
