"""LimitRanger: applies the defaults and bounds of a Namespace's LimitRanges."""

from edgekube.api.helpers import limit_range
from edgekube.api.kinds.core_v1 import LIMIT_RANGES
from edgekube.apiserver.base.admission import Attributes, ObjectReader

CHECKS = {"pods": limit_range.pod_errors, "persistentvolumeclaims": limit_range.claim_errors}


class LimitRanger:
    """Sets default requests and limits of containers, then rejects what is outside the bounds."""

    verbs = frozenset({"create", "update"})
    resources = frozenset(CHECKS)

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    def idle(self) -> bool:
        """Whether no namespace has a LimitRange."""
        return self._storage.is_empty(LIMIT_RANGES)

    async def admit(self, attributes: Attributes) -> None:
        """Raise Forbidden with every bound that is violated."""
        target = attributes.target
        obj = attributes.obj
        plural = target.row.plural
        # A pod's resources change only by resizing it.
        if plural == "pods" and attributes.verb == "update" and target.subresource != "resize":
            return
        if "deletionTimestamp" in obj["metadata"]:
            return
        ranges = await self._storage.list(LIMIT_RANGES, target.namespace)
        if not ranges:
            return
        if plural == "pods" and attributes.verb == "create":
            limit_range.apply_defaults(obj, ranges)
        if problems := CHECKS[plural](obj, ranges):
            raise attributes.forbid(limit_range.join_errors(problems))

    readmit = admit
