"""The LimitRanger admission plugin, which applies the defaults and bounds of LimitRanges."""

from edgekube.api.helpers import limit_range
from edgekube.api.kinds.core_v1 import LIMIT_RANGES
from edgekube.apiserver.base.admission import Attributes, ObjectReader

CHECKS = {"pods": limit_range.pod_errors, "persistentvolumeclaims": limit_range.claim_errors}


class LimitRanger:
    """Sets default resource requests and limits, then rejects values outside a LimitRange."""

    verbs = frozenset({"create", "update"})
    resources = frozenset(CHECKS)

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    def idle(self) -> bool:
        """Return whether the plugin can be skipped because the cluster has no LimitRange."""
        return self._storage.is_empty(LIMIT_RANGES)

    async def admit(self, attributes: Attributes) -> None:
        """Apply LimitRange defaults to a new pod, and check the object against all LimitRanges.

        Raises:
            Forbidden: The object violates a bound of a LimitRange.
        """
        target = attributes.target
        obj = attributes.obj
        plural = target.resource.plural
        # The resources of an existing pod can change only through the resize subresource.
        if plural == "pods" and attributes.verb == "update" and target.subresource != "resize":
            return
        if "deletionTimestamp" in obj["metadata"]:
            return
        limit_ranges = await self._storage.list(LIMIT_RANGES, target.namespace)
        if not limit_ranges:
            return
        if plural == "pods" and attributes.verb == "create":
            limit_range.apply_defaults(obj, limit_ranges)
        if problems := CHECKS[plural](obj, limit_ranges):
            raise attributes.forbid(limit_range.join_errors(problems))

    readmit = admit
